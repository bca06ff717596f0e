"""Trains with an iterable data set that two worker processes read, as in the documentation of PyTorch."""

import numpy as np
import torch
import torch.nn.functional as F
from torch import nn
from torch.utils.data import DataLoader, IterableDataset, get_worker_info


class Digits(IterableDataset):
    def __init__(self, start, end):
        self.start, self.end = start, end

    def __iter__(self):
        digits = np.load("digits.npz")
        worker = get_worker_info()
        first, step = (self.start, 1) if worker is None else (self.start + worker.id, worker.num_workers)
        for i in range(first, self.end, step):
            yield digits["images"][i].astype(np.float32) / 16, int(digits["labels"][i])


if __name__ == "__main__":
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(64, 512), nn.ReLU(), nn.Linear(512, 10))
    optimizer = torch.optim.SGD(model.parameters(), lr=0.05)
    for epoch in range(4):
        for x, y in DataLoader(Digits(0, 1400), batch_size=32, num_workers=2):
            optimizer.zero_grad()
            F.cross_entropy(model(x), y).backward()
            optimizer.step()

    model.eval()
    with torch.no_grad():
        x, y = next(iter(DataLoader(Digits(1400, 1797), batch_size=397)))
        print(f"validation loss {F.cross_entropy(model(x), y).item():.4f}")
