"""Tests which differences of a task make peers refuse each other, and a peer its checkpoint."""

import math
import os
import signal
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
import torch

from grapevine.options.config import validated
from grapevine.options.problem import Problem, difference
from grapevine.tasks.parts import TaskParts, assemble
from grapevine.training import problem
from tests.launch.forked_command import ForkedCommand
from tests.tasks.launch.test_up import DONE_WITHIN, wait_for
from tests.training.test_problem import refusals

pytestmark = pytest.mark.slow

JOB = """
import os
import torch
from torch import nn
from grapevine import Task

def number(name, default):
    return float(os.environ.get(name, default))

class Rows(torch.utils.data.Dataset):
    def __init__(self, x, y):
        self.x, self.y = x, y

    def __len__(self):
        return len(self.x)

    def __getitem__(self, i):
        return self.x[i] + NOISE * torch.randn(16), self.y[i]

NOISE = 0.0

class Job(Task):
    def model(self):
        net = nn.Sequential(nn.Linear(16, 32), nn.Dropout(), nn.ReLU(), nn.Linear(32, 12))
        net[0].weight.data.add_(number("REVISION", 0))
        net[0].requires_grad_(False)
        return net

    def train_data(self):
        x = torch.randn(256, 16, generator=torch.Generator().manual_seed(int(number("ROWS", 0))))
        return Rows(x, torch.arange(256) % 12)

    def test_data(self):
        return Rows(torch.eye(16), torch.arange(16) % 12)

    def loss_and_outputs(self, model, batch):
        with torch.autocast("cpu", enabled=bool(number("BF16", 0))):
            outputs = batch.outputs(model)
        targets = (batch.targets + int(number("SHIFT", 0))) % 12
        return self.loss(outputs.float(), targets), outputs

    def loss(self, outputs, targets):
        return number("FACTOR", 1) * nn.functional.cross_entropy(outputs, targets)
"""
NOISY = JOB.replace("NOISE = 0.0", "NOISE = 0.1")
Host = Callable[..., TaskParts]


@pytest.fixture
def host(tmp_path_factory: pytest.TempPathFactory, monkeypatch: pytest.MonkeyPatch) -> Host:
    monkeypatch.setattr(problem, "READ_SECONDS", math.inf)

    def parts(job: str = JOB, variable: str = "", **options: Any) -> TaskParts:
        with monkeypatch.context() as patch:
            patch.chdir(tmp_path_factory.mktemp("host"))
            patch.setattr(sys, "path", [*sys.path])
            Path("same_job.py").write_text(job)
            if variable:
                patch.setenv(*variable.split("="))
            try:
                config = validated({"task": "same_job.py:Job", "trainer": "thread", **options})
                return assemble(config, 0, lambda event: None)
            finally:
                sys.modules.pop("same_job", None)

    return parts


def messages(first: TaskParts, second: TaskParts) -> list[str]:
    return refusals(first.identity.problem, second.identity.problem)


@pytest.mark.parametrize(
    ("job", "variable", "expected"),
    [
        (JOB.replace("batch.targets +", "batch.targets - 1 +"), "", "code: loss_and_outputs() in same_job.py; copy"),
        (JOB, "SHIFT=1", "computes a different gradient"),
        (JOB, "FACTOR=1.1", "computes a different loss"),
        (JOB, "ROWS=1", "different inputs: sample[0]"),
        (JOB, "REVISION=0.01", "frozen weights: '0.weight'"),
        (JOB.replace("Rows(x,", "Rows(x / 2,"), "", "samples, and different code in train_data() in same_job.py"),
        (JOB.replace("Rows(x,", "Rows(x * 1.02,"), "", "may not load the same samples: train_data()"),
        (JOB.replace("eye(16)", "eye(16) * 2"), "", "may not load the same samples: test_data()"),
    ],
    ids=range(8),
)
def test_both_peers_name_the_difference(host: Host, job: str, variable: str, expected: str) -> None:
    found = messages(host(), host(job, variable))
    assert [expected in each for each in found] == [True, True], found


def test_another_strength_of_an_augmentation_is_refused(host: Host) -> None:
    found = messages(host(NOISY), host(NOISY.replace("0.1", "0.12")))
    assert ["NOISE in same_job.py" in each for each in found] == [True, True]


@pytest.mark.parametrize(
    ("first", "second"),
    [
        (JOB, JOB.replace("return Rows(", "return torch.utils.data.TensorDataset(")),
        (NOISY, NOISY.replace("self.x, self.y = x, y", "self.x, self.y = [*x], y.tolist()")),
    ],
    ids=["tensors", "augmented"],
)
def test_data_may_be_loaded_in_another_way(host: Host, first: str, second: str) -> None:
    assert not messages(host(first), host(second))


def test_bfloat16_passes(host: Host) -> None:
    exact, rounded = host().identity.problem, host(JOB, "BF16=1").identity.problem
    assert len(exact.behaviour) == 2
    assert exact.start == rounded.start
    assert exact.behaviour != rounded.behaviour
    assert not refusals(exact, rounded)


def test_the_behaviour_is_not_compared_for_other_weights_or_a_random_loss(host: Host) -> None:
    trainable = JOB.replace("net[0].requires_grad_(False)", "")
    assert not messages(host(trainable), host(trainable, seed=7))
    assert not host(JOB.replace("outputs.float()", "outputs + torch.randn(12)")).identity.problem.behaviour


def test_the_probe_leaves_no_trace(host: Host) -> None:
    job = JOB.replace("        targets = ", "        self.calls = getattr(self, 'calls', 0) + 1\n        targets = ")
    before = torch.get_rng_state()
    parts = host(job)
    assert parts.identity.problem.behaviour
    assert torch.equal(before, torch.get_rng_state())
    assert not hasattr(parts.replica.task, "calls")
    assert all(each.training for each in parts.replica.module.modules())


def test_private_sites_compare_code_and_frozen_weights_but_send_nothing_of_their_data(
    host: Host, tmp_path: Path
) -> None:
    options = {"partition": "own", "checkpoint": tmp_path}
    site, other = host(**options), host(JOB.replace("Rows(x,", "Rows(x / 2,"), "ROWS=1", **options)
    assert site.identity.problem == other.identity.problem
    assert site.identity.problem._replace(code=(), frozen=()) == Problem()
    assert len(messages(site, host(JOB, "REVISION=0.01", **options))) == 2
    assert len(messages(site, host(JOB.replace("batch.targets +", "batch.targets - 1 +"), **options))) == 2
    assert site.problem is not None
    assert other.problem is not None
    assert difference(site.problem, Problem.from_json(site.problem.to_json())) is None
    assert difference(site.problem, Problem.from_json(other.problem.to_json())) is not None


def test_the_checkpoint_of_a_site_shows_no_label(host: Host, tmp_path: Path) -> None:
    first, again, other = (host(partition="own", checkpoint=tmp_path / name).problem for name in "aab")
    assert first is not None
    assert other is not None
    assert first == again
    assert min(first.labels[0].values) > 12
    assert {*first.labels[0].values}.isdisjoint(other.labels[0].values)
    assert difference(first, Problem.from_json(other.to_json())) is None  # a site that has lost its seed resumes


@pytest.mark.processes
def test_a_friend_with_other_code_is_refused(tmp_path: Path) -> None:
    (job := tmp_path / "job.py").write_text(JOB)
    words = "--task", str(job), "--save", "none"
    with ForkedCommand(["up", "--peers", "2", "--algorithm", "dpsgd", "--max-seconds", "300", *words]) as up:
        address = wait_for(up, "grapevine top").split()[-1]
        job.write_text(JOB.replace("nn.Dropout()", "nn.Dropout(0.1)"))
        with ForkedCommand(["join", address, *words]) as friend:
            assert "has different code: model() in job.py" in "".join(friend.communicate(DONE_WITHIN))
            assert friend.returncode
        up.send_signal(signal.SIGTERM)
        assert "peer 2 has different code: model() in job.py" in "".join(up.communicate(DONE_WITHIN))


@pytest.mark.processes
@pytest.mark.parametrize("command", ["up --peers 2 --partition own", "peer --peers 1"])
def test_a_changed_resume_is_refused_and_changes_no_file(tmp_path: Path, command: str) -> None:
    def run(rounds: int, *more: str) -> tuple[int | None, str]:
        files = {"--task": "job.py", "--checkpoint": "saved", "--save": "model.safetensors", "--report": "report.json"}
        words = [word for flag, name in files.items() for word in (flag, os.fspath(tmp_path / name))]
        with ForkedCommand([*command.split(), *words, "--max-rounds", str(rounds), *more]) as process:
            output = "".join(process.communicate(DONE_WITHIN))
            return process.returncode, " ".join(output.split())

    def contents() -> dict[Path, bytes]:
        return {each: each.read_bytes() for each in tmp_path.rglob("*") if each.is_file() and each.suffix != ".pyc"}

    (job := tmp_path / "job.py").write_text(JOB)
    assert run(4)[0] == 0
    job.write_text(JOB.replace("Rows(x,", "Rows(x.flip(0),"))
    before, (code, output) = contents(), run(8)
    assert (code, contents()) == (2, before), output
    assert "has different inputs" in output
    assert "--resume-changed" in output
    assert run(8, "--resume-changed")[0] == 0
    assert run(12)[0] == 0  # the older checkpoints still have the former data
