"""An ordinary PyTorch script for several sites that keep their data. Each site has pictures of only some kinds of clothes, and the first
of four sites has ten times as many as the last one.

apt install dataset-fashion-mnist        # 70,000 pictures, 30 MB
python examples/sites.py --site 0        # one site alone learns only its own classes
grapevine run --local 4 --partition own examples/sites.py --site {peer}
"""

import argparse
import gzip
from pathlib import Path

import torch
from torch import nn
from torch.utils.data import DataLoader, Dataset, RandomSampler, TensorDataset, random_split

parser = argparse.ArgumentParser()
parser.add_argument("--data", type=Path, default=Path("/usr/share/datasets/fashion-mnist"))
parser.add_argument(
    "--site", type=int, help="the number of this site, from 0 (default: train on the data of all sites)"
)
parser.add_argument("--sites", type=int, default=4, choices=range(1, 11))
length = parser.add_mutually_exclusive_group()
length.add_argument("--epochs", type=int, default=3)
length.add_argument("--steps", type=int, help="train on this many batches instead")
parser.add_argument("--lr", type=float, default=3e-3)
parser.add_argument("--seed", type=int, default=0)
parser.add_argument("--batch", type=int, default=32)
parser.add_argument("--save", type=Path, default=Path("sites.pt"))
given = parser.parse_args()
if given.site is not None and not 0 <= given.site < given.sites:
    parser.error(f"--site must be from 0 to {given.sites - 1}; for more sites, set --sites")


def read(part: str) -> tuple[torch.Tensor, torch.Tensor]:
    pixels = gzip.decompress((given.data / f"{part}-images-idx3-ubyte.gz").read_bytes())[16:]
    kinds = gzip.decompress((given.data / f"{part}-labels-idx1-ubyte.gz").read_bytes())[8:]
    images = torch.frombuffer(bytearray(pixels), dtype=torch.uint8).view(-1, 1, 28, 28)
    return images, torch.frombuffer(bytearray(kinds), dtype=torch.uint8).long()


def evaluate(data: Dataset[tuple[torch.Tensor, ...]]) -> float:
    model.eval()
    with torch.no_grad():
        return torch.cat([model(x).argmax(1) == y for x, y in DataLoader(data, 500)]).float().mean().item()


torch.manual_seed(given.seed)
model = nn.Sequential(
    *(nn.Conv2d(1, 16, 3, stride=2), nn.ReLU(), nn.Conv2d(16, 32, 3, stride=2), nn.ReLU()),
    *(nn.Flatten(), nn.Linear(1152, 10)),
)

images, labels = read("train")
sizes = torch.logspace(4, 3, given.sites).round().long()  # from 10,000 pictures down to 1,000
of_sites = [torch.where(labels % given.sites == site)[0][:size] for site, size in enumerate(sizes)]
own = torch.cat(of_sites) if given.site is None else of_sites[given.site]
train, validation = random_split(TensorDataset(images[own] / 255, labels[own]), [0.9, 0.1])
# The gradient of a tiny last batch could reveal its pictures to the other sites.
loader = DataLoader(train, given.batch, shuffle=True, drop_last=True)
if given.steps is not None:
    given.epochs = 1
    loader = DataLoader(train, given.batch, sampler=RandomSampler(train, num_samples=given.batch * given.steps))

optimizer = torch.optim.AdamW(model.parameters(), lr=given.lr)
schedule = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, given.epochs * len(loader))
criterion = nn.CrossEntropyLoss()

for epoch in range(given.epochs):
    model.train()
    for x, y in loader:
        optimizer.zero_grad()
        criterion(model(x), y).backward()
        optimizer.step()
        schedule.step()
    print(f"epoch {epoch + 1}: accuracy on local classes {evaluate(validation):.1%}", flush=True)

images, labels = read("t10k")
accuracy = evaluate(TensorDataset(images / 255, labels))
print(f"accuracy on all classes {accuracy:.1%}")
torch.save(model.state_dict(), given.save)
