"""Tests that the process of a peer raises its limit for open files."""

import resource

import pytest

from grapevine.launch.slots.process import OPEN_FILES, raise_file_limit


def raised_limit() -> int:
    raise_file_limit()
    return resource.getrlimit(resource.RLIMIT_NOFILE)[0]


def test_a_process_raises_its_limit_of_open_files() -> None:
    before, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (128, hard))
    try:
        assert raised_limit() == (OPEN_FILES if hard == resource.RLIM_INFINITY else min(hard, OPEN_FILES))
    finally:
        resource.setrlimit(resource.RLIMIT_NOFILE, (before, hard))


def test_a_process_runs_where_its_limit_of_open_files_cannot_be_raised(monkeypatch: pytest.MonkeyPatch) -> None:
    def setrlimit(which: int, limits: tuple[int, int]) -> None:
        raise ValueError("not allowed to raise maximum limit")

    monkeypatch.setattr(resource, "getrlimit", lambda which: (128, 1000))
    monkeypatch.setattr(resource, "setrlimit", setrlimit)
    assert raised_limit() == 128
