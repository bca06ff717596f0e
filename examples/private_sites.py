"""Federated training with differential privacy: an ordinary Opacus script, in which each site has pictures of only some kinds of clothes.

apt install dataset-fashion-mnist && pip install opacus
python examples/private_sites.py --site 0
grapevine run --local 3 --partition own examples/private_sites.py --site {peer}

The script sets no seed, because anyone who knows the seed can subtract the noise.
"""

import argparse
import gzip
from pathlib import Path

import torch
from opacus import PrivacyEngine
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

SIZES = 8000, 4000, 2000

parser = argparse.ArgumentParser()
parser.add_argument("--data", type=Path, default=Path("/usr/share/datasets/fashion-mnist"))
parser.add_argument("--site", type=int, choices=range(len(SIZES)), required=True)
parser.add_argument("--epochs", type=int, default=3)
parser.add_argument("--epsilon", type=float, default=3.0)
given = parser.parse_args()


def read(name: str, header: int) -> torch.Tensor:
    values = gzip.decompress((given.data / f"{name}-ubyte.gz").read_bytes())[header:]
    return torch.frombuffer(bytearray(values), dtype=torch.uint8)


images, labels = read("train-images-idx3", 16).view(-1, 784), read("train-labels-idx1", 8).long()
own = torch.where(labels % len(SIZES) == given.site)[0][: SIZES[given.site]]
model = nn.Linear(784, 10)
criterion = nn.CrossEntropyLoss()
engine = PrivacyEngine(accountant="rdp")
private_model, optimizer, loader = engine.make_private_with_epsilon(
    module=model,
    optimizer=torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.9),
    data_loader=DataLoader(TensorDataset(images[own] / 255 - 0.3, labels[own]), batch_size=128),
    epochs=given.epochs,
    target_epsilon=given.epsilon,
    target_delta=1e-5,
    max_grad_norm=2.0,
)

for _ in range(given.epochs):
    for x, y in loader:
        optimizer.zero_grad()
        criterion(private_model(x), y).backward()
        optimizer.step()

with torch.no_grad():
    predicted = model(read("t10k-images-idx3", 16).view(-1, 784) / 255 - 0.3).argmax(1)
print(f"accuracy on all classes {(predicted == read('t10k-labels-idx1', 8)).float().mean():.1%}")
print(f"epsilon of this site {engine.get_epsilon(1e-5):.2f}")
