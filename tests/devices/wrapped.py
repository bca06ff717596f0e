"""A script for torchrun with SyncBatchNorm, whose DDP moves each batch to the device. With the argument "plain", it has neither."""

import sys
from pathlib import Path

import torch
from torch import Tensor, nn

sys.path.append(str(Path(__file__).parents[2]))

from tests.devices.device import open_device, work

ROWS = 96


class Slow(nn.Module):
    def forward(self, x: Tensor) -> Tensor:
        work(0.006 * len(x))
        return x


def main(*, is_plain: bool) -> None:
    device = open_device()
    torch.manual_seed(0)
    model: nn.Module = nn.Sequential(nn.Linear(4, 8), nn.BatchNorm1d(8), Slow(), nn.Tanh(), nn.Linear(8, 4)).to(device)
    if not is_plain:
        torch.distributed.init_process_group("gloo")
        model = nn.SyncBatchNorm.convert_sync_batchnorm(model)  # type: ignore[no-untyped-call]
        model = nn.parallel.DistributedDataParallel(model, [0], init_sync=False)  # gloo lacks the fake device
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    for x in torch.randn(12, ROWS, 4):
        optimizer.zero_grad()
        (model(x.to(device) if is_plain else x) - x.to(device)).square().mean().backward()
        optimizer.step()
    print("weights", torch.cat([each.cpu().flatten() for each in model.state_dict().values()]).tolist())


if __name__ == "__main__":
    main(is_plain="plain" in sys.argv)
