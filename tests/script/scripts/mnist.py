"""Trains a small convolutional network for handwritten digits, with the usual training loop."""

import numpy as np
import torch
from torch import nn
from torch.utils.data import DataLoader, TensorDataset, random_split

torch.manual_seed(0)
digits = np.load("digits.npz")
images = torch.tensor(digits["images"], dtype=torch.float32).view(-1, 1, 8, 8) / 16
labels = torch.tensor(digits["labels"], dtype=torch.long)
train, test = random_split(TensorDataset(images, labels), [1400, len(labels) - 1400])

model = nn.Sequential(
    nn.Conv2d(1, 32, 3, padding=1),
    nn.ReLU(),
    nn.Conv2d(32, 32, 3, padding=1),
    nn.ReLU(),
    nn.MaxPool2d(2),
    nn.Flatten(),
    nn.Linear(512, 10),
)
optimizer = torch.optim.SGD(model.parameters(), lr=0.02)
criterion = nn.CrossEntropyLoss()

for epoch in range(4):
    model.train()
    for x, y in DataLoader(train, batch_size=32, shuffle=True):
        optimizer.zero_grad()
        loss = criterion(model(x), y)
        loss.backward()
        optimizer.step()

model.eval()
with torch.no_grad():
    total = sum(criterion(model(x), y).item() * len(y) for x, y in DataLoader(test, batch_size=100))
print(f"validation loss {total / len(test):.4f}")
