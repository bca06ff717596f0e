"""When a peer counts as behind, and the weights with which it catches up."""

import random
from typing import Any

import numpy as np
import pytest

from grapevine.gossip.core.catching_up import EXACT_RATE, QUANTIZED_RATE, SETTLING_STEPS, TOLERANCE, CatchingUp
from grapevine.gossip.core.outliers import Outliers
from grapevine.members.loop_progress import LoopProgress
from grapevine.members.records import NEVER, Held, Member, Members, State
from grapevine.wire.slice_header import SliceHeader

SIZE, AGREED = 60, 0.25


class Rig:
    """Peer 0 of three."""

    def __init__(self) -> None:
        self.members, self.connected, self.round = Members(0, 3, all_train=True), {1, 2}, 0
        self.rule = CatchingUp(self.members, lambda: self.connected, Outliers(), size=SIZE, rate=EXACT_RATE)
        self.rule.begin_round(0)

    def record(self, peer: int, **fields: Any) -> None:
        self.members.held[peer] = Held(Member(peer, state=State.TRAINING)._replace(**fields), 0.0)

    def run(self, rounds: int, seconds: float | None = 1.0, *, mixes: bool = False, lost: tuple[int, ...] = ()) -> None:
        for _ in range(rounds):
            if mixes:
                self.weight(1)
            self.rule.end_round((1, 2), lost, seconds)
            self.round += 1
            self.rule.begin_round(self.round)

    def weight(self, peer: int) -> float:
        return self.rule.weight(peer, AGREED, self.round, self.round, None)


def woken() -> Rig:
    """Return a peer that has skipped 200 rounds without an exchange."""
    rig = Rig()
    rig.rule.see(1, 200)
    rig.run(200, None)
    assert rig.rule.is_behind
    return rig


@pytest.mark.parametrize(("missed", "seconds", "is_behind"), [(32, 1.0, False), (33, 1.0, True), (100, 0.001, False)])
def test_a_short_pause_is_not_far(missed: int, seconds: float, is_behind: bool) -> None:
    rig = Rig()
    rig.run(5, seconds)
    rig.rule.see(1, 5 + missed)
    assert rig.rule.is_behind == is_behind


@pytest.mark.parametrize(("round", "is_behind"), [(900, True), (990, False)])
def test_a_peer_that_starts_with_an_old_model_is_behind(round: int, is_behind: bool) -> None:
    rule = CatchingUp(Members(0, 2), lambda: {1}, Outliers(), size=SIZE, rate=EXACT_RATE)
    rule.see(1, 1000)
    rule.begin_round(round)
    assert rule.is_behind == is_behind


@pytest.mark.parametrize(("lead", "mixes", "is_behind"), [(1, False, False), (10, True, False), (10, False, True)])
def test_empty_rounds_count_unless_the_peer_follows_or_mixes(lead: int, mixes: bool, is_behind: bool) -> None:
    rig = Rig()
    for round in range(100):
        rig.rule.see(1, round + lead)
        rig.run(1, None, mixes=mixes)
    assert bool(rig.rule.gives_from) == is_behind


@pytest.mark.parametrize(("trained", "is_behind"), [(100, False), (99, True)])
def test_training_during_a_partition_counts(trained: int, is_behind: bool) -> None:
    rig = Rig()
    rig.record(1)
    rig.connected = {2}
    rig.run(trained)
    rig.connected = {1, 2}
    rig.run(1)
    rig.rule.see(1, 401)
    assert rig.rule.is_behind == is_behind


def test_models_from_before_the_catching_up_count_at_neither_end() -> None:
    assert woken().rule.weight(1, AGREED, 0, 0, None) == 0
    giver = Rig()
    giver.record(1, gives_from=50)
    assert [giver.rule.weight(1, AGREED, 50, sent_in, None) for sent_in in (49, 50)] == [0, AGREED]


def test_a_refused_neighbour_is_replaced_as_the_source() -> None:
    rig = woken()
    rig.run(2 * SETTLING_STEPS, mixes=True, lost=(1,))
    assert rig.rule.is_behind
    assert (rig.weight(1), rig.weight(2)) == (0, 1)


def test_peers_that_are_behind_mix_if_nobody_else_trains() -> None:
    rig = woken()
    rig.record(1, gives_from=NEVER)
    assert rig.weight(1) == 0
    rig.record(2, state=State.FINISHED)
    rig.run(100)
    assert (rig.weight(1), rig.rule.is_behind) == (AGREED, True)
    rig.connected = {1}
    rig.run(50)
    assert not rig.rule.is_behind


def test_a_script_does_not_give_with_an_old_learning_rate() -> None:
    rig = woken()
    rig.members.publish(rig.members.own._replace(loop=LoopProgress(steps=10, learning_rate=1.0)), 0.0)
    for rate in (1.0, 0.1, 1.0):
        rig.record(1, loop=LoopProgress(steps=210, learning_rate=rate))
        rig.run(SETTLING_STEPS + 1, mixes=True)
        assert rig.rule.is_behind == (rate < 1)


@pytest.mark.slow
@pytest.mark.parametrize("quantizes", [False, True])
@pytest.mark.parametrize("seed", range(20))
def test_late_overlapping_slices_replace_each_element_and_never_overshoot(seed: int, quantizes: bool) -> None:
    rig, draw, difference = woken(), random.Random(seed).randrange, np.ones(SIZE)
    edges = {j: (draw(SIZE), draw(1, 30), draw(6)) for j in (1, 2)}
    empty = SliceHeader._make([0] * len(SliceHeader._fields))
    arrivals: dict[int, list[Any]] = {}
    while rig.rule.is_behind:
        for j, (start, size, delay) in edges.items():
            stop = min(start + size, SIZE)
            edges[j] = stop % SIZE, size, delay
            header = empty._replace(start=start, stop=stop, is_quantized=quantizes)
            arrivals.setdefault(rig.round + delay, []).append((j, rig.round, header, difference[start:stop].copy()))
        for j, round, header, sent in arrivals.pop(rig.round, ()):
            weight = rig.rule.weight(j, AGREED, round, round, header)
            difference[header.start : header.stop] -= weight * (QUANTIZED_RATE if quantizes else 1) * sent
        rig.run(1)
        assert difference.min() >= 0
        assert rig.round < (900 if quantizes else 400)
    assert difference.max() <= TOLERANCE
