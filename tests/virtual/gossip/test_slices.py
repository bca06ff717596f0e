"""Tests the daemons of scripts whose links need many steps for a model."""

import asyncio
from collections import Counter
from typing import Any

import pytest
import torch

from grapevine.daemon import mean_model
from grapevine.daemon.piece_streams import Stream
from grapevine.gossip.mixing.slice_mixing import NO_WORK, SliceMixing
from tests.virtual.gossip.cluster import Fault, Plan, simulate
from tests.virtual.gossip.oracles import common_model
from tests.virtual.gossip.script import STEP_SECONDS, Problem

D, PEERS, STEPS, LR = 20_000, 3, 60, 0.01
#: Each peer has a constant gradient, so the mean model has a closed form as long as the mixing keeps the mean.
GRADIENTS = torch.randn(PEERS, D, generator=torch.Generator().manual_seed(0))
PROBLEM = Problem(torch.ones(D), lambda peer, step, weights: GRADIENTS[peer], LR)


@pytest.mark.slow
@pytest.mark.parametrize(
    "options",
    [
        {},
        pytest.param({"wire_dtype": "fp32"}, marks=pytest.mark.nightly),
        {"local_steps": 2, "closing": "first"},
        pytest.param({"algorithm": "matcha"}, marks=pytest.mark.nightly),
        {"correct_drift": True},
    ],
    ids=str,
)
def test_slices_are_mixed_during_the_steps_and_keep_the_mean(
    options: dict[str, Any], monkeypatch: pytest.MonkeyPatch
) -> None:
    mixed, mix = Counter[bool](), SliceMixing._mix

    def counting(self: SliceMixing, plan: Any, answer: Any, done: Any) -> Any:
        mixed[done is NO_WORK] += len(answer.pairs)
        return mix(self, plan, answer, done)

    monkeypatch.setattr(SliceMixing, "_mix", counting)
    options = {"algorithm": "dpsgd", "partition": "own", "correct_drift": False, **options}
    faults = [Fault("stall", 1, 30, 2.0)]
    result = simulate(Plan(PROBLEM, options, faults, PEERS, STEPS, bandwidth=4 * D / (8 * STEP_SECONDS), off_loop=True))
    assert mixed[True] > 3 * mixed[False]
    # The two ends of an edge may begin to apply a drift correction in different rounds.
    tolerance = 0.1 * LR if options["correct_drift"] else 1e-5
    mean = 1 - LR * STEPS * GRADIENTS.mean(0)
    torch.testing.assert_close(common_model(result, range(PEERS)), mean, atol=tolerance, rtol=1.3e-6)
    first, second = (result.finished[peer].states[STEPS][0] for peer in (0, 1))
    assert (first - second).norm() < 0.5 * LR * STEPS * (GRADIENTS[0] - GRADIENTS[1]).norm()


@pytest.mark.slow
@pytest.mark.parametrize("steps", range(12, 17))
def test_the_final_mean_has_the_last_slice_at_both_ends(steps: int, monkeypatch: pytest.MonkeyPatch) -> None:
    """Steps take 1 s. The mean needs eight of them, and a peer reads its pieces ahead of the other one."""
    bandwidth, read = 4 * D / 8, Stream.read_piece

    async def read_slowly(stream: Stream, size: int) -> Any:
        piece = await read(stream, size)
        await asyncio.sleep(4 * size / bandwidth)
        return piece

    monkeypatch.setattr(mean_model, "PIECE", 500)
    monkeypatch.setattr(Stream, "read_piece", read_slowly)
    options = {"algorithm": "dpsgd", "partition": "own", "wire_dtype": "fp32"}
    result = simulate(Plan(PROBLEM, options, (), 2, steps, {0: 4, 1: 4}, seed=steps, bandwidth=bandwidth))
    torch.testing.assert_close(common_model(result, range(2)), 1 - LR * steps * GRADIENTS[:2].mean(0))


@pytest.mark.slow
def test_the_outer_momentum_of_a_script_multiplies_its_rate() -> None:
    """The mean gradient is much smaller than those of the peers."""
    gradients = GRADIENTS - GRADIENTS.mean(0) + 0.01
    problem = Problem(torch.ones(D), lambda peer, step, weights: gradients[peer], LR)
    options = {"algorithm": "dpsgd", "partition": "own", "correct_drift": False, "outer_momentum": 0.5}
    result = simulate(Plan(problem, options, (), PEERS, 2 * STEPS, bandwidth=4 * D / (30 * STEP_SECONDS)))
    assert 1.4 < (1 - common_model(result, range(PEERS))).mean() / (0.01 * LR * 2 * STEPS) < 2
