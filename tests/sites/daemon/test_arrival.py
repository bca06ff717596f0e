"""Tests how a guest of `grapevine.Gossip` waits for its run, and what it does with the reply."""

import json
from collections.abc import Mapping
from contextlib import suppress
from typing import Any
from unittest.mock import Mock

import pytest

from grapevine.launch.slots.start import OF_SITES, InvitationAnswer, SlotSearch, has_sites
from grapevine.launch.slots.tickets import Ticket
from grapevine.members.deadlines import LONGEST_WAIT_SECONDS
from grapevine.options.config import SCRIPT, options_in
from grapevine.options.interfaces import GOSSIP
from grapevine.options.request import ClusterRequest
from grapevine.options.scripts import SHARED_BY_SITES
from grapevine.security.keyring import Keyring
from grapevine.security.secret import new_secret
from grapevine.sites.channel.messages import PROGRAM
from grapevine.sites.daemon import arrival
from grapevine.sites.daemon.arrival import FINISHED_BY, INVITED_SECONDS, Arrival, arrive
from grapevine.sites.daemon.site_daemon import request_of_join
from grapevine.system.exit_codes import ConfigError, Fatal
from grapevine.wire.gossip_pb2 import Invitation, StatusReply

pytestmark = pytest.mark.slow

SECRET = new_secret()


@pytest.fixture
def tickets() -> Mock:
    return Mock(ticket=None, client=1)


@pytest.fixture
def sent(monkeypatch: pytest.MonkeyPatch, tickets: Mock) -> Invitation:
    """The invitation with which the host answers."""
    invitation = Invitation(options=json.dumps({"algorithm": "dpsgd"}))

    async def answer(_: SlotSearch) -> InvitationAnswer:
        return InvitationAnswer(Keyring((SECRET,)), StatusReply(task=SCRIPT, num_peers=1), invitation)

    monkeypatch.setattr(SlotSearch, "wait_for_run", answer)
    monkeypatch.setattr(arrival, "check_kind", lambda *_, **__: None)
    monkeypatch.setenv(PROGRAM, "this")
    monkeypatch.setattr(arrival, "TicketFile", lambda *_: tickets)
    return invitation


def _make(places: list[str], options: Mapping[str, Any], grows: bool) -> ClusterRequest:
    return request_of_join(places, None, options, GOSSIP, grows=grows)


async def _arrive(**typed: Any) -> Arrival:
    return await arrive([f"127.0.0.1:1/{SECRET}"], None, typed, _make)


@pytest.mark.parametrize(
    "options", ["", "{", "[]", "null", "[" * 10**5, json.dumps({OF_SITES: 3})], ids=lambda each: each[:15]
)
async def test_malformed_options_are_refused(options: str, sent: Invitation) -> None:
    sent.options = options
    assert not has_sites(sent)
    with pytest.raises(Fatal, match="malformed options"):
        await _arrive()


@pytest.mark.parametrize("value", [None, [[1]], {"a": {}}, -1.5])
async def test_an_option_of_a_wrong_type_is_no_crash(value: object, sent: Invitation) -> None:
    num_refused = 0
    for name in sorted({*options_in(GOSSIP), *SHARED_BY_SITES}):
        sent.options = json.dumps({"algorithm": "dpsgd", name: value, OF_SITES: {name: value}})
        num_refused += 1
        with suppress(ConfigError, Fatal):
            await _arrive()
            num_refused -= 1
    assert num_refused or value is None


@pytest.mark.parametrize(
    ("limits", "typed", "seconds"),
    [
        (None, {}, INVITED_SECONDS),
        (None, {"start_timeout": 7}, 7),
        ({}, {}, LONGEST_WAIT_SECONDS),
        ({FINISHED_BY: "this"}, {}, LONGEST_WAIT_SECONDS),
        ({FINISHED_BY: "earlier"}, {}, INVITED_SECONDS),
    ],
    ids=["a friend", "a timeout", "an unfinished run", "a second block", "a finished run"],
)
async def test_a_guest_waits_long_only_for_a_host_that_it_can_expect(
    limits: dict[str, str] | None, typed: dict[str, Any], seconds: float, sent: Invitation, tickets: Mock
) -> None:
    tickets.ticket = None if limits is None else Ticket(slot=1, addresses={}, limits=limits)
    assert (await _arrive(**typed)).wait_seconds == seconds
