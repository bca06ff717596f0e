"""Tests that the launcher of `--hosts` acts on events, and not on the wording of messages."""

import asyncio
from contextlib import closing
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from grapevine.channel import events
from grapevine.channel.events import decode_events, emit, read_lines, record_error
from grapevine.channel.variables import EVENTS
from grapevine.scripts.launch.ssh.attempt import Attempt
from grapevine.scripts.launch.ssh.messages import Ready
from grapevine.scripts.launch.ssh.terminal import Terminal
from grapevine.system.exit_codes import ConfigError


@pytest.fixture
def path(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    monkeypatch.setenv(EVENTS, str(tmp_path / "events"))
    return tmp_path / "events"


def ended_attempt(path: Path, name: str = "alice") -> Attempt:
    """Return an attempt that has succeeded, after the events of a file."""
    connection: Any = SimpleNamespace(closed=asyncio.Future())
    attempt = Attempt(name, connection, Ready("", False, False, 0, [], ""), begins=True, is_late=False)
    for event in decode_events(read_lines(path)):
        attempt.see_event(event)
    attempt.ended.set_result(0)
    return attempt


async def test_all_unsaved_files_arrive_although_the_message_names_only_some(path: Path) -> None:
    complete, names = ended_attempt(path), [f"a, b; \n\u00e4{number}.pt" for number in range(20)]
    emit(event := events.FilesNotWritten(names, are_outdated=False))
    attempt = ended_attempt(path)
    assert "and 15 more" in str(event)
    assert attempt.unsaved == set(names)
    assert (complete.is_complete, attempt.is_complete) == (True, False)
    assert complete.rank < attempt.rank


async def test_a_script_that_prints_the_words_of_an_event_changes_nothing(path: Path) -> None:
    attempt = ended_attempt(path)
    with closing(Terminal([], None)) as terminal:
        terminal.add(attempt, 2, f"grapevine: {events.EndedWithoutStep('prepare.py')}\n".encode())
    assert attempt.is_complete


async def test_an_error_counts_only_if_it_ends_the_process(path: Path) -> None:
    error = events.DifferentRun("has a different model").as_error(ConfigError)
    record_error(ConfigError(str(error)))
    assert not ended_attempt(path).refuses_checkpoint
    record_error(error)
    assert ended_attempt(path).refuses_checkpoint


def test_damaged_lines_are_skipped_and_an_unfinished_one_is_read_later(path: Path) -> None:
    emit(events.TooLateToJoin())
    line, damaged = path.read_bytes(), b'["TooLa\n["Unknown", {}]\n3\n'
    path.write_bytes(damaged + line[:-1])
    assert read_lines(path) == damaged
    assert not decode_events(damaged)
    path.write_bytes(damaged + line)
    assert decode_events(read_lines(path, len(damaged))) == [events.TooLateToJoin()]


async def test_the_terminal_names_hosts_and_ssh(path: Path, capfd: pytest.CaptureFixture[str]) -> None:
    alice, bob = ended_attempt(path), ended_attempt(path, "bob")
    emit(events.ClusterStarted(0, "127.0.0.1:7000", is_loopback=True))
    emit(events.LinksChanged("forwarded", [(0, 1, "127.0.0.1:4604", 0.011), (0, 2, "peer 1", float("nan"))]))
    emit(events.LinksChanged("missing", [(1, 2, "", float("nan"))], "Open a port"))
    output = capfd.readouterr().err
    with closing(Terminal([], None)) as terminal:
        terminal.follow(alice)
        terminal.see_event(bob, events.ClusterJoined(1, 1))
        for event in decode_events(read_lines(path)):
            terminal.see_event(alice, event)
        terminal.add(alice, 2, output.encode())
    assert capfd.readouterr().err.replace("grapevine: alice: ", "").splitlines() == [
        "started a cluster as peer 0",
        "forwarded links between peers alice and bob (through ssh, round trip 11 ms), alice and 2 (through peer 1)",
        "warning: missing link between peers bob and 2. Open a port",
    ]
