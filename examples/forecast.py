"""An ordinary PyTorch script: a Gaussian process with a learned kernel predicts the next value of noisy waves. It generates its own data.

python examples/forecast.py                     # about 40 seconds
grapevine run --local 2 examples/forecast.py    # the same steps, with half of each batch in each process
"""

import argparse

import torch
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

parser = argparse.ArgumentParser()
parser.add_argument("--epochs", type=int, default=10)
given = parser.parse_args()


def waves(number: int, length: int = 72) -> TensorDataset:
    """Return sums of three sine waves, and the value that follows each."""
    frequency, phase = torch.rand(2, number, 1, 3)
    time = torch.arange(length + 1).view(1, -1, 1)
    values = torch.sin(frequency * time + 2 * torch.pi * phase).sum(dim=2)
    values += 0.05 * torch.randn_like(values)
    return TensorDataset(values[:, :-1], values[:, -1])


class Forecaster(nn.Module):
    """A network embeds each window of a series. The prediction combines the values that followed similar windows."""

    def __init__(self, window: int = 8) -> None:
        super().__init__()
        self.window = window
        self.embed = nn.Sequential(nn.Linear(window, 16), nn.Tanh(), nn.Linear(16, 8))

    def forward(self, values: torch.Tensor) -> torch.Tensor:
        features = self.embed(values.unfold(1, self.window, 1))
        past, present = features[:, :-1], features[:, -1:]
        kernel = past @ past.mT + torch.eye(past.shape[1], device=values.device)
        weights = torch.cholesky_solve(values[:, self.window :, None], torch.linalg.cholesky(kernel))
        prediction: torch.Tensor = (present @ past.mT @ weights).flatten()
        return prediction


torch.manual_seed(0)
train, validation = waves(16_384), waves(512)
loader = DataLoader(train, batch_size=1024, shuffle=True, generator=torch.Generator().manual_seed(0))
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
