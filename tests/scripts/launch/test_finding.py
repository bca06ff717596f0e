"""Tests how a machine finds its place in a cluster of scripts. No test connects to another machine."""

import json
import socket
from collections.abc import Sequence
from itertools import count
from types import SimpleNamespace

import pytest

from grapevine.channel.variables import CLUSTER
from grapevine.launch.slots import start
from grapevine.launch.slots.start import InvitationAnswer, Slot
from grapevine.options.config import SCRIPT
from grapevine.options.request import ClusterRequest
from grapevine.options.scripts import read_options
from grapevine.scripts.launch.sessions.sharing_session import SharingSession, options_of
from grapevine.security.keyring import Keyring
from grapevine.security.secret import new_secret
from grapevine.system.exit_codes import ExitCode, Fatal
from grapevine.system.version import __version__
from grapevine.transport.client import NotAdmitted, PeerUnreachable
from grapevine.wire.gossip_pb2 import Invitation, StatusReply
from tests.ports import free_address

Asked = list[str]


async def find(request: ClusterRequest, number: int = 0) -> Slot:
    return await SharingSession(request).search.find(options_of(request, number))


@pytest.fixture
def asked(monkeypatch: pytest.MonkeyPatch) -> Asked:
    """Return a list of the addresses at which the machine looks for peers. No peer answers."""
    found: Asked = []

    async def request_invitation(address: str, keyrings: Sequence[Keyring]) -> InvitationAnswer:
        found.append(address)
        raise PeerUnreachable(f"no peer answers at {address}")

    monkeypatch.setattr(start, "request_invitation", request_invitation)
    monkeypatch.setattr(start, "RETRY_SECONDS", 0.001)
    monkeypatch.setenv("GRAPEVINE_SECRET", new_secret())
    return found


async def test_the_first_machine_listens_at_all_addresses_if_its_name_means_loopback(
    asked: Asked, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(start, "address_to_listen_at", lambda address: address.replace("trainbox", "0.0.0.0"))
    address = free_address().replace("127.0.0.1", "trainbox")
    slot = await find(ClusterRequest([address, "other:7000"]))
    assert slot.begins
    assert slot.config.listen == address.replace("trainbox", "0.0.0.0")
    assert slot.addresses == {0: address}
    assert asked == ["other:7000"]


async def test_the_first_machine_behind_a_router_listens_at_its_own_port(
    asked: Asked, monkeypatch: pytest.MonkeyPatch
) -> None:
    here = free_address()
    slot = await find(ClusterRequest(["router:7000"], listen=here))
    assert (slot.begins, slot.config.listen, slot.addresses) == (True, here, {0: "router:7000"})
    with socket.socket() as first:
        host, _, port = here.rpartition(":")
        first.bind((host, int(port)))
        first.listen()

        async def refuse(address: str, keyrings: Sequence[Keyring]) -> InvitationAnswer:
            asked.append(address)
            raise Fatal(ExitCode.REFUSED, "a test")

        monkeypatch.setattr(start, "request_invitation", refuse)
        with pytest.raises(Fatal, match="a test"):
            await find(ClusterRequest(["router:7000"], listen=here))
    assert asked[1:] == [here], "a second process of this machine does not need the router"


async def test_a_machine_that_waits_says_what_may_be_wrong(asked: Asked, monkeypatch: pytest.MonkeyPatch) -> None:
    notices: list[str] = []
    monkeypatch.setattr(start, "SILENT_SECONDS", 0.0)
    with socket.socket() as taken:
        taken.bind(("127.0.0.1", 0))
        taken.listen()
        address = f"127.0.0.1:{taken.getsockname()[1]}"

        def read(sentence: str) -> None:
            notices.append(sentence)
            taken.close()

        monkeypatch.setattr("grapevine.sites.daemon.session.print_notice", read)
        slot = await find(ClusterRequest([address]))
    assert slot.config.listen == address
    (notice,) = notices
    assert notice.startswith(f"no peer answers at {address}. Another program on this host uses port")
    assert "add --listen 0.0.0.0:PORT" in notice


async def test_each_process_of_a_machine_has_its_own_port_for_its_page(asked: Asked) -> None:
    ports = {}
    for wanted in (9100, 0, -1):
        request = ClusterRequest([free_address()], {"metrics_port": wanted})
        ports[wanted] = [(await find(request, number)).config.metrics_port for number in range(3)]
    assert ports == {9100: [9100, 9101, 9102], 0: [0, 0, 0], -1: [-1, -1, -1]}


async def test_a_wrong_secret_ends_the_search(asked: Asked, monkeypatch: pytest.MonkeyPatch) -> None:
    async def refuse(address: str, keyrings: Sequence[Keyring]) -> InvitationAnswer:
        raise NotAdmitted("it has another secret")

    monkeypatch.setattr(start, "request_invitation", refuse)
    monkeypatch.setattr(start, "can_listen", lambda _: False)
    with pytest.raises(Fatal, match="another secret"):
        await find(ClusterRequest(["127.0.0.1:7000"]))


@pytest.mark.parametrize(("lost", "slot"), [([], 2), ([0], 0)])
def test_the_first_slot_is_only_free_if_its_peer_is_known_to_be_lost(lost: list[int], slot: int) -> None:
    """Peer 1 answers. At its start, it has no record of peer 0."""
    options, address = json.dumps({"task": SCRIPT, "peers": 3, "algorithm": "dpsgd"}), free_address()
    invitation = Invitation(
        release=__version__, options=options, addresses=["", address, ""], empty_slots=[0, 2], lost_slots=lost
    )
    answer = InvitationAnswer(Keyring((new_secret(),)), StatusReply(task=SCRIPT), invitation)
    assert start.take_slot(address, answer, set(), {}, start.Place(free_address())).number == slot


@pytest.mark.parametrize(
    ("typed", "is_launched", "expected"),
    [
        ({}, False, "86400"),
        ({"algorithm": "diloco"}, False, "86400"),
        ({}, True, "600"),
        ({"start_timeout": 5}, False, "5"),
    ],
)
@pytest.mark.usefixtures("asked")
async def test_only_a_host_that_was_started_by_hand_waits_for_hours(
    typed: dict[str, object], is_launched: bool, expected: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    notices: list[str] = []
    monkeypatch.setattr("grapevine.sites.daemon.session.print_notice", notices.append)
    monkeypatch.setattr(start, "time", SimpleNamespace(monotonic=count(0, 300).__next__))
    monkeypatch.setattr(start, "SLOW_RETRY_SECONDS", 0.0)
    monkeypatch.setattr(start, "can_listen", lambda _: False)
    monkeypatch.setattr(start, "is_used", lambda *_: False)
    if is_launched:
        monkeypatch.setenv(CLUSTER, "first:7000")
    with pytest.raises(Fatal, match=f"answered within {expected} s"):
        await find(read_options(typed).request([free_address()]))
    assert any("still waiting" in each for each in notices) == (expected == "86400")
