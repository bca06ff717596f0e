"""Tests that the survey, the ports and the tunnels of `--hosts` survive faults. They run without ssh."""

import asyncio
import errno
import socket
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, closing
from types import SimpleNamespace
from typing import Any
from unittest.mock import AsyncMock, Mock

import pytest

from grapevine.scripts.launch.ssh.connection import Lost
from grapevine.scripts.launch.ssh.messages import Ready
from grapevine.scripts.launch.ssh.network import ports, tunnels
from grapevine.scripts.launch.ssh.network.survey import Network
from tests.ports import free_address


async def test_a_host_that_is_lost_during_the_survey_excludes_no_other(monkeypatch: pytest.MonkeyPatch) -> None:
    """Only the lost host c reaches a. So a is no hub, and b needs its tunnel."""

    async def open_tunnel(_: object, name: str, agent: Any) -> str:
        if name != "c":
            return ""
        agent.closed.set_result(Lost("lost"))
        return "lost"

    monkeypatch.setattr(tunnels.Tunnels, "open", open_tunnel)
    monkeypatch.setattr(Network, "_probe", AsyncMock(return_value={"c": {"a:1": "a a:1"}}))
    found: Any = {
        name: (SimpleNamespace(closed=asyncio.Future()), Ready("", True, True, 0, [f"{name}:1"], "", token=name))
        for name in "abc"
    }
    network = Network(Mock(), Mock())
    assert await network.survey(found, expects_more=False) == {}
    assert network.hub is None


def test_a_port_accepts_again_after_it_ran_out_of_files(monkeypatch: pytest.MonkeyPatch) -> None:
    errors, accept = [OSError(errno.EMFILE, "Too many open files")], socket.socket.accept

    def fail_once(listener: socket.socket) -> Any:
        if errors:
            raise errors.pop()
        return accept(listener)

    monkeypatch.setattr(socket.socket, "accept", fail_once)
    monkeypatch.setattr(ports, "own_addresses", lambda: ["127.0.0.1"])
    with closing(ports.ProbedPorts()) as probed:
        (address,) = probed.listen(int(free_address().rpartition(":")[2]))
        assert ports.probe([address]) == [f"{probed.token} {address}"]


async def test_a_tunnel_is_reopened_after_ssh_could_not_start(monkeypatch: pytest.MonkeyPatch) -> None:
    errors, notices = [None, OSError(errno.EAGAIN, "no more processes")], asyncio.Queue[str]()

    @asynccontextmanager
    async def drop_at_once(*_: object) -> AsyncIterator[asyncio.StreamReader]:
        if errors and (error := errors.pop(0)):
            raise error
        (output := asyncio.StreamReader()).feed_eof()
        yield output

    monkeypatch.setattr(tunnels, "_tunnel", drop_at_once)
    monkeypatch.setattr(tunnels, "FIRST_PAUSE", 0.01)
    monkeypatch.setattr(tunnels.Tunnels, "_start_forwarder", AsyncMock())
    keeper, agent = tunnels.Tunnels(Mock(), notices.put_nowait), Mock(closed=asyncio.Future())
    assert not await keeper.open("a", agent)
    async with asyncio.timeout(30):
        assert "no more processes; trying again" in await notices.get()
        assert await notices.get() == "the ssh tunnel of a is open again"
    agent.closed.set_result(Lost())
    await keeper.close()
