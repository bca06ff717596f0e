"""A GAN with two optimizers. It learns a ring of eight points."""

import math

import torch
import torch.nn.functional as F
from emulation import Slow, report
from torch import nn

torch.manual_seed(0)
generator = nn.Sequential(nn.Linear(8, 32), Slow(0.5), nn.Tanh(), nn.Linear(32, 2))
discriminator = nn.Sequential(nn.Linear(2, 32), Slow(0.5), nn.Tanh(), nn.Linear(32, 1))
optimizer_d = torch.optim.Adam(discriminator.parameters(), lr=1e-2, betas=(0.5, 0.999))
optimizer_g = torch.optim.Adam(generator.parameters(), lr=1e-2, betas=(0.5, 0.999))

figures = {}
for step in range(16):
    angle = torch.randint(8, (16,)) * math.pi / 4
    real, fake = torch.stack([angle.cos(), angle.sin()], 1), generator(torch.randn(16, 8))
    optimizer_d.zero_grad()
    loss_d = F.softplus(-discriminator(real)).mean() + F.softplus(discriminator(fake.detach())).mean()
    loss_d.backward()
    optimizer_d.step()

    optimizer_g.zero_grad()
    loss_g = F.softplus(-discriminator(fake)).mean()
    loss_g.backward()
    optimizer_g.step()
    figures |= {f"{step} discriminator": loss_d.item(), f"{step} generator": loss_g.item()}
report("gan", nn.ModuleList([generator, discriminator]), figures)
