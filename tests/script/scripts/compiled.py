"""Trains a compiled model."""

import numpy as np
import torch
import torch.nn.functional as F
from torch import nn
from torch.utils.data import DataLoader, TensorDataset, random_split

torch.manual_seed(0)
digits = np.load("digits.npz")
images = torch.tensor(digits["images"], dtype=torch.float32) / 16
labels = torch.tensor(digits["labels"], dtype=torch.long)
train, test = random_split(TensorDataset(images, labels), [1400, len(labels) - 1400])

model = torch.compile(nn.Sequential(nn.Linear(64, 512), nn.ReLU(), nn.Linear(512, 10)))
optimizer = torch.optim.Adam(model.parameters(), lr=3e-4)
for epoch in range(4):
    model.train()
    for x, y in DataLoader(train, batch_size=32, shuffle=True, drop_last=True):
        loss = F.cross_entropy(model(x), y)
        loss.backward()
        optimizer.step()
        optimizer.zero_grad()

model.eval()
with torch.no_grad():
    x, y = next(iter(DataLoader(test, batch_size=len(test))))
    print(f"validation loss {F.cross_entropy(model(x), y).item():.4f}")
