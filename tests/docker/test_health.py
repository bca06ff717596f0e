"""Tests docker/health.py, with which Docker checks whether the peer in a container works."""

import asyncio
import socket
import subprocess
import sys
from pathlib import Path

import pytest

from docker.health import check
from grapevine.members.records import State
from tests.monitoring.web.rig import make_monitor, running_server

SCRIPT = Path(__file__).parents[2] / "docker" / "health.py"


def run(port: int, *path: str) -> subprocess.CompletedProcess[str]:
    command = [sys.executable, "-I", "-S", str(SCRIPT), f"127.0.0.1:{port}", *path]
    return subprocess.run(command, capture_output=True, text=True, timeout=20, check=False)


@pytest.mark.parametrize("state", State)
async def test_a_peer_is_ready_only_while_it_trains(state: State) -> None:
    monitor = make_monitor()
    assert monitor._coordination is not None
    monitor._coordination.announce(state, monitor.now())
    async with running_server(monitor, host="0.0.0.0", tokens=("secret",)) as server:
        assert (await asyncio.to_thread(run, server.port)).returncode == 0
        ready = await asyncio.to_thread(run, server.port, "/readyz")
    expected = (0, "") if state is State.TRAINING else (1, f"127.0.0.1:{server.port} is not ready\n")
    assert (ready.returncode, ready.stderr) == expected


async def test_an_unhealthy_peer_is_alive_but_not_ready() -> None:
    monitor = make_monitor()
    assert monitor._coordination is not None
    monitor._coordination.announce(State.TRAINING, monitor.now())
    monitor.problems = lambda: {"checkpoint_failed": "a private path"}
    async with running_server(monitor) as server:
        assert (await server.get("/healthz"))[0] == 200
        status, _, body = await server.get("/readyz")
        assert (await asyncio.to_thread(run, server.port, "/readyz")).returncode == 3
    assert status == 503
    assert "checkpoint_failed" in str(body)
    assert "private" not in str(body)


async def test_the_script_reports_whether_a_peer_runs() -> None:
    """The script must work as in the image, where it runs often and must start fast: without installed packages and environment variables.
    It also has no token for the web page."""

    async with running_server(host="0.0.0.0", tokens=("secret",)) as server:
        healthy = await asyncio.to_thread(run, server.port)
    stopped = await asyncio.to_thread(run, server.port)
    assert (healthy.returncode, healthy.stderr) == (0, "")
    assert (stopped.returncode, stopped.stderr) == (
        1,
        f"127.0.0.1:{server.port} can't be reached: Connection refused\n",
    )


async def test_another_server_and_a_silent_server_are_not_healthy() -> None:
    async def answer(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        writer.write(b"SSH-2.0-OpenSSH_9.2\r\n")
        writer.close()

    async with await asyncio.start_server(answer, "127.0.0.1", 0) as server:
        port = server.sockets[0].getsockname()[1]
        assert await asyncio.to_thread(check, "127.0.0.1", port) == "is not the metrics port of a peer"
    with socket.create_server(("127.0.0.1", 0)) as silent:
        assert check("127.0.0.1", silent.getsockname()[1], 0.1) == "did not answer within 0.1 s"
