"""Tests the options of a task, tasks that are given as files, and the positions in their error messages."""

import json
import re
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
import torch
from safetensors.torch import load_file

from grapevine.assembly.parts import make_schedule
from grapevine.cli.options import allowed_task
from grapevine.daemon.parts import identity
from grapevine.options.config import validated
from grapevine.options.task_names import is_same_task
from grapevine.system.exit_codes import ConfigError
from grapevine.transport.handshake import check_hello
from tests.conftest import Grapevine
from tests.ports import free_address

JOB = """
import torch
from torch import nn
from grapevine import Task, option
from job_data import Points

open("imported", "w").close()


class Job(Task):
    hidden: int = option(4, "width of the layer", ge=1)
    bias: bool = option(True)
    alpha: float = option(0.5)
    fails: str = option("")
    workers: int = option(0)

    def __init__(self):
        self.width, self.calls = self.hidden, [0]
        self.loader = {"num_workers": self.workers, "multiprocessing_context": "forkserver"} if self.workers else {}

    def check(self, place):
        return {}[place] if place == self.fails else None  # fault

    def model(self):
        self.check("model")
        return nn.Sequential(nn.Linear(2, self.width, bias=self.bias), nn.Linear(self.width, 2))

    def train_data(self):
        self.check("train_data")
        return Points(self)

    def test_data(self):
        return Points(self)

    def loss(self, outputs, targets):
        self.check("loss")
        return nn.functional.cross_entropy(outputs, targets)

    def before_optimizer_step(self, params):
        self.check("step")

    def learning_rate_factor(self, samples, planned=None):
        self.check("schedule" if samples else "start")
        return 1.0

    def evaluate(self, model):
        self.check("evaluate")
        return {}

    def saved_state(self, model):
        self.check("saved_state")
        return model.state_dict()
"""
DATA = """
import torch


class Points(torch.utils.data.Dataset):
    def __init__(self, task):
        self.task = task

    def __len__(self):
        return 64

    def __getitem__(self, i):
        self.task.check("worker" if torch.utils.data.get_worker_info() else "sample" if i == 40 else "other")
        return torch.tensor([i % 2, 1.0]), i % 2
"""
FAULT = rf"KeyError: '\w+' \(\S+/lab/job\.py, line {JOB[: JOB.index('# fault')].count(chr(10)) + 1}\)"
SHORT = ("--task", "lab/job.py", "--peers", "2", "--max-rounds", "8")


@pytest.fixture(autouse=True)
def job(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Path]:
    (tmp_path / "lab").mkdir()
    (tmp_path / "lab/job_data.py").write_text(DATA)
    (tmp_path / "lab/job.py").write_text(JOB)
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(sys, "path", [*sys.path])
    yield tmp_path / "lab/job.py"
    for name in ("job", "job_data", "lab", "lab.job"):
        sys.modules.pop(name, None)


def simulated(grapevine: Grapevine, *words: str) -> Any:
    done = grapevine("simulate", *words, "--report", "report.json", "--save", "model.safetensors")
    assert done.code == 0, done.err
    return json.loads(Path("report.json").read_text())


@pytest.mark.slow
def test_options_come_from_all_sources_one_by_one(grapevine: Grapevine, monkeypatch: pytest.MonkeyPatch) -> None:
    Path("run.toml").write_text('task = "lab/job.py"\ntask_options = { hidden = 5, alpha = 0.1, fails = "never" }')
    monkeypatch.setenv("GRAPEVINE_TASK_OPTIONS", "hidden=6;alpha=0.2")
    report = simulated(grapevine, "-c", "run.toml", *SHORT[2:], "--hidden=7", "--no-bias")
    assert report["task_options"] == {"hidden": 7, "bias": False, "alpha": 0.2, "fails": "never", "workers": 0}
    assert report["config"]["task"] == "lab/job.py:Job"
    shapes = {name: tuple(each.shape) for name, each in load_file("model.safetensors").items()}
    assert shapes == {"0.weight": (7, 2), "1.weight": (2, 7), "1.bias": (2,)}


@pytest.mark.slow
@pytest.mark.parametrize("command", ["up", "peer", "simulate", "compare"])
def test_the_help_lists_the_options(command: str, grapevine: Grapevine) -> None:
    shown = grapevine(command, "--task", "lab/job.py", "--help").out
    assert re.search(r"--hidden .*width of the layer", shown)
    assert "--task-option alpha" in shown
    assert "--hidden" not in grapevine(command, "--help").out


@pytest.mark.slow
@pytest.mark.parametrize(
    ("words", "message"),
    [
        ("--hidden 0", "invalid value '0' for hidden (width of the layer)"),
        ("--hiden 3", "--hidden"),
        ("--task-option hiden=3", "did you mean hidden?"),
        ("--alpha 1 --partition dirichlet", "add --task-option alpha=VALUE"),
        ("--task digits --task-option hidden=3", "digits is built in"),
        ("--task lab/none.py", "there is no file"),
        ("--task lab/job_data.py", "defines no subclass of grapevine.Task"),
        ("--task lab/job.py:Jab", "did you mean 'Job'"),
    ],
)
def test_bad_input_is_explained(words: str, message: str, grapevine: Grapevine) -> None:
    done = grapevine("simulate", *SHORT, *words.split())
    assert done.code == 2
    assert message in done.err


@pytest.mark.slow
@pytest.mark.parametrize(
    ("addition", "message"),
    [
        ("class Other(Job): pass", r"defines the tasks Job, Other; choose one, as in --task lab/job\.py:Job"),
        ("Job.name = option('x')", r"hides Task\.name"),
        ("Job.hidden", "read an option of Job from self"),
        ("1 / 0", r"ZeroDivisionError: division by zero \(\S+job\.py, line LAST\)"),
        ("def (", r"SyntaxError: invalid syntax \(\S+job\.py, line LAST\)"),
        ("import json; json.loads('')", r"JSONDecodeError: .* \(\S+job\.py, line LAST\)"),
        ("raise SystemExit(3)", r"SystemExit: 3 \(\S+job\.py, line LAST\)"),
    ],
)
def test_mistakes_in_the_file_are_explained(addition: str, message: str, grapevine: Grapevine, job: Path) -> None:
    job.write_text(JOB + addition)
    done = grapevine("simulate", *SHORT)
    assert done.code == 2
    assert re.search(message.replace("LAST", str(JOB.count("\n") + 1)), done.err)


@pytest.mark.slow
def test_a_file_in_a_package_has_relative_imports(grapevine: Grapevine, job: Path) -> None:
    job.with_name("__init__.py").touch()
    job.write_text(JOB + "from . import job_data")
    simulated(grapevine, *SHORT)
    sys.modules.pop("lab.job_data")


@pytest.mark.slow
@pytest.mark.parametrize(
    "place", ["model", "train_data", "loss", "sample", "step", "schedule", "evaluate", "saved_state"]
)
def test_an_error_in_a_simulation_has_its_position(place: str, grapevine: Grapevine) -> None:
    done = grapevine("simulate", *SHORT, "--fails", place, "--save", "model.safetensors")
    assert done.code in (2, 8)
    assert re.search(FAULT, done.err)
    assert "Traceback" not in done.err


def test_an_error_in_the_labels_of_a_partition_has_its_position(grapevine: Grapevine) -> None:
    done = grapevine("simulate", *SHORT, "--fails", "sample", "--partition", "sorted")
    assert re.search(rf"targets\(\) .*{FAULT}", done.err)


def test_the_level_debug_adds_the_traceback(grapevine: Grapevine) -> None:
    done = grapevine("simulate", *SHORT, "--fails", "model", "--log-level", "debug")
    assert re.search(r'Traceback.*job\.py", line \d+, in model', done.err, re.DOTALL)


@pytest.mark.slow
@pytest.mark.processes
@pytest.mark.parametrize(
    "words",
    [
        "up --fails worker --workers 1",
        *(
            pytest.param(words, marks=pytest.mark.nightly)
            for place in ("sample", "step", "schedule", "evaluate", "saved_state")
            for words in (f"up --fails {place}", f"up --algorithm dpsgd --fails {place}", f"peer --fails {place}")
        ),
    ],
)
def test_an_error_of_real_peers_has_its_position(words: str, grapevine: Grapevine) -> None:
    alone = ("--peers", "1", "--peer", "0", "--address", free_address()) if words.startswith("peer") else ()
    done = grapevine(*words.split(), *SHORT, *alone, "--save", "model.safetensors")
    assert done.code in (2, 8) or words == "peer --fails evaluate"  # a standalone peer only warns
    assert re.search(FAULT, done.out + done.err)


@pytest.mark.slow
@pytest.mark.parametrize("words", [("--config", "absent.toml"), ("--task", "absent.py")])
def test_the_help_needs_no_valid_file(words: tuple[str, ...], grapevine: Grapevine) -> None:
    done = grapevine("up", *words, "--help")
    assert done.code == 0
    assert "--peers" in done.out


def test_peers_compare_the_values_and_not_the_spelling() -> None:
    def refusal(task: str, options: str, fingerprint: str = "model") -> str | None:
        ours, theirs = validated({"task": "lab/job.py:Job"}), validated({"task": task, "task_options": options})
        local = identity(ours, 0, make_schedule(ours), "model")
        found = check_hello(local, identity(theirs, 1, make_schedule(theirs), fingerprint))
        return None if found is None else found.message

    assert refusal(f"{Path.cwd()}/lab/job.py:Job", "hidden=4;alpha=.50") is None
    assert refusal("job:Job", "") is None
    assert refusal("job:Job", "hidden=8", "wider") == "peer 1 has --task-option hidden=8, but this peer has 4"


def test_only_the_local_user_names_the_file_that_is_imported() -> None:
    for remote in ("lab/job.py", "lab/job.py:Job", "lab.job:Job"):
        assert validated({"task": remote, "task_options": "hidden=1"}).task == remote
        for allowed in (None, "other.py", "other:Job"):
            with pytest.raises(ConfigError, match="if its code may run here"):
                allowed_task(remote, allowed)
    assert allowed_task("/there/job.py:Job", "here/job.py") == "here/job.py:Job"
    assert not is_same_task("first.job:Job", "second.job:Job")
    assert not Path("imported").exists()


@pytest.mark.slow
@pytest.mark.processes
def test_a_run_is_exported_and_resumed_with_the_other_spelling(
    grapevine: Grapevine, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    common = ("--peers", "1", "--optimizer", "adam", "--checkpoint", str(tmp_path / "saved"))
    first = grapevine("up", *SHORT, *common, "--hidden", "3", "--save", "first")
    assert first.code == 0, first.err
    monkeypatch.chdir("lab")
    assert grapevine("export", "../saved", "--task", "job:Job", "--save", "exported").code == 0
    torch.testing.assert_close(load_file("exported"), load_file("../first"))

    words = ("peer", "--peer", "0", "--address", free_address(), "--task", "job:Job", *common, "--max-rounds", "16")
    assert "hidden=3" in grapevine(*words).err
    changed = (*words, "--hidden", "3", "--fails", "never", "--save", "resumed")
    assert 'has --task-option fails="" instead of "never"' in grapevine(*changed).err
    resumed = grapevine(*changed, "--resume-changed")
    assert 'other options of the task: fails="never" (was "")' in resumed.err
    assert grapevine(*words, "--hidden", "3", "--checkpoint", "new", "--save", "whole").code == 0
    torch.testing.assert_close(load_file("resumed"), load_file("whole"))  # so it has kept Adam's state
