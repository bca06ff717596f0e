"""Tests when a machine that is behind may give up its weights for a fast-forward."""

from __future__ import annotations

import pytest

from grapevine.protocols.shared_calls.leader import Options
from grapevine.protocols.shared_calls.member import Member, Reply
from grapevine.protocols.shared_calls.messages import START, Ask, Entry, Position, Status
from grapevine.protocols.shared_calls.replica import Replica


@pytest.mark.parametrize(("position", "may_skip"), [((), False), (START, False), ((2, 0), True)])
def test_a_machine_only_counts_on_one_that_is_ahead(position: Position, may_skip: bool) -> None:
    """Both have the log of a third machine, which has ended and left."""
    replica = Replica()
    for call in range(1, 401):
        replica.log.add(Entry((call, 0), "call", seconds=0.1, gap=0.1))
    replica.frontier = (400, 0)
    member = Member(0, Options(), host=0, replica=replica)
    member.link_up(1, 0.0)
    member.receive(1, Status(position, replica.frontier, host=1), 0.0)
    member.ask(Ask(START), 0.0)
    (reply,) = member.actions
    assert isinstance(reply, Reply)
    assert reply.view.may_skip == reply.view.can_follow == may_skip
