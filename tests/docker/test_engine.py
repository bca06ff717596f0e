"""Tests the messages of engine.py, without a Docker engine."""

import subprocess

import pytest

from tests.docker.engine import docker


def test_a_failed_command_shows_both_of_its_outputs(monkeypatch: pytest.MonkeyPatch) -> None:
    failed = subprocess.CompletedProcess(["docker"], 3, "the reason", "a warning")
    monkeypatch.setattr(subprocess, "run", lambda *_, **__: failed)
    with pytest.raises(AssertionError, match=r"docker ps: exit code 3\s+stdout: the reason\s+stderr: a warning"):
        docker("ps")
