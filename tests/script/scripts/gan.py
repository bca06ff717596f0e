"""Trains a GAN with two optimizers. The GAN learns a ring of eight points."""

import math

import torch
import torch.nn.functional as F
from torch import nn

torch.manual_seed(0)
batch_size, noise_size = 128, 8


def real_samples(number):
    angle = torch.randint(8, (number,)) * math.pi / 4
    return torch.stack([angle.cos(), angle.sin()], 1) + 0.05 * torch.randn(number, 2)


generator = nn.Sequential(nn.Linear(noise_size, 128), nn.ReLU(), nn.Linear(128, 128), nn.ReLU(), nn.Linear(128, 2))
discriminator = nn.Sequential(
    nn.Linear(2, 128), nn.LeakyReLU(0.2), nn.Linear(128, 128), nn.LeakyReLU(0.2), nn.Linear(128, 1)
)
optimizer_d = torch.optim.Adam(discriminator.parameters(), lr=1e-3, betas=(0.0, 0.999))
optimizer_g = torch.optim.Adam(generator.parameters(), lr=1e-3, betas=(0.0, 0.999))

for _ in range(250):
    real = real_samples(batch_size)
    fake = generator(torch.randn(batch_size, noise_size))
    optimizer_d.zero_grad()
    loss_d = F.softplus(-discriminator(real)).mean() + F.softplus(discriminator(fake.detach())).mean()
    loss_d.backward()
    optimizer_d.step()

    optimizer_g.zero_grad()
    loss_g = F.softplus(-discriminator(fake)).mean()
    loss_g.backward()
    optimizer_g.step()

generator.eval()
torch.manual_seed(1)  # the same samples for each evaluation
with torch.no_grad():
    real, fake = real_samples(2000), generator(torch.randn(2000, noise_size))
    # the energy distance between generated and real samples
    distance = 2 * torch.cdist(real, fake).mean() - torch.cdist(real, real).mean() - torch.cdist(fake, fake).mean()
print(f"distance {distance.item():.4f}")
