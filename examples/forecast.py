"""An ordinary PyTorch script: a recurrent network learns to predict the next value of noisy waves. It generates its own data.

python examples/forecast.py                     # about half a minute
grapevine run --local 2 examples/forecast.py    # the same steps, with half of each batch in each process
"""

import argparse

import torch
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

parser = argparse.ArgumentParser()
parser.add_argument("--epochs", type=int, default=4)
given = parser.parse_args()


def waves(number: int, length: int = 160) -> TensorDataset:
    """Return sums of three sine waves. The target of each value is the one after it."""
    frequency, phase = torch.rand(2, number, 1, 3)
    time = torch.arange(length + 1).view(1, -1, 1)
    values = torch.sin(frequency * time + 2 * torch.pi * phase).sum(dim=2, keepdim=True)
    values += 0.05 * torch.randn_like(values)
    return TensorDataset(values[:, :-1], values[:, 1:])


class Forecaster(nn.Module):
    def __init__(self, width: int = 40) -> None:
        super().__init__()
        self.recurrent = nn.GRU(1, width, batch_first=True)
        self.head = nn.Linear(width, 1)

    def forward(self, values: torch.Tensor) -> torch.Tensor:
        prediction: torch.Tensor = self.head(self.recurrent(values)[0])
        return prediction


torch.manual_seed(0)
train, validation = waves(16_384), waves(512)
loader = DataLoader(train, batch_size=512, shuffle=True, generator=torch.Generator().manual_seed(0))
model = Forecaster()
optimizer = torch.optim.Adam(model.parameters(), lr=0.005)
criterion = nn.MSELoss()

for _ in range(given.epochs):
    for x, y in loader:
        optimizer.zero_grad()
        criterion(model(x), y).backward()
        optimizer.step()

with torch.no_grad():
    x, y = validation.tensors
    print(f"validation loss {criterion(model(x), y).item():.4f}")
