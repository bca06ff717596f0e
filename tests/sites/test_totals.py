"""Tests how sites settle their totals, and how a loop's early stopping is told from a time limit."""

import math
from collections.abc import Sequence

import pytest
from hypothesis import given
from hypothesis import strategies as st

from grapevine.members.loop_progress import ENDLESS, Claim, LoopProgress
from grapevine.sites.api.stalls import Stalls
from grapevine.sites.protocol.totals import claim_after, total_of_run


@given(st.lists(st.tuples(st.sampled_from([20, 400, 900, ENDLESS]), st.booleans(), st.booleans()), min_size=1))
def test_all_settled_sites_have_one_total_and_none_falls(sites: list[tuple[int, bool, bool]]) -> None:
    """Each site either starts with the first one, or comes when the earlier ones have settled."""
    loops = {j: LoopProgress(total=each[0], claim=Claim.PROPOSED) for j, each in enumerate(sites) if each[2]}
    for j, (total, can_grow, _) in enumerate(sites):
        loops.pop(j, None)
        if outcome := claim_after(total, total_of_run(total, loops.values()), can_grow=can_grow):
            assert outcome[0] == total or (can_grow and total < outcome[0] < ENDLESS)
            loops[j] = LoopProgress(total=outcome[0], claim=outcome[1])
    assert loops
    assert len({each.total for each in loops.values()} - {ENDLESS}) <= 1


@pytest.mark.parametrize(
    ("own", "can_grow", "claim", "expected"),
    [
        (20, True, Claim.SETTLED, (400, Claim.SETTLED)),
        (20, False, Claim.PROPOSED, None),
        (900, True, Claim.SETTLED, None),
        (900, False, Claim.PROPOSED, (900, Claim.SETTLED)),
        (20, False, Claim.NONE, (20, Claim.SETTLED)),
        (ENDLESS, False, Claim.SETTLED, (ENDLESS, Claim.NONE)),
    ],
)
def test_a_newcomer_beside_a_site_with_400_steps(own: int, can_grow: bool, claim: Claim, expected: object) -> None:
    assert claim_after(own, total_of_run(own, [LoopProgress(total=400, claim=claim)]), can_grow=can_grow) == expected


def _stalls(values: Sequence[float], name: str = "val_loss") -> Stalls:
    stalls = Stalls()
    for step, value in enumerate(values, 1):
        stalls.add(step, {"seconds": step})
        stalls.add(step, {name: value})
    return stalls


@given(st.lists(st.integers(0, 9), max_size=30), st.integers(3, 6))
def test_early_stopping_is_recognized_from_a_patience_of_three(losses: list[int], patience: int) -> None:
    best, num_bad = math.inf, 0
    for step, loss in enumerate(losses, 1):
        best, num_bad = min(best, loss), (num_bad + 1) * (loss >= best)
        if num_bad == patience:
            assert _stalls(losses[:step]).at_end(step) == patience
            assert _stalls([-each for each in losses[:step]], "acc").at_end(step) == patience
            assert _stalls(losses[:step]).at_end(step + 1) == 0
            return


@pytest.mark.parametrize(
    "losses", [[3], [3, 2, 1], [3, 4], [3, 4, 4], [3, 4, 4, 4, 2, 4, 4, 4], [3, 4, 4, 4, math.nan]]
)
def test_an_end_after_progress_or_after_a_short_or_tolerated_stall_is_no_early_stopping(losses: list[float]) -> None:
    assert _stalls(losses).at_end(len(losses)) == 0
