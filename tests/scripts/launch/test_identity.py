"""Tests how a restarted machine finds its run and its slot. Prepared answers replace the other machines."""

import asyncio
import json
import socket
from collections.abc import Iterator, Sequence
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from grapevine.launch.slots import known_peers, start
from grapevine.launch.slots.former_slots import former_slots
from grapevine.launch.slots.known_peers import KnownPeers, recall, remember
from grapevine.launch.slots.start import InvitationAnswer
from grapevine.options.config import SCRIPT
from grapevine.options.request import ClusterRequest
from grapevine.scripts.launch.sessions.sharing_session import SharingSession
from grapevine.security.keyring import Keyring, is_loopback, new_keyring
from grapevine.system.exit_codes import ExitCode, Fatal
from grapevine.system.version import __version__
from grapevine.transport.client import NotAdmitted, PeerUnreachable
from grapevine.wire.gossip_pb2 import STATE_DRAINING, STATE_TRAINING, Invitation, StatusReply
from tests.ports import free_address
from tests.scripts.launch.test_finding import find

NAME = socket.gethostname()
#: What each address answers, one after the other. The last answer stays. None: the request takes long, and fails.
Network = dict[str, list[InvitationAnswer | Fatal | None]]


@pytest.fixture
def network(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> Network:
    answers: Network = {}

    async def request_invitation(address: str, keyrings: Sequence[Keyring]) -> InvitationAnswer:
        waiting = answers.get(address, [PeerUnreachable("no peer answers")])
        answer = waiting.pop(0) if waiting[1:] else waiting[0]
        if isinstance(answer, InvitationAnswer):
            return answer
        await asyncio.sleep(0 if answer else 0.005)
        raise answer or PeerUnreachable("no peer answers")

    monkeypatch.setattr(start, "request_invitation", request_invitation)
    for name in ("RETRY_SECONDS", "HEAD_START_SECONDS", "CONNECT_SECONDS"):
        monkeypatch.setattr(start, name, 0.005)
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path))
    return answers


@pytest.fixture(autouse=True)
def only_loopback_is_here(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("grapevine.launch.slots.former_slots.is_here", is_loopback)


@pytest.fixture
def listening() -> Iterator[str]:
    """Return an address at which a process accepts connections."""
    with socket.create_server(("127.0.0.1", 0)) as server:
        yield f"127.0.0.1:{server.getsockname()[1]}"


def answer(*addresses: str, run: str = "script-1", is_joining: bool = False) -> InvitationAnswer:
    invitation = Invitation(
        release=__version__,
        options=json.dumps({"peers": 32, "algorithm": "shared-batch", "run": run}),
        addresses=[*addresses, *[""] * (32 - len(addresses))],
        hostnames=[NAME] * len(addresses),
        empty_slots=range(len(addresses), 32),
        is_joining=is_joining,
    )
    return InvitationAnswer(new_keyring(), StatusReply(task=SCRIPT, run=run, state=STATE_TRAINING), invitation)


async def test_the_first_machine_returns_to_its_run(network: Network, listening: str) -> None:
    first, dead = free_address(), free_address()
    remember(first, KnownPeers("script-1", (first, dead, listening)))
    network[listening] = [answer(first, dead, listening)]
    slot = await find(ClusterRequest([first]))
    assert (slot.number, slot.begins, slot.config.run, slot.config.listen) == (0, False, "script-1", first)


async def test_another_machine_returns_while_the_first_is_down_and_its_name_is_unknown(
    network: Network, listening: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    def can_listen(address: str) -> bool:
        if address == "first:7000":
            raise Fatal(ExitCode.ABSENT, "can't find first:7000")
        return True

    monkeypatch.setattr(start, "can_listen", can_listen)
    monkeypatch.setattr(start, "address_to_listen_at", str)
    monkeypatch.setattr(start, "keyrings_for", lambda *_: [])
    monkeypatch.setattr(start, "own_host", lambda *_: "127.0.0.1")
    with pytest.raises(Fatal, match="can't find"):
        await find(ClusterRequest(["first:7000"]))
    own = free_address()
    remember("first:7000", KnownPeers("script-1", (listening, own)))
    network[listening] = [reply := answer("first:7000", listening, own)]
    reply.invitation.hostnames[0] = "first"
    slot = await find(ClusterRequest(["first:7000"]))
    assert (slot.number, slot.config.listen) == (2, own)


async def test_what_is_known_of_a_dead_run_leads_into_no_other_run(network: Network) -> None:
    first, *others = (free_address() for _ in range(6))
    remember(first, KnownPeers("script-1", tuple(others)))
    leaving = answer(first, others[3])
    leaving.status.state = STATE_DRAINING
    network[others[0]], network[others[1]] = [answer(others[0], run="script-2")], [NotAdmitted("another secret")]
    network[others[2]], network[others[3]] = [None], [leaving]
    assert (await find(ClusterRequest([first]))).begins


async def test_no_second_run_begins_while_a_peer_is_paused_or_joins(network: Network, listening: str) -> None:
    first, joining = free_address(), free_address()
    remember(first, KnownPeers("script-1", (joining,)))
    network[joining] = [answer(first, listening, joining, is_joining=True), PeerUnreachable("it has given up")]
    network[listening] = [None, None, answer(first, listening)]
    assert not (await find(ClusterRequest([first]))).begins


async def test_a_caller_stops_a_new_run_once_and_is_then_named(monkeypatch: pytest.MonkeyPatch) -> None:
    """The first machine may be unable to reach the caller, which can be behind a router."""
    events: list[str] = []
    monkeypatch.setattr("grapevine.sites.daemon.session.print_notice", events.append)
    request = ClusterRequest([free_address()])
    session, slot = SharingSession(request), await find(request)
    for state in ("starting", "starting", "training", "training"):
        host: Any = SimpleNamespace(state=state, request_stop=events.append)
        session._on_caller(slot, host, "far:7000", "script-1")
    stop, notice = events
    assert stop == "an earlier run is still training"
    assert notice.startswith("the peer at far:7000 is still training in an earlier run")


def test_a_machine_recognises_the_slots_of_its_ended_processes(listening: str) -> None:
    own, copy = free_address(), free_address()

    def slots(*peers: tuple[str, str, bool]) -> list[int]:
        addresses, machines, are_lost = zip(*peers, strict=True)
        lost = [slot for slot, is_lost in enumerate(are_lost) if is_lost]
        return former_slots(
            Invitation(addresses=addresses, hostnames=machines, lost_slots=lost), int(own.split(":")[1])
        )

    assert slots((copy, NAME, False), (own, NAME, False)) == [1, 0], "the others have not noticed the loss yet"
    assert slots((listening, NAME, True)) == [], "a paused process"
    assert slots(("far:7000", "other", True)) == []
    assert slots((own, "other", False)) == [], "the same address behind another router"
    assert slots((own, "other", True)) == [0], "a new container"
    assert slots((own, "other", True), ("far:7000", NAME, True)) == [1, 0], "a new IP address"
    assert slots(("far:7000", NAME, True), ("twin:7000", NAME, False)) == [], "machines with one name"


@pytest.mark.usefixtures("network")
def test_damaged_files_are_ignored_and_old_ones_are_deleted(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    remember("a:1", KnownPeers("run", ("b:1",)))
    assert recall("a:1") == ("run", ("b:1",))
    (file,) = (tmp_path / "grapevine" / "peers").iterdir()
    for content in (b"", b"\xff", b"3", b'["run", [3]]', b'["run", ["b"]]'):
        file.write_bytes(content)
        assert recall("a:1") == KnownPeers()
    monkeypatch.setattr(known_peers, "MAX_FILES", 2)
    for port in range(4):
        remember(f"c:{port}", KnownPeers())
    assert len([*file.parent.iterdir()]) == 2
