"""ResNet-20 for images of 32 x 32 pixels (He et al. 2015, arXiv 1512.03385, section 4.2)."""

from itertools import pairwise

import torch.nn.functional as F
from torch import Tensor, nn


def resnet20(classes: int) -> nn.Module:
    """Return a new ResNet-20. With ten classes, it has 269,722 parameters."""
    widths = [16, *[16] * 3, *[32] * 3, *[64] * 3]
    return nn.Sequential(
        *_convolution(3, widths[0]),
        nn.ReLU(),
        *(_Block(inputs, outputs) for inputs, outputs in pairwise(widths)),
        nn.AdaptiveAvgPool2d(1),
        nn.Flatten(),
        nn.Linear(widths[-1], classes),
    )


class _Block(nn.Module):
    """A residual block. If it doubles the channels, it halves the resolution, and its shortcut is padded with zeros."""

    def __init__(self, inputs: int, outputs: int) -> None:
        super().__init__()
        self.stride, self.added = outputs // inputs, outputs - inputs
        self.residual = nn.Sequential(
            *_convolution(inputs, outputs, self.stride), nn.ReLU(), *_convolution(outputs, outputs)
        )

    def forward(self, x: Tensor) -> Tensor:
        shortcut = F.pad(x[:, :, :: self.stride, :: self.stride], (0, 0, 0, 0, 0, self.added)) if self.added else x
        return F.relu(self.residual(x) + shortcut)


def _convolution(inputs: int, outputs: int, stride: int = 1) -> tuple[nn.Module, nn.Module]:
    convolution = nn.Conv2d(inputs, outputs, kernel_size=3, stride=stride, padding=1, bias=False)
    nn.init.kaiming_normal_(convolution.weight, nonlinearity="relu")
    return convolution, nn.BatchNorm2d(outputs)
