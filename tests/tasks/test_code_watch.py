"""Tests that peers notice different source files of a task."""

from __future__ import annotations

import importlib
import signal
import sys
from collections.abc import Callable
from pathlib import Path

import pytest

from grapevine.members.records import MAX_SOURCES, Member, Members
from grapevine.tasks.code_watch import MAX_VERSIONS, CodeWatch
from grapevine.training.source_hashes import source_hashes
from tests.launch.forked_command import ForkedCommand
from tests.tasks.launch.test_up import DONE_WITHIN, wait_for

JOB = "import hashed_0\n\nclass Job:\n    scale = 255\n    path = '/data'\n"
TASK = """
import torch
from grapevine import Task

class Job(Task):
    def model(self):
        return torch.nn.Linear(1, 1)

    def train_data(self):
        return torch.utils.data.TensorDataset(*torch.linspace(0, 1, 512).view(2, 256, 1))

    test_data = train_data

    def loss(self, outputs, targets):
        return torch.nn.functional.mse_loss(outputs, targets)
"""
Hashes = Callable[..., dict[int, str]]


@pytest.fixture
def hashes(tmp_path_factory: pytest.TempPathFactory, monkeypatch: pytest.MonkeyPatch) -> Hashes:
    def of_host(job: str = JOB, *helpers: str, is_private: bool = False) -> dict[int, str]:
        monkeypatch.chdir(folder := tmp_path_factory.mktemp("host"))
        monkeypatch.syspath_prepend(folder)
        files = {"hashed_job": job} | {f"hashed_{i}": text for i, text in enumerate(helpers or ["x = 1"])}
        for name, text in files.items():
            Path(f"{name}.py").write_bytes(text.encode())
        try:
            modules = [*map(importlib.import_module, files)]
            return source_hashes(modules[0].Job, is_private=is_private)
        finally:
            for name in files:
                sys.modules.pop(name, None)

    return of_host


def summary(own: dict[int, str], *others: dict[int, str]) -> list[str]:
    watch = CodeWatch(members := Members(0, 1), own)
    members.merge(1, [Member(1 + i, version=1, sources=tuple(each)) for i, each in enumerate(others)], 0.0)
    watch.check()
    watch.check()
    return watch.summary()


def test_comments_docstrings_and_line_ends_do_not_count(hashes: Hashes) -> None:
    saved = '\ufeff"""Mine."""\n' + JOB.replace("255", "(255)  # bytes").replace("'", '"').replace("    ", "\t")
    assert hashes(saved.replace("\n", "\r\n")) == hashes()
    assert [*hashes().values()] == ["hashed_job.py", "hashed_0.py"]


def test_each_version_is_logged_once_with_its_file(hashes: Hashes, caplog: pytest.LogCaptureFixture) -> None:
    older, other_helper = hashes(JOB.replace("255", "128")), hashes(JOB, "x = 2")
    expected = ["peers 1, 3 had different code in hashed_job.py", "peer 4 had different code in hashed_0.py"]
    assert summary(hashes(), older, hashes(), older, other_helper) == expected
    assert len(caplog.messages) == 2


def test_the_place_of_an_operand_counts(hashes: Hashes) -> None:
    assert hashes(JOB, "x = [1, 2][1:]") != hashes(JOB, "x = [1, 2][:1]")


def test_a_private_site_hashes_no_values(hashes: Hashes) -> None:
    own = hashes(is_private=True)
    assert hashes(JOB.replace("255", "1").replace("/data", "/ward-7"), is_private=True) == own
    assert summary(own, hashes(JOB.replace("255", "255 / 2"), is_private=True))


def test_many_files_share_the_last_hash(hashes: Hashes) -> None:
    own, other = (hashes(JOB, *["x = 1"] * 9, last, *["x = 1"] * 20) for last in ("x = 1", "x = 2"))
    assert len(own) == MAX_SOURCES
    assert "or one of 15 more files" in summary(own, other)[0]


def test_only_so_many_versions_are_remembered(caplog: pytest.LogCaptureFixture) -> None:
    (message,) = summary({0: "job.py"}, *({1 + i: "job.py"} for i in range(MAX_VERSIONS + 10)))
    assert (len(caplog.messages), message.endswith("job.py")) == (MAX_VERSIONS, True)


@pytest.mark.slow
@pytest.mark.processes
def test_up_and_a_peer_that_joins_it_name_the_file_at_their_end(tmp_path: Path) -> None:
    (job := tmp_path / "job.py").write_text(TASK)
    words = "--task", str(job), "--save", "none"
    with ForkedCommand(["up", "--peers", "2", "--algorithm", "dpsgd", "--max-seconds", "300", *words]) as up:
        address = wait_for(up, "grapevine top").split()[-1]
        job.write_text(TASK.replace("mse_loss", "smooth_l1_loss"))
        with ForkedCommand(["join", address, *words]) as friend:
            wait_for(friend, "training")
            ends = []
            for each in friend, up:
                each.send_signal(signal.SIGTERM)
                ends.append(each.communicate(DONE_WITHIN)[0])
    assert f"peers 0, 1 had different code in {job}" in ends[0]
    assert ends[1].count(f"peer 2 had different code in {job}") == 1
