"""Checks the rounding of the fake device, and that of the dispatch mode on the CPU. test_checks.py runs this program."""

from functools import partial

import torch
import torch.nn.functional as F
from torch import Tensor, nn

from tests.devices import fake
from tests.devices.rounding import Rounding


def check_tf32_follows_the_flags_of_torch() -> None:
    exact = 1 + 2**-10 + 2**-12
    x, one = torch.full((1, 1, 1), exact), torch.ones(1, 1, 1)

    def results() -> list[float]:
        return [F.conv1d(x, one).item(), F.linear(x, one[0]).item()]

    assert results() == [1 + 2**-10, exact]
    torch.backends.cudnn.allow_tf32, torch.backends.cuda.matmul.allow_tf32 = False, True
    with torch.inference_mode():
        assert results() == [exact, 1 + 2**-10]
    torch.backends.cudnn.allow_tf32, torch.backends.cuda.matmul.allow_tf32 = True, False


def check_a_row_depends_on_the_shape_but_not_on_the_other_rows() -> None:
    x = torch.randn(8, 64, 64)
    replaced = torch.cat([x[:4], -x[4:]])
    for layer in (nn.Linear(64, 16), nn.Conv1d(64, 16, 3), partial(torch.sum, dim=2), partial(torch.mean, dim=1)):
        whole, part = layer(x)[:4].cpu(), layer(x[:4]).cpu()
        assert torch.equal(layer(replaced)[:4].cpu(), whole)
        assert 0 < (part - whole).norm() < 1e-6 * whole.norm()


def check_no_seed_repeats_a_backward_pass_unless_it_is_deterministic() -> None:
    def spread(layer: nn.Module, x: Tensor) -> float:
        found = []
        for _ in range(6):
            torch.manual_seed(0)
            found.append(torch.autograd.grad(layer(x).square().sum(), layer.get_parameter("weight"))[0].cpu())
        return max(float((each - found[0]).norm() / each.norm()) for each in found)

    x = torch.randn(16, 8, 8)
    for case in ((nn.Linear(8, 8), x), (nn.Conv1d(8, 8, 3), x), (nn.Embedding(8, 8), torch.arange(8))):
        assert 0 < spread(*case) < 1e-6
        torch.set_deterministic_debug_mode("error")
        assert spread(*case) == 0
        torch.set_deterministic_debug_mode("default")


if __name__ == "__main__":
    for name, check in [*globals().items()]:
        if name.startswith("check_"):
            for place in (fake.install(), Rounding()):
                torch.manual_seed(0)
                with place:
                    check()
            print("passed", name)
