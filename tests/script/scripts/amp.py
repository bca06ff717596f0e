"""Trains with automatic mixed precision and a gradient scaler."""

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

device = "cuda" if torch.cuda.is_available() else "cpu"
model = nn.Sequential(nn.Linear(64, 512), nn.ReLU(), nn.Linear(512, 10)).to(device)
optimizer = torch.optim.SGD(model.parameters(), lr=0.01, momentum=0.9)
scaler = torch.amp.GradScaler(device)

for epoch in range(4):
    for x, y in DataLoader(train, batch_size=32, shuffle=True):
        optimizer.zero_grad()
        with torch.autocast(device_type=device, dtype=torch.bfloat16):
            loss = F.cross_entropy(model(x.to(device)), y.to(device))
        scaler.scale(loss).backward()
        scaler.step(optimizer)
        scaler.update()

model.eval()
with torch.no_grad():
    x, y = next(iter(DataLoader(test, batch_size=len(test))))
    print(f"validation loss {F.cross_entropy(model(x.to(device)), y.to(device)).item():.4f}")
