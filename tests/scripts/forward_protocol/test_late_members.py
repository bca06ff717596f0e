"""Tests when a machine that is behind may give up its weights for a fast-forward."""

from multiprocessing import Pipe

import pytest

from grapevine.scripts.forward.hooks.link import DaemonLink
from grapevine.scripts.forward.hooks.positions import OUTPUTS_INDEX
from grapevine.scripts.forward.protocol.actions import ReplyToScript
from grapevine.scripts.forward.protocol.encoding import encode
from grapevine.scripts.forward.protocol.leader import LeaderOptions
from grapevine.scripts.forward.protocol.local_messages import DaemonReply, ScriptRequest
from grapevine.scripts.forward.protocol.member import Member
from grapevine.scripts.forward.protocol.messages import START, LogEntry, PeerStatus, Position, join
from grapevine.scripts.forward.protocol.replica import LogReplica


@pytest.mark.parametrize(("position", "may_skip"), [((), False), (START, False), ((2, 0), True)])
def test_a_machine_only_counts_on_one_that_is_ahead(position: Position, may_skip: bool) -> None:
    """Both have the log of a third machine, which has ended and left."""
    replica = LogReplica()
    for call in range(1, 401):
        replica.log.add(LogEntry((call, 0), "call", seconds=0.1, gap=0.1))
    replica.frontier = (400, 0)
    member = Member(0, LeaderOptions(), host=0, replica=replica)
    member.link_up(1, 0.0)
    member.receive(1, PeerStatus(position, replica.frontier, host=1), 0.0)
    member.ask(ScriptRequest(START), 0.0)
    (reply,) = member.actions
    assert isinstance(reply, ReplyToScript)
    assert reply.view.may_skip == reply.view.can_follow == may_skip


def test_an_all_reduce_does_not_stand_for_a_forward_pass_that_is_still_being_fetched() -> None:
    gradients = LogEntry((5, 0, OUTPUTS_INDEX + 1), "gradients")
    script, daemon = Pipe()
    with script, daemon:
        link = DaemonLink(script, lambda: None)
        daemon.send_bytes(encode(DaemonReply(frontier=(4, 1), number=1, data=join([encode(gradients)]))))
        link.ask(ScriptRequest((3, 0)))
    assert (link.entry((5, 0)), link.entry(gradients.position)) == (None, gradients)


def test_a_peer_without_a_donor_waits_only_once() -> None:
    member = Member(1, LeaderOptions(), host=1)
    member.ask(ScriptRequest((1, 1), "step", is_up_to_date=False), 0.0)
    assert len(member.actions) == 0
    member.tick(61.0)
    member.ask(ScriptRequest((2, 1), "step", is_up_to_date=False), 61.0)
    assert [type(each) for each in member.actions] == [ReplyToScript] * 2
