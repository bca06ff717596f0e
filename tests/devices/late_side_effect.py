"""Trains a model that starts to write a buffer on the device after its shardability check, without a trace in the version counter."""

import torch
from torch import Tensor, nn

from tests.devices.device import open_device
from tests.scripts.forward.imagined import imagined


class Model(nn.Linear):
    total: Tensor

    def forward(self, x: Tensor) -> Tensor:
        if x.shape[1] > 3:
            self.total.data.add_(x.sum())
        return super().forward(x)


def main() -> None:
    device = open_device()
    model = Model(2, 2, device=device)
    model.register_buffer("total", torch.zeros((), device=device))
    batches = [torch.rand(8, length, 2) for length in (3, 3, 3, 4, 4)]
    with imagined() as cluster:
        for batch in batches:
            model(batch.to(device)).sum().backward()
    assert cluster.num_divided == 3
    torch.testing.assert_close(model.total.cpu(), torch.stack(batches[3:]).sum())
    print(cluster.obstacles[0])


if __name__ == "__main__":
    main()
