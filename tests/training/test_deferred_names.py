"""The user's code may have annotations whose names exist only for type checkers, and imports that have not run yet."""

import pickle
import sys
from collections.abc import Iterator
from importlib import import_module
from pathlib import Path
from typing import Any

import pytest
import torch

from grapevine.options.plug_in_options import option_values
from grapevine.scripts.forward.hooks.checks.watch import StateWatcher
from grapevine.scripts.forward.hooks.loading.dataset_state import DatasetState
from grapevine.scripts.runtime.recovery.references import follow
from grapevine.sites.api.schedulers import can_follow
from grapevine.system.caller_code import FOLDER_VARIABLE, load_stored_class, store_class
from grapevine.training.hooks import hooks_of
from grapevine.training.problem import _uses_open_source
from grapevine.training.step.own_optimizer import _default_rate, _needs_arguments, takes_num_steps
from grapevine.training.task import check_attributes

STATE = "import random, torch\ncalls, rng, rows, total = [], random.Random(0), iter([1]), torch.zeros(1)\n"
JOB = """
import dataclasses, typing, torch, grapevine
lazy import not_installed
lazy import deferred_state
lazy from deferred_state import calls, rng, rows, total

type Widths = list[int]

class Optimizer(torch.optim.Optimizer):
    def __init__(self, params: Unknown, lr: not_installed.Rate = 0.5):
        super().__init__(params, {"lr": lr})

class Scheduler(torch.optim.lr_scheduler.StepLR):
    def step(self, epoch: Unknown = None):
        super().step()

class Job(grapevine.Task):
    other: Unknown
    widths: Widths = grapevine.option([1])
    model = train_data = test_data = None

    def loss(self, outputs: Unknown, targets: not_installed.Tensor):
        pass

    def optimizer(self, params: Unknown, name, lr, num_training_steps):
        pass

    @grapevine.hook
    def on_train_epoch_end(self, progress: Unknown):
        pass

class Layer(torch.nn.Module):
    hint: deferred_state.Hint

    def forward(self, x):
        if x is None:
            not_installed.report()
        calls.append(x)

class Stream(torch.utils.data.IterableDataset):
    size: Unknown

    def __iter__(self):
        yield from rows

class Augmented:
    def __getitem__(self, index):
        return rng.random()

def local_class():
    @dataclasses.dataclass
    class Settings:
        width: Unknown = 3

    class Pair(typing.NamedTuple):
        first: Unknown

    class Local:
        @torch.no_grad()
        def value(self, x: Unknown, *, scale: not_installed.Scale = 2) -> Unknown:
            if x is not None:
                not_installed.report()
            return Pair(scale * Settings().width + len(calls)).first

    return Local
"""


@pytest.fixture
def job(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Any]:
    files = {"deferred_job": JOB, "deferred_state": STATE}
    for name, text in files.items():
        (tmp_path / f"{name}.py").write_text(text)
    monkeypatch.syspath_prepend(tmp_path)
    yield import_module("deferred_job")
    for name in files:
        sys.modules.pop(name, None)


def test_the_methods_and_options_of_a_task(job: Any) -> None:
    check_attributes(task := job.Job())
    assert takes_num_steps(task)
    assert [*hooks_of(task)] == ["on_train_epoch_end"]
    assert option_values("--task-option", "Job", job.Job, ["widths=[2, 3]"]) == {"widths": [2, 3]}


def test_an_optimizer_and_a_scheduler(job: Any) -> None:
    scheduler = job.Scheduler(optimizer := job.Optimizer([torch.zeros(1)], 0.1), 1)
    assert _default_rate(optimizer, 0.1) == 0.5
    assert can_follow(scheduler)
    assert not _needs_arguments(scheduler)


def test_a_class_is_copied_to_the_peers_of_fit(job: Any, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    store_class(job.local_class(), tmp_path, {})
    monkeypatch.setenv(FOLDER_VARIABLE, str(tmp_path))
    monkeypatch.setattr(sys, "path", [*sys.path])
    assert pickle.loads(pickle.dumps(load_stored_class()())).value(None) == 6


def test_a_stream_that_consumes_a_lazily_imported_iterator(job: Any) -> None:
    assert _uses_open_source(job.Stream)


def test_a_side_effect_through_a_lazy_import_is_undone(job: Any) -> None:
    watch = StateWatcher([layer := job.Layer()])
    assert not watch.find_change()
    layer(1)
    assert watch.find_change() == "`calls`"
    assert watch.restore()
    assert job.deferred_state.calls == []


def test_a_lazily_imported_generator_belongs_to_its_dataset(job: Any) -> None:
    state = DatasetState(dataset := job.Augmented(), None)
    before = state.snapshot()
    dataset[0]
    assert [path.rpartition(".")[2] for path in state.changes_since(before)[0]] == ["rng"]


def test_a_saved_path_leads_through_a_lazy_import(job: Any) -> None:
    assert follow(["deferred_job/total"])["deferred_job/total"].value is job.deferred_state.total
