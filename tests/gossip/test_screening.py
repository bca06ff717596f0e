"""Which of its own updates a peer keeps, scales down or drops."""

import math
from dataclasses import replace
from unittest.mock import Mock

import pytest
import torch

from grapevine.gossip.algorithms.dpsgd import DPSGD
from grapevine.gossip.core.effects import Accumulated
from grapevine.gossip.robustness.screening import Screening, Witnesses
from tests.gossip.lockstep import LockstepHost
from tests.gossip.test_contract import params, schedule_of


@pytest.mark.parametrize(
    ("first", "second", "waits"),
    [((0.01, 0.0), (0.01, 0.1), False), ((0.01, 0.0), (0.01, 1e4), True), ((0.0, 0.0), (0.1, 0.0), True)],
    ids=["BatchNorm", "BatchNorm of raw inputs", "warm-up"],
)
def test_a_second_update_is_not_judged_by_the_first_ones_of_the_others(
    first: tuple[float, float], second: tuple[float, float], waits: bool
) -> None:
    """All peers have the same changes of their parameter and their buffer."""
    state = LockstepHost(DPSGD, schedule_of(DPSGD), torch.ones_like(params(d=2))).peers[0].state
    witnesses = Mock(Witnesses, own_steps=0)
    witnesses.sizes.return_value = others = dict.fromkeys((1, 2), ())
    screening = Screening(DPSGD(replace(state, num_params=1, has_script=True)), witnesses)
    for round, change in enumerate((first, second)):
        screening.measure(Accumulated(torch.zeros(0), 8, 1, 0.0, (0,), "", torch.tensor(change)))
        screening.publish(0.0)
        published = dict.fromkeys(others, witnesses.publish.call_args.args[0])
        assert screening.is_in_doubt() == (waits and round == 1)
        others.update(published if screening.is_in_doubt() else {})
        assert screening.judge(round) == "keep"
        others.update(published)


def screened(updates: list[tuple[float, float]], *, is_local: bool = False, rate: float = 0.1) -> torch.Tensor:
    """Screen a task's updates, given as (batches, summed gradient). The witnesses have gradients of 1, and a learning rate of 0.1.

    Returns:
        For each update: the gradient, the change of a buffer, and the number of batches that the algorithm gets.
    """
    state = LockstepHost(DPSGD, schedule_of(DPSGD), torch.ones_like(params(d=2))).peers[0].state
    witnesses = Mock(Witnesses, own_steps=0)
    witnesses.sizes.return_value = dict.fromkeys((1, 2), (0.1, 1.0, 0.0, 0.0 if is_local else 0.1))
    screening = Screening(DPSGD(replace(state, num_params=1, batch_size=8, base_learning_rate=rate)), witnesses)
    results, unit = [], -rate if is_local else 8.0
    for round, (batches, gradient) in enumerate(updates):
        vector = unit * torch.tensor([gradient, 1.0])
        done = Accumulated(
            vector[:0] if is_local else vector, int(8 * batches), 1, 0.0, (0,), "", vector if is_local else None
        )
        screening.measure(done)
        done = screening.apply(done, screening.judge(round))
        results.append([*(vector / unit).tolist(), done.num_samples / 8])
    sent, computed = sum(row[0] for row in results), sum(gradient for _, gradient in updates)
    if math.isfinite(computed):
        assert screening.screened.withheld == pytest.approx(1 - sent / computed, abs=1e-5)
    return torch.tensor(results)


@pytest.mark.parametrize("is_local", [False, True], ids=["gradients", "local steps"])
@pytest.mark.parametrize(
    ("updates", "expected"),
    [
        ([(1, 99)] * 6, [[99, 1, 1]] * 6),
        ([(1, 160)] + [(1, 1)] * 6, [[1, 0, 1], *[[11, 1, 1]] * 5, [1, 1, 1]]),
        ([(1, 255)] * 5 + [(1, 4)] * 3, [[1, 0, 1]] * 7 + [[4, 1, 1]]),
        ([(1, 1), (1, math.nan), (1, 1)], [[1, 1, 1], [0, 0, 0], [1, 1, 1]]),
        ([(2, 140)] * 6, [[140, 1, 2]] * 6),
    ],
    ids=["rare class", "hard batch", "fault", "not finite", "straggler with two batches"],
)
def test_an_outlier_is_deferred(updates: list[tuple[float, float]], expected: list[list[int]], is_local: bool) -> None:
    torch.testing.assert_close(screened(updates, is_local=is_local), torch.tensor(expected).float())


def test_a_wrong_learning_rate_never_makes_a_large_step() -> None:
    assert not screened([(1, 1)] * 6, rate=2).any()
    assert screened([(1, 1)] * 6, rate=20, is_local=True)[:, 0].tolist() == pytest.approx([0.005] * 6)


@pytest.mark.parametrize(("rate", "steps"), [(0.1, [3, 0.1]), (3.0, [0.1, 1.1])], ids=["data", "learning rate"])
def test_a_large_step_of_a_script_is_limited_only_if_its_rate_is_wrong(rate: float, steps: list[float]) -> None:
    state = LockstepHost(DPSGD, schedule_of(DPSGD), torch.ones_like(params(d=1))).peers[0].state
    witnesses = Mock(Witnesses, own_steps=0)
    witnesses.sizes.return_value = dict.fromkeys((1, 2), (0.1, 0.0, 0.0, 0.1))
    screening, found = Screening(DPSGD(replace(state, has_script=True)), witnesses), torch.tensor([3, 0.1])
    for round, own_rate in enumerate((rate, 0.1)):
        done = Accumulated(torch.zeros(0), 8, 1, 0.0, (0,), "", found[round, None], learning_rate=own_rate)
        screening.measure(done)
        screening.apply(done, screening.judge(round))
    assert found.tolist() == pytest.approx(steps)
