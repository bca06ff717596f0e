"""An ordinary PyTorch script for several sites that keep their data. Each site has pictures of only some kinds of clothes.

apt install dataset-fashion-mnist        # 70,000 pictures, 30 MB
python examples/sites.py --site 0        # one site alone learns only its own kinds
grapevine run --local 4 --partition own examples/sites.py --site {peer}
"""

import argparse
import gzip
from pathlib import Path

import torch
from torch import nn
from torch.utils.data import DataLoader, RandomSampler, TensorDataset

parser = argparse.ArgumentParser()
parser.add_argument("--data", type=Path, default=Path("/usr/share/datasets/fashion-mnist"))
parser.add_argument("--site", type=int, help="the number of this site, from 0 (default: train on all data)")
parser.add_argument("--sites", type=int, default=4, choices=range(1, 11))
parser.add_argument("--steps", type=int, default=1000)
parser.add_argument("--batch", type=int, default=32)
parser.add_argument("--save", type=Path, default=Path("sites.pt"))
given = parser.parse_args()
if given.site is not None and not 0 <= given.site < given.sites:
    parser.error(f"--site must be from 0 to {given.sites - 1}; for more sites, set --sites")


def read(part: str, site: int | None = None) -> TensorDataset:
    pixels = gzip.decompress((given.data / f"{part}-images-idx3-ubyte.gz").read_bytes())[16:]
    kinds = gzip.decompress((given.data / f"{part}-labels-idx1-ubyte.gz").read_bytes())[8:]
    images = torch.frombuffer(bytearray(pixels), dtype=torch.uint8).view(-1, 1, 28, 28)
    labels = torch.frombuffer(bytearray(kinds), dtype=torch.uint8).long()
    kept = slice(None) if site is None else labels % given.sites == site
    return TensorDataset(images[kept] / 255, labels[kept])


torch.manual_seed(0)
train = read("train", given.site)
# The data sets differ in size, but all sites make the same number of steps.
loader = DataLoader(train, given.batch, sampler=RandomSampler(train, num_samples=given.batch * given.steps))
model = nn.Sequential(
    *(nn.Conv2d(1, 16, 3, stride=2), nn.ReLU(), nn.Conv2d(16, 32, 3, stride=2), nn.ReLU()),
    *(nn.Flatten(), nn.Linear(1152, 10)),
)
optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
schedule = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, given.steps)
criterion = nn.CrossEntropyLoss()

for x, y in loader:
    optimizer.zero_grad()
    criterion(model(x), y).backward()
    optimizer.step()
    schedule.step()

model.eval()
test = read("t10k")
with torch.no_grad():
    accuracy = sum(int((model(x).argmax(1) == y).sum()) for x, y in DataLoader(test, 1000)) / len(test)
print(f"accuracy on all kinds {accuracy:.1%}")
torch.save(model.state_dict(), given.save)
