"""Trains with gradient accumulation, a learning-rate schedule and gradient clipping."""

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

accumulate = 4
epochs = 8
loader = DataLoader(train, batch_size=16, shuffle=True, drop_last=True)
model = nn.Sequential(nn.Linear(64, 256), nn.LayerNorm(256), nn.ReLU(), nn.Linear(256, 10))
optimizer = torch.optim.AdamW(model.parameters(), lr=2e-4)
scheduler = torch.optim.lr_scheduler.OneCycleLR(
    optimizer, max_lr=1e-3, total_steps=epochs * len(loader) // accumulate + 1
)

for epoch in range(epochs):
    model.train()
    for step, (x, y) in enumerate(loader):
        loss = F.cross_entropy(model(x), y) / accumulate
        loss.backward()
        if (step + 1) % accumulate == 0:
            torch.nn.utils.clip_grad_norm_(model.parameters(), 1.0)
            optimizer.step()
            scheduler.step()
            optimizer.zero_grad()

model.eval()
with torch.no_grad():
    x, y = next(iter(DataLoader(test, batch_size=len(test))))
    print(f"validation loss {F.cross_entropy(model(x), y).item():.4f}")
