"""Tests at which addresses a machine listens, and which one it announces to the others. Host names are looked up in a table of the test."""

import socket
import sys
from typing import Any

import pytest

from grapevine.launch import addresses
from grapevine.launch.addresses import address_to_listen_at, can_listen, free_address, own_host, unlisted_address
from grapevine.system.exit_codes import ExitCode, Fatal

#: The machine of the tests has the name "trainbox".
HOSTS = {"trainbox": ["127.0.1.1"], "both": ["127.0.1.1", "10.0.0.1"], "other": ["10.0.0.2"]}


@pytest.fixture(autouse=True)
def hosts(monkeypatch: pytest.MonkeyPatch) -> None:
    def look_up(host: str, port: int, type: int) -> list[Any]:
        if host[0].isdigit():
            return [(socket.AF_INET, type, 0, "", (host, port))]
        if host not in HOSTS:
            raise socket.gaierror(socket.EAI_NONAME, "Name or service not known")
        return [(socket.AF_INET, type, 0, "", (each, port)) for each in HOSTS[host]]

    monkeypatch.setattr(socket, "getaddrinfo", look_up)


def test_a_machine_detects_whether_an_address_is_its_own() -> None:
    """The machine that has the first address starts the cluster. To detect this, each machine tries to accept connections at this
    address."""
    with socket.socket() as taken:
        taken.bind(("127.0.0.1", 0))
        taken.listen()
        assert not can_listen(f"127.0.0.1:{taken.getsockname()[1]}")
    assert can_listen(free_address())
    assert not can_listen("192.0.2.1:7000"), "an address of another machine"
    with pytest.raises(Fatal, match="can't find nowhere:7000: Name or service not known") as unknown:
        can_listen("nowhere:7000")
    assert unknown.value.code is ExitCode.ABSENT


@pytest.mark.parametrize(
    ("address", "listens_at"),
    [
        ("trainbox:7000", "0.0.0.0:7000"),
        ("both:7000", "both:7000"),
        ("other:7000", "other:7000"),
        ("nowhere:7000", "nowhere:7000"),
        ("127.0.0.1:7000", "127.0.0.1:7000"),
        ("localhost:7000", "localhost:7000"),
    ],
)
def test_a_name_that_leads_to_loopback_only_on_its_own_machine_can_be_used(address: str, listens_at: str) -> None:
    assert address_to_listen_at(address) == listens_at


def test_a_machine_announces_an_address_that_other_machines_reach(monkeypatch: pytest.MonkeyPatch) -> None:
    """A second process on the first machine may join the run at a loopback address."""
    routes = {
        "127.0.0.1:7000": "127.0.0.1",
        "trainbox:7000": "127.0.1.1",
        "other:7000": "10.0.0.1",
        "v6:7000": "fd00::1",
    }

    def source(address: str) -> str:
        if address not in routes:
            raise Fatal(ExitCode.ABSENT, "unknown")
        return routes[address]

    monkeypatch.setattr(addresses, "_source", source)
    assert own_host("127.0.0.1:7000", "trainbox:7000", "nowhere:7000", "other:7000") == "10.0.0.1"
    assert own_host("127.0.0.1:7000", "trainbox:7000") == "127.0.1.1"
    assert own_host("v6:7000", "other:7000") == "fd00::1"


@pytest.mark.slow
@pytest.mark.skipif(sys.platform != "linux", reason="only Linux can reserve a port")
def test_a_free_port_is_kept_for_its_server() -> None:
    """Without a reservation, about 14 of these other servers would get one of the ports."""
    ports = {int(free_address().rpartition(":")[2]) for _ in range(10)}
    for _ in range(10_000):
        with socket.create_server(("127.0.0.1", 0)) as other:
            assert other.getsockname()[1] not in ports
    for port in ports:
        assert can_listen(f"127.0.0.1:{port}")
        with socket.create_server(("127.0.0.1", port)):
            assert not can_listen(f"127.0.0.1:{port}")


def test_a_peer_without_an_entry_chooses_its_own_address(monkeypatch: pytest.MonkeyPatch) -> None:
    assert unlisted_address(["127.0.0.1:7000"], None) == ("127.0.0.1:0", "127.0.0.1:0")
    assert unlisted_address(["127.0.0.1:7000"], "0.0.0.0:7001") == ("127.0.0.1:7001", "0.0.0.0:7001")
    assert unlisted_address(["127.0.0.1:7000"], "127.0.0.2:7001") == ("127.0.0.2:7001", "127.0.0.2:7001")

    def look_up(address: str) -> None:
        raise socket.gaierror

    monkeypatch.setattr("grapevine.launch.addresses._look_up", look_up)
    assert unlisted_address(["absent:7000"], None) == (f"{socket.gethostname()}:0", "0.0.0.0:0")
