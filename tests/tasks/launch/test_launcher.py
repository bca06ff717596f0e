"""Tests the launcher, which starts, watches and stops the processes of the peers. In most tests, simple processes take the place of peers
(child_processes.py)."""

import asyncio
import os
import signal
import socket
from collections.abc import Callable
from unittest.mock import Mock, patch

import pytest
import uvloop

from grapevine.daemon.peer import GOODBYE_SECONDS, TRAINER_SECONDS
from grapevine.launch.forking.forkserver import context
from grapevine.launch.slots.start import Slot
from grapevine.options.config import validated
from grapevine.security.keyring import new_keyring
from grapevine.system.exit_codes import ExitCode, Fatal
from grapevine.tasks.launch.channel import Channel
from grapevine.tasks.launch.child import child_main
from grapevine.tasks.launch.launcher import STOP_SECONDS, Child, Launcher
from grapevine.transport.base import READ_SECONDS
from tests.tasks.launch.child_processes import (
    cannot_solve_matcha,
    closes_channel_and_runs_on,
    ignores_stop,
    sends_summary_in_parts,
)


def start(target: Callable[..., None], *more: socket.socket) -> Child:
    ours, theirs = socket.socketpair()
    # A daemon process is ended together with this process, even if the test fails.
    process = context().Process(target=target, args=(theirs, *more), daemon=True)
    process.start()
    for end in (theirs, *more):
        end.close()
    return Child(0, process, ours)


async def wait_until(launcher: Launcher, condition: Callable[[], bool]) -> None:
    """Wait until the condition is true. Check it whenever a child process has sent a message or ended."""
    async with asyncio.timeout(30):
        while not condition():
            launcher.changed.clear()
            await launcher.changed.wait()


@pytest.mark.slow
@pytest.mark.processes
async def test_a_child_that_does_not_end_is_killed_and_released() -> None:
    launcher = Launcher(validated({}))
    child = start(ignores_stop)
    launcher.add(child)
    await wait_until(launcher, lambda: child.ready_at is not None)
    end, sentinel = child.end.fileno(), child.process.sentinel
    await launcher.stop("enough", seconds=0.1)
    assert (child.ended, child.died, child.process.exitcode) == (True, True, -signal.SIGKILL)
    assert launcher.lost() == {0: "did not stop in time, and was killed"}
    assert_released(child, end, sentinel)
    await launcher.stop("enough, again")


@pytest.mark.processes
async def test_a_child_that_survives_is_released_too(monkeypatch: pytest.MonkeyPatch) -> None:
    """If a process does not end even after SIGKILL, the launcher gives up and closes its connection to the process. After that, the event
    loop must not watch the file descriptor any more, because the system may use its number for another file."""
    launcher = Launcher(validated({}))
    child = start(ignores_stop)
    launcher.add(child)
    await wait_until(launcher, lambda: child.ready_at is not None)
    end, sentinel = child.end.fileno(), child.process.sentinel
    with monkeypatch.context() as patched:
        patched.setattr(Launcher, "kill", lambda *_: None)
        patched.setattr("grapevine.tasks.launch.launcher.KILL_SECONDS", 0.1)
        await launcher.stop("enough", seconds=0.1)
    assert not child.ended
    assert_released(child, end, sentinel)
    launcher.kill()
    await asyncio.to_thread(child.process.join, 10)
    assert child.process.exitcode == -signal.SIGKILL


def assert_released(child: Child, end: int, sentinel: int) -> None:
    """Check that the launcher has closed its connection to a child process, and that the event loop does not watch it any more. end,
    sentinel: the file descriptors of the connection and of the process."""
    assert child.end.fileno() < 0
    loop = asyncio.get_running_loop()
    assert not loop.remove_reader(end), "the event loop still reads the file descriptor of a closed socket"
    assert not loop.remove_reader(sentinel)


@pytest.mark.processes
async def test_waiting_for_the_end_of_a_child_does_not_block_the_event_loop(caplog: pytest.LogCaptureFixture) -> None:
    """A child process closes its connection to the launcher, but continues to run. The launcher must wait for its end, but meanwhile other
    work must go on."""
    launcher = Launcher(validated({}))
    closed, theirs = socket.socketpair()
    child = start(closes_channel_and_runs_on, theirs)
    launcher.add(child)
    await asyncio.to_thread(closed.recv, 6)
    is_alive, is_polled = child.process.is_alive, asyncio.Event()

    def poll() -> bool:
        is_polled.set()
        return is_alive()

    with patch.object(child.process, "is_alive", poll), patch.object(child.process, "join") as join:
        await is_polled.wait()
    join.assert_not_called()
    assert not child.ended
    assert child.process.pid is not None
    os.kill(child.process.pid, signal.SIGKILL)
    await wait_until(launcher, lambda: child.ended)
    assert "peer 0 died (killed by signal 9)" in caplog.text
    await launcher.stop("enough")
    closed.close()


@pytest.mark.processes
def test_a_long_summary_is_received_completely_with_uvloop() -> None:
    """A peer sends a message in several parts. With uvloop, the socket does not wait for the next part. The launcher must not mistake this
    for a closed connection."""

    async def receive() -> Child:
        launcher = Launcher(validated({}))
        child = start(sends_summary_in_parts)
        launcher.add(child)
        await wait_until(launcher, lambda: child.ended)
        await launcher.stop("enough")
        return child

    child = uvloop.run(receive())
    assert not child.died
    assert child.summary == {"rounds": "x" * 300_000}


@pytest.mark.processes
async def test_peers_use_the_schedule_that_the_launcher_has_computed(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("grapevine.tasks.launch.launcher.child_main", cannot_solve_matcha)
    launcher = Launcher(validated({"peers": 3, "algorithm": "matcha", "metrics_port": -1, "chunk_seconds": 0.01}))
    for child in launcher.spawn():
        launcher.add(child)
    try:
        await launcher.send_addresses()
        await launcher.wait_until_ready()
    finally:
        await launcher.stop("enough")
    assert [child.summary is not None for child in launcher.children] == [True] * 3


async def test_a_death_in_the_training_is_not_fatal_if_another_peer_reports_its_start_later() -> None:
    launcher = Launcher(validated({"peers": 3}))
    launcher.children += [Child(peer, Mock(exitcode=-9), Mock()) for peer in range(3)]
    early, late, dead = launcher.children
    dead.ended = True
    with pytest.raises(Fatal, match=r"peer 2 died \(killed by signal 9\)"):
        await launcher.wait_until_ready()
    early.ready_at = dead.ready_at = 1.0
    waiting = asyncio.create_task(launcher.wait_until_ready())
    await asyncio.sleep(0)
    late.ready_at = 2.0
    launcher.changed.set()
    assert await waiting == 2.0


async def test_a_channel_transfers_complete_messages_until_it_is_closed() -> None:
    one, other = [await Channel.open(end) for end in socket.socketpair()]
    one.send("stop", "enough")
    one.send("addresses", ["a\nb"])
    one._writer.write(b'{"kind": "summary"')
    await one.close()
    assert [message async for message in other.messages()] == [("stop", "enough"), ("addresses", ["a\nb"])]
    await other.close()
    other.send("stop", "too late")


def test_the_launcher_waits_longer_than_a_peer_needs_to_stop() -> None:
    assert STOP_SECONDS >= TRAINER_SECONDS + GOODBYE_SECONDS + READ_SECONDS + 10


def test_a_child_with_an_unexpected_error_exits_with_the_code_for_bugs(monkeypatch: pytest.MonkeyPatch) -> None:
    ours, theirs = socket.socketpair()
    codes: list[int] = []
    monkeypatch.setattr(signal, "signal", lambda *_: None)
    monkeypatch.setattr(os, "_exit", codes.append)
    monkeypatch.setattr("grapevine.tasks.launch.child.reuse_solutions", lambda solved: 1 / 0)
    child_main(Slot(0, validated({}), new_keyring(), {}), theirs, {})
    assert codes == [ExitCode.BUG]
    assert theirs.fileno() < 0
    ours.close()
