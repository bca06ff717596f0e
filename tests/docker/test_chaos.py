"""Tests how docker/chaos.py reads its scripts, which say when to kill, pause or disconnect peers. test_cluster.py tests these faults with
real containers."""

from pathlib import Path

import pytest

from docker import chaos
from docker.chaos import Action, ChaosError, parse, socket_path


def test_the_default_script_uses_all_actions() -> None:
    actions = parse(chaos.SCRIPT.read_text())
    assert {action.name for action in actions} == {"kill", "pause", "cut", "repeat"}
    assert all(action.peer < 4 for action in actions), "docker compose up starts four peers"
    assert all(action.at + action.seconds < actions[-1].at for action in actions[:-1]), (
        "every fault ends before the script repeats"
    )


def test_parse_returns_the_actions() -> None:
    text = "\n# comment\n 1.5 kill 0\n2 pause 3 for 0.5  # short\n2 cut 1 for 10\n"
    assert parse(text) == [Action(1.5, "kill", 0), Action(2, "pause", 3, 0.5), Action(2, "cut", 1, 10)]


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("", "the script has no actions"),
        ("1 kill", "line 1: '1 kill' is not valid"),
        ("1 kill 2 for 3", "line 1"),
        ("soon kill 2", "line 1"),
        ("1 pause 2", "line 1"),
        ("1 pause 2 for", "line 1"),
        ("1 pause 2 until 3", "line 1"),
        ("1 cut 2 for -1", "line 1"),
        ("1 cut 2 for nan", "line 1"),
        ("nan kill 2", "line 1"),
        ("1 kill -2", "line 1"),
        ("1 burn 2", "line 1"),
        ("0 repeat", "line 1"),
        ("2 kill 1\n1 kill 2", "line 2: sort the actions"),
        ("2 repeat\n3 kill 1", "line 2: sort the actions"),
    ],
)
def test_parse_refuses_an_invalid_script(text: str, message: str) -> None:
    with pytest.raises(ChaosError, match=message):
        parse(text)


def test_socket_path_supports_unix_sockets_only() -> None:
    assert socket_path("") == "/var/run/docker.sock"
    assert socket_path("unix:///run/user/1000/docker.sock") == "/run/user/1000/docker.sock"
    with pytest.raises(ChaosError, match="supports only unix://"):
        socket_path("tcp://10.0.0.1:2376")


def test_a_missing_engine_raises_an_error_with_the_reason(tmp_path: Path) -> None:
    with pytest.raises(ChaosError, match=r"can't connect to the Docker engine at .*: No such file or directory"):
        chaos.Engine(str(tmp_path / "none.sock")).peers("grapevine")
