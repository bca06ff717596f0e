"""The vote on the length of a run."""

from __future__ import annotations

import pytest

from grapevine.daemon.run_limits import RunLimits
from grapevine.gossip.core.run_length import RunLength
from grapevine.members.limits import Limits, majority
from grapevine.members.records import Member, Members, State
from tests.daemon.rig import config


@pytest.mark.parametrize(
    ("votes", "limit"),
    [([3, 3, 9], 3), ([3, 3, 0], 3), ([1, 3, 3], 3), ([1, 3, 9], 3), ([3, 9], 9), ([3, 3, 9, 9], 9), ([3, 0], 0)],
)
def test_the_run_ends_when_more_than_half_of_the_peers_would(votes: list[int], limit: int) -> None:
    assert majority([Limits(max_rounds=each) for each in votes]) == Limits(max_rounds=limit)


def test_one_target_is_enough_but_an_easier_one_is_outvoted() -> None:
    assert majority([Limits(target_loss=0.5), Limits(), Limits()]).target_loss == 0.5
    assert majority([Limits(target_loss=each) for each in (0.5, 5.0, 0.5)]).target_loss == 0.5


def limits_among(*others: Member, **options: object) -> tuple[RunLimits, Members, RunLength]:
    members, length = Members(0, 3), RunLength(max_rounds=9)
    members.merge(1, others, 0.0)
    limits = RunLimits(config(peers=3, max_rounds=9, **options), members, length)
    limits.begin()
    return limits, members, length


def voter(slot: int, **fields: object) -> Member:
    return Member(slot, version=1, state=State.TRAINING, limits=Limits(max_rounds=3))._replace(**fields)  # type: ignore[arg-type]


def test_a_peer_keeps_its_vote_until_a_new_process_or_an_eviction_replaces_it() -> None:
    for replacement in (voter(1, incarnation=1, limits=Limits(max_rounds=9)), voter(1).evicted()):
        limits, members, length = limits_among(voter(1), voter(2))
        members.merge(1, [voter(1, version=2, state=State.DRAINING, is_complete=True)], 0.0)
        assert (limits.update(), length.max_rounds) == (False, 3)
        members.merge(1, [replacement], 0.0)
        assert (limits.update(), length.max_rounds) == (True, 9)


def test_the_peers_of_a_completed_run_have_no_vote_on_its_continuation() -> None:
    ended = (voter(j, state=State.DRAINING, is_complete=True) for j in (1, 2))
    assert limits_among(*ended)[0].applied.max_rounds == 9


def test_a_parameter_server_can_lower_the_limit_but_not_raise_it() -> None:
    higher = voter(2, limits=Limits(max_rounds=9))
    assert limits_among(voter(1), higher, algorithm="sync-sgd", head=1)[0].applied.max_rounds == 3
    assert limits_among(voter(1), voter(2), algorithm="sync-sgd", head=0)[0].applied.max_rounds == 3


def test_limits_in_different_units_leave_each_schedule_its_own_length() -> None:
    limits, _, length = limits_among(voter(1, limits=Limits(max_seconds=1)), voter(2, limits=Limits(max_epochs=1)))
    assert (limits.applied, length.max_rounds, length.max_seconds) == (Limits(max_rounds=9), 9, None)
