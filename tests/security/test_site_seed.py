"""Tests the seed of a site that is started over ssh."""

from pathlib import Path

import pytest

from grapevine.scripts.checkpoints.site_seed import NONCE, seed_file


def test_each_attempt_of_a_host_derives_the_same_seed(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    seeds = []
    for attempt, nonce in enumerate(("alice", "alice", "bob")):
        monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / str(attempt)))
        monkeypatch.setenv(NONCE, nonce)
        path = seed_file(None, ["train.py"], "cluster")
        assert path.is_relative_to(tmp_path / str(attempt))
        seeds.append(path.read_text())
    assert seeds[0] == seeds[1] != seeds[2]
