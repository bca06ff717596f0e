"""Tests `ControlLinks`, which sends and receives the control messages of one peer. The transport is replaced, so there are no other
peers."""

import logging
from collections.abc import Sequence
from typing import Any

import pytest

from grapevine.daemon.control_links import ControlLinks
from grapevine.members.records import Closed, Member, State
from grapevine.tasks.peer import TaskPeer
from tests.daemon.rig import config


class Links:
    """Replaces the transport of a peer. It stores the sent records, and every message counts as delivered."""

    def __init__(self) -> None:
        self.sent: list[tuple[int, Member]] = []

    def send_members(self, peer: int, members: Sequence[Member], *, at_once: bool) -> bool:
        self.sent += [(peer, member) for member in members]
        return True

    def send_closed(self, peer: int, *closed: Closed) -> bool:
        return True


def control_links(links: Any) -> ControlLinks:
    return TaskPeer(config(topology="ring"), 0, lambda _: links).control


def linked(links: Links) -> ControlLinks:
    """Return the `ControlLinks` of peer 0, which trains together with its neighbours 1 and 3."""
    control = control_links(links)
    control.announce(State.TRAINING)
    for peer in (1, 3):
        control.on_link_up(peer, peer)
        control.on_members(peer, [Member(peer, version=1, process=peer, state=State.TRAINING)])
    control.coordination.open(0.0)
    links.sent.clear()
    return control


@pytest.mark.parametrize("leaves", [False, True])
async def test_a_leaving_peer_does_not_report_its_closed_links_as_broken(
    leaves: bool, caplog: pytest.LogCaptureFixture
) -> None:
    links = Links()
    control = linked(links)
    if leaves:
        control.announce_exit()
        assert [(peer, member.state) for peer, member in links.sent] == [(1, State.DRAINING), (3, State.DRAINING)]
    control.on_link_down(1, "stopped")
    assert ("lost its link to peer 1" in caplog.text) is not leaves
    assert ((3, (1,)) in [(peer, member.broken_links) for peer, member in links.sent]) is not leaves
    assert control.coordination.is_alive(1) is leaves


async def test_a_lost_link_to_a_suspect_is_logged_at_level_info(
    caplog: pytest.LogCaptureFixture,
) -> None:
    caplog.set_level(logging.INFO, "grapevine")
    control = linked(Links())
    caplog.clear()
    control.report_loss(1, "deadline", is_new_suspect=control.coordination.mark_timed_out(1))
    for peer in (1, 3):
        control.on_link_down(peer, "cut")
    assert [(record.levelname, record.getMessage()) for record in caplog.records] == [
        ("WARNING", "peer 0 continues without peer 1, which does not respond"),
        ("INFO", "peer 0 lost its link to peer 1: cut"),
        ("WARNING", "peer 0 lost its link to peer 3: cut"),
    ]
