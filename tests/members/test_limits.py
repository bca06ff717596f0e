"""The vote on the length of a run."""

import pytest

from grapevine.daemon.run_limits import RunLimits
from grapevine.gossip.core.run_length import RunLength
from grapevine.members.absence import Absence
from grapevine.members.limits import Limits, majority
from grapevine.members.outcome import Outcome
from grapevine.members.records import Member, Members, State
from grapevine.system.exit_codes import Fatal
from tests.daemon.rig import config


@pytest.mark.parametrize(
    ("votes", "limit"),
    [([3, 3, 9], 3), ([3, 3, 0], 3), ([1, 3, 3], 3), ([1, 3, 9], 3), ([3, 9], 9), ([3, 3, 9, 9], 9), ([3, 0], 0)],
)
def test_the_run_ends_when_more_than_half_of_the_peers_would(votes: list[int], limit: int) -> None:
    assert majority([Limits(max_rounds=each) for each in votes]) == Limits(max_rounds=limit)


@pytest.mark.parametrize(("votes", "target"), [([5, 0, 0], 0), ([5, 0], 0), ([1, 5, 1], 1), ([5, 1, 0], 1), ([5], 5)])
def test_a_target_needs_a_majority_too(votes: list[float], target: float) -> None:
    assert majority([Limits(target_loss=each) for each in votes]).target_loss == target


def limits_among(*others: Member, **options: object) -> tuple[RunLimits, Members, RunLength]:
    members, length = Members(0, 3), RunLength(max_rounds=9)
    members.merge(1, others, 0.0)
    limits = RunLimits(config(**{"peers": 3, "max_rounds": 9, **options}), members, length)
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


@pytest.mark.parametrize("options", [{"partition": "own"}, {"algorithm": "sync-sgd", "head": 0}], ids=str)
@pytest.mark.parametrize("limit", [3, 20])
def test_a_peer_that_the_run_needs_follows_the_majority(options: dict[str, object], limit: int) -> None:
    limits = limits_among(*(voter(j, limits=Limits(max_rounds=limit)) for j in (1, 2)), **options)[0]
    assert (limits.applied.max_rounds, limits.is_lower("max_rounds")) == (limit, False)


def test_the_limits_of_a_parameter_server_apply_if_the_workers_have_none() -> None:
    server, worker = voter(1, limits=Limits(max_rounds=3, target_loss=0.5)), voter(2, limits=Limits())
    assert limits_among(server, worker, algorithm="sync-sgd", head=1, max_rounds=None)[0].agreed == server.limits


def test_the_host_of_an_open_run_sets_the_limits_of_its_friends() -> None:
    members, of_host = Members(1, 3), Limits(max_rounds=20, target_loss=0.5)
    members.merge(0, [voter(0, limits=of_host), voter(2)], 0.0)
    limits = RunLimits(config(peers=1, addresses=["127.0.0.1:1"], max_rounds=3), members, RunLength())
    limits.begin()
    assert limits.applied == of_host


def test_a_peer_that_has_left_at_its_limit_does_not_block_the_target() -> None:
    limits, members, _ = limits_among(voter(1), max_rounds=None, target_loss=0.5)
    assert not limits.agreed.target_loss
    members.merge(1, [voter(1, version=2, outcome=Outcome(missing=(Absence(1, cause="ended"),)))], 0.0)
    limits.update()
    assert limits.agreed.target_loss == 0.5


@pytest.mark.parametrize("other", [Limits(max_seconds=1), Limits(target_loss=1)], ids=["length", "target"])
def test_private_sites_need_a_common_end(other: Limits) -> None:
    with pytest.raises(Fatal, match="give most of them the same limit"):
        limits_among(voter(1, limits=other), partition="own")


def test_limits_in_different_units_leave_each_schedule_its_own_length() -> None:
    limits, _, length = limits_among(voter(1, limits=Limits(max_seconds=1)), voter(2, limits=Limits(max_epochs=1)))
    assert (limits.applied, length.max_rounds, length.max_seconds) == (Limits(max_rounds=9), 9, None)
