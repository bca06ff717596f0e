"""All sites read the same batches, so they get the weights of one machine. Site 1 has epochs of twice the length.

The arguments are site=NUMBER and steps=NUMBER. The checkpoints in tests/scripts/gossip/format-1 belong to this script."""

import sys

import torch
from torch.utils.data import DataLoader

site, steps = (int(word.partition("=")[2]) for word in sys.argv[1:])
loader = DataLoader(torch.arange(48.0).square().sin().view(16, 3).repeat(1 + site, 1), 4)
model = torch.nn.Linear(3, 1, bias=False)
torch.nn.init.zeros_(model.weight)
optimizer = torch.optim.Adam(model.parameters(), 0.1)
for _ in range(steps // len(loader)):
    for x in loader:
        optimizer.zero_grad()
        (model(x)[:, 0] - x[:, 0]).square().mean().backward()
        optimizer.step()
torch.save(model.weight, "weights.pt")
