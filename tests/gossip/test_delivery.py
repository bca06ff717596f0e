"""Tests how long a peer waits for its neighbours, how it averages after a dropped exchange, and when it stops waiting for a silent peer."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from grapevine.gossip.core.algorithm import mixing_weights
from grapevine.members.deadlines import DeadlineBounds, NeighborDeadlines, Suspects
from grapevine_topology import FixedSchedule, RoundPlan, build


def test_the_deadline_of_a_neighbor_is_median_plus_mads_within_bounds() -> None:
    deadlines = NeighborDeadlines(DeadlineBounds(least=0.5, most=10.0, mads=4.0, warm_up=3))
    assert deadlines.seconds(1, 0.0) == 10.0
    for seconds in (1.0, 1.2, 0.8):
        deadlines.observe(1, seconds)
    assert deadlines.seconds(1, 0.0) == pytest.approx(1.0 + 4 * 0.2)
    assert deadlines.seconds(1, 3.0) == 6.0, "the deadline must allow a neighbour to be one round behind"
    assert deadlines.seconds(1, 30.0) == 10.0
    for _ in range(40):
        deadlines.observe(2, 0.001)
    assert deadlines.seconds(2, 0.01) == 0.5


@pytest.mark.slow
@given(st.sets(st.integers(0, 7)), st.sampled_from(["ring", "complete", "star", "exponential"]))
def test_both_ends_of_a_lost_edge_add_its_weight_to_their_own(lost: set[int], name: str) -> None:
    schedule = FixedSchedule(build(name, 8))
    total_by_column = [0.0] * 8
    for i in range(8):
        plan: RoundPlan = schedule.plan(0, i)
        received = {j: None for j in plan.neighbors if not {i, j} & lost}
        self_weight, weights = mixing_weights(plan, received)
        assert self_weight + sum(weights.values()) == pytest.approx(1.0)
        total_by_column[i] += self_weight
        for j, w in weights.items():
            total_by_column[j] += w
    assert total_by_column == pytest.approx([1.0] * 8)


def test_a_peer_is_a_suspect_from_a_time_out_until_its_next_message() -> None:
    suspects = Suspects()
    assert suspects.mark_timed_out(1, not_closed=7)
    assert not suspects.mark_timed_out(1, not_closed=8), "the peer is a suspect already"
    assert list(suspects) == [1]
    assert not suspects.closed(1, 7), "the peer closed this round before it became a suspect"
    assert suspects.closed(1, 8)
    assert not suspects.mark_alive(1), "the peer is no suspect any more"
    assert suspects.mark_timed_out(1, not_closed=0)
    assert suspects.mark_alive(1)
    assert not list(suspects)
