"""Tests `--compress` with shared calls inside one process."""

from itertools import count
from unittest.mock import patch

import pytest
import torch
from torch import Tensor, nn

from grapevine.scripts.forward.hooks.all_reduce_request import AllReduceRequest
from grapevine.scripts.forward.hooks.reduction.compressing import MAX_AGE, GradientCompressor
from grapevine.scripts.forward.hooks.reduction.gradient_layout import GradientLayout
from tests.scripts.forward.imagined import imagined


def test_each_phase_has_its_own_residuals_and_lbfgs_has_none() -> None:
    judge, maker = [nn.Parameter(torch.zeros(200, 200))], [nn.Parameter(torch.zeros(3))]
    with imagined() as cluster:
        cluster.ratio, compressing = 64.0, GradientCompressor(cluster)

        def after(optimizer: torch.optim.Optimizer) -> object:
            compressing.record_step(optimizer)
            return compressing.codec_for(GradientLayout(judge))

        first = after(torch.optim.SGD(maker))
        assert after(torch.optim.SGD(judge)) is not first
        assert after(torch.optim.SGD(maker)) is first
        assert after(torch.optim.LBFGS(judge)) is None
        for _ in range(MAX_AGE):
            after(torch.optim.SGD(judge))
        assert after(torch.optim.SGD(maker)) is not first


def gradients(ratio: float = 64, *, num_parts: int = 1, scales: bool = False, lost: int = -1) -> Tensor:
    """Return the clipped gradients of the last steps. The weights stay the same. lost: the number of a sum that does not arrive."""
    torch.manual_seed(0)
    model, found, numbers = nn.Sequential(nn.Linear(200, 200), nn.Tanh()), [], count()
    optimizer = torch.optim.SGD(model.parameters(), 0.0)
    scaler = torch.amp.GradScaler("cpu", growth_interval=1, enabled=scales)

    def all_reduce(total: AllReduceRequest) -> tuple[Tensor | None, bool]:
        total.fill([*total.rows], vector := torch.empty(total.size))
        return None if next(numbers) == lost else vector, True

    with imagined() as cluster, patch.object(cluster, "try_all_reduce", all_reduce):
        for step, batch in enumerate(torch.randn(8, 32, 200)):
            cluster.ratio = ratio if step >= 5 else 0  # after the trials
            optimizer.zero_grad()
            for x in batch.chunk(num_parts):
                torch.autograd.backward(scaler.scale(model(x).square().sum()))
            scaler.unscale_(optimizer)
            nn.utils.clip_grad_norm_(model.parameters(), 1.0)
            found.append(torch.cat([each.grad.flatten() for each in model.parameters() if each.grad is not None]))
            scaler.step(optimizer)
            scaler.update()
    return torch.stack(found[5:])


@pytest.mark.slow
def test_clipping_sees_the_compressed_gradient_and_neither_accumulation_nor_a_scale_changes_it() -> None:
    plain = gradients()
    assert (plain - gradients(0)).norm(dim=1).min() > 0.3
    torch.testing.assert_close(plain.norm(dim=1), torch.ones(3))
    torch.testing.assert_close(gradients(num_parts=2), plain)
    torch.testing.assert_close(gradients(scales=True), plain)


@pytest.mark.slow
def test_a_lost_sum_gives_the_exact_gradient_and_leaves_no_residual() -> None:
    exact = gradients(0)
    for lost in range(2):
        found = gradients(lost=lost)
        torch.testing.assert_close(found[0], exact[0])
        rows = torch.cat([each[1, : 200 * 200].view(200, 200) for each in (found, exact)])
        assert torch.linalg.matrix_rank(rows) == 32  # only the samples of the next batch
