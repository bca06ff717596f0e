"""Tests which sums of shared calls use the same residuals."""

from __future__ import annotations

import torch
from torch import nn

from grapevine.script.calls.compressing import MAX_AGE, Compressing
from grapevine.script.calls.gradient_layout import Layout
from tests.script.calls.imagined import imagined


def test_each_phase_has_its_own_residuals_and_lbfgs_has_none() -> None:
    judge, maker = [nn.Parameter(torch.zeros(200, 200))], [nn.Parameter(torch.zeros(3))]
    with imagined() as cluster:
        cluster.ratio, compressing = 64.0, Compressing(cluster)

        def after(optimizer: torch.optim.Optimizer) -> object:
            compressing.see_step(optimizer)
            return compressing.codec_for(Layout(judge))

        first = after(torch.optim.SGD(maker))
        assert after(torch.optim.SGD(judge)) is not first
        assert after(torch.optim.SGD(maker)) is first
        assert after(torch.optim.LBFGS(judge)) is None
        for _ in range(MAX_AGE):
            after(torch.optim.SGD(judge))
        assert after(torch.optim.SGD(maker)) is not first
