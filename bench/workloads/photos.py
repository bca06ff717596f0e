"""A small CNN whose DataLoader needs more CPU time than the model: it decodes and resizes JPEG images. It needs Pillow."""

import io

import numpy
import torch
from PIL import Image
from torch import nn
from torch.utils.data import DataLoader, Dataset


class Photos(Dataset[tuple[torch.Tensor, int]]):
    def __init__(self) -> None:
        self.file = io.BytesIO()
        pixels = numpy.random.default_rng(0).integers(0, 256, (192, 256, 3), numpy.uint8)
        Image.fromarray(pixels).resize((1024, 768)).save(self.file, "JPEG")

    def __len__(self) -> int:
        return 1600

    def __getitem__(self, index: int) -> tuple[torch.Tensor, int]:
        left = int(torch.randint(256, ()))
        image = Image.open(io.BytesIO(self.file.getvalue())).resize((64, 64), box=(left, 0, left + 768, 768))
        return torch.from_numpy(numpy.array(image)).permute(2, 0, 1) / 255, index % 10


torch.manual_seed(0)
model = nn.Sequential(
    nn.Conv2d(3, 32, 4, 2), nn.ReLU(), nn.Conv2d(32, 64, 3, 2), nn.ReLU(), nn.Flatten(), nn.Linear(64 * 15 * 15, 10)
)
optimizer = torch.optim.SGD(model.parameters(), 0.01)
for x, y in DataLoader(Photos(), 32, shuffle=True, num_workers=2):
    optimizer.zero_grad()
    loss = nn.functional.cross_entropy(model(x), y)
    loss.backward()  # type: ignore[no-untyped-call]
    optimizer.step()
print(f"final loss {loss.item():.4f}")
