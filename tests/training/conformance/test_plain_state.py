"""Compares tasks that keep numbers and flags in attributes with a plain loop that is never interrupted."""

import asyncio
import enum
import json
import random
import subprocess
import sys
import threading
import time
from contextlib import nullcontext, suppress
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import numpy as np
import pytest
import torch
from torch import Tensor, nn

import grapevine
from grapevine.assembly.training import load_replica
from grapevine.checkpoints.checkpoints import files_of
from grapevine.system.exit_codes import Fatal
from grapevine.tasks import task_events
from grapevine.tasks.validation import last_validation
from grapevine.tasks.validation.evaluation import EvaluationThread
from grapevine.training.chunks.chunk import LocalGradientWorker
from grapevine.training.chunks.gradient_process import GradientProcess, shared_vector
from grapevine.training.evaluate import Evaluator
from grapevine.training.lost_changes import LostChange
from grapevine.training.model.plain_state import MAX_ITEMS, Entry, from_text, name_of, to_text
from grapevine.training.model.replica import Replica, StateInUse
from grapevine.training.task import TaskError
from tests.training.conformance.compare import assert_same, file_of, plain_file, settings_of, spec_of, train
from tests.training.conformance.idioms import Params
from tests.training.conformance.test_epochs import Hooked, InOrder, files, plain_loop, settings
from tests.virtual.trainer import in_virtual_time


class Phase(enum.Enum):
    EARLY, LATE = 1, 2


class Table(nn.Module):
    """Builds a table when it first needs one, as a rotary embedding does, and counts its calls."""

    length = 0

    def __init__(self) -> None:
        super().__init__()
        self.calls, self.gain = 0, 1.0

    def forward(self, x: Tensor) -> Tensor:
        self.calls += 1
        if x.shape[1] > self.length:
            self.length = x.shape[1]
            self.table = torch.linspace(1, 2, self.length)
        return torch.mul(x * self.table, self.gain * (1 + self.calls / 20))


class Shuffled(InOrder):
    loader = grapevine.Task.loader  # type: ignore[misc]


class Counting(Shuffled):
    token: str = grapevine.option("hf_secret", per_host=True)
    decay: float = grapevine.option(0.9)
    phase = Phase.EARLY

    def model(self) -> nn.Module:
        self.steps, self.norms = 0, list[float]()
        self.settings: dict[str, Any] = {"constant": "unchanged", "warm": True}
        self.annealed = SimpleNamespace(weight=1.0)
        self.table = Table()
        self.net = nn.Sequential(nn.Linear(4, 8), self.table, nn.Tanh(), nn.Linear(8, 2))
        return self.net

    def loss(self, outputs: Tensor, targets: Tensor) -> Tensor:
        weight: float = self.annealed.weight * self.phase.value * (1 + len(self.settings)) * (1 + sum(self.norms))
        return nn.functional.cross_entropy(outputs, targets) * weight / 4

    def before_optimizer_step(self, params: Params) -> None:
        self.steps += 1
        self.annealed.weight *= self.decay
        self.norms.append(params["3.bias"].abs().sum().item())
        self.url = f"https://example.org/{self.token}/{self.steps}"
        if self.steps == 2:
            self.net[0].requires_grad_(False)
            self.table.gain, self.phase = 0.5, Phase.LATE
            del self.settings["warm"]


class FreezesItsArgument(Shuffled):
    steps = 0

    def model(self) -> nn.Module:
        return nn.Sequential(nn.Linear(4, 8), nn.Linear(8, 2))

    def loss(self, outputs: Tensor, targets: Tensor) -> Tensor:
        return nn.functional.cross_entropy(outputs, targets)

    def before_optimizer_step(self, params: Params) -> None:
        self.steps += 1
        params["0.weight"].requires_grad_(self.steps not in (2, 3, 4))


class CountsPasses(Shuffled):
    def model(self) -> nn.Module:
        return nn.Sequential(nn.Linear(4, 8), Table(), nn.Linear(8, 2))

    def loss(self, outputs: Tensor, targets: Tensor) -> Tensor:
        return nn.functional.cross_entropy(outputs, targets)


@pytest.mark.slow
@pytest.mark.parametrize("kind", [Counting, FreezesItsArgument, CountsPasses])
@in_virtual_time
async def test_a_resumed_run_equals_a_plain_loop(kind: type[grapevine.Task], tmp_path: Path) -> None:
    for rounds in (1, 3, 7):
        config = settings_of(kind, 1, max_rounds=rounds, checkpoint=tmp_path, chunks=1, chunk_seconds=0.1)
        (peer,) = await train(config)
    assert_same(file_of(peer), plain_file(config))
    for path in files_of(tmp_path, 0):
        assert b"example.org" not in path.read_bytes()
        assert b"unchanged" not in path.read_bytes()


class Adapts(Hooked):
    """A replay can't repeat this hook, because it reads the weights."""

    @grapevine.hook
    def on_train_epoch_end(self) -> None:
        self.weight = self.net.get_parameter("2.bias").abs().sum().item() + 0.5


class FollowsTheLength(InOrder):
    @grapevine.hook
    def on_train_epoch_start(self, progress: grapevine.Progress) -> None:
        self.weight = progress.max_epochs or 0.0

    def optimizer(self, params: Params, name: str, lr: float, num_training_steps: int = 0) -> Any:
        self.total = num_training_steps
        return super().optimizer(params, name, lr)

    def saved_state(self, model: nn.Module) -> dict[str, Tensor]:
        return {"values": torch.tensor([self.weight, self.total])}


@pytest.mark.slow
@pytest.mark.parametrize(("kind", "first"), [(Adapts, 2.3), (FollowsTheLength, 5.3)])
def test_a_longer_run_keeps_the_state_and_gets_new_constants(kind: type[InOrder], first: float, tmp_path: Path) -> None:
    files(settings(kind, "dpsgd", max_epochs=first, checkpoint=tmp_path))
    assert_same(files(settings(kind, "dpsgd", checkpoint=tmp_path))[0], files(settings(kind, "dpsgd"))[0])


@pytest.mark.slow
def test_accepting_a_change_that_was_not_made_keeps_the_state_of_the_hooks(tmp_path: Path) -> None:
    files(settings(Adapts, "dpsgd", max_epochs=2.3, checkpoint=tmp_path))
    resumed = files(settings(Adapts, "dpsgd", checkpoint=tmp_path, resume_changed=True))
    assert_same(resumed[0], files(settings(Adapts, "dpsgd"))[0])


@pytest.mark.slow
def test_a_slow_last_validation_skips_no_hook(monkeypatch: pytest.MonkeyPatch) -> None:
    hours = iter(range(0, 10**9, 3600))
    monkeypatch.setattr(task_events, "time", SimpleNamespace(monotonic=lambda: next(hours)))
    ended: list[None] = []
    original = Hooked.on_train_epoch_end
    monkeypatch.setattr(Hooked, "on_train_epoch_end", grapevine.hook(lambda self: ended.append(original(self))))
    (saved,) = files(settings(Hooked, "dpsgd"))
    assert len(ended) == 6
    assert_same(saved, plain_loop(Hooked))


@pytest.mark.slow
@pytest.mark.parametrize("seconds", [15, 10**6], ids=["slow", "hung"])
def test_only_a_hung_last_validation_fails_the_run(seconds: int, monkeypatch: pytest.MonkeyPatch) -> None:
    calls = []

    class Late(EvaluationThread):
        async def run(self, function: Any) -> Any:
            calls.append(function)
            await asyncio.sleep(seconds)
            return await super().run(function)

    monkeypatch.setattr(last_validation, "EvaluationThread", Late)
    monkeypatch.setattr(last_validation, "HUNG_SECONDS", 20.0)
    with pytest.raises(Fatal, match="last validation has made no progress") if seconds > 20 else nullcontext():
        assert_same(files(settings(Hooked, "dpsgd", round_timeout=5.0))[0], plain_loop(Hooked))
    assert len(calls) == 1


def stepped(steps: int, task: Counting | None = None) -> Replica:
    replica = Replica(task or Counting())
    for _ in range(steps):
        replica.model.progress[0] += 1
        replica.task.before_optimizer_step(dict(replica.module.named_parameters()))
    return replica


def test_a_private_site_sends_only_its_counter_and_its_frozen_layers() -> None:
    sent = from_text(stepped(3).state_dict(only_module=True)["plain"])
    assert [name_of(each.path) for each in sent] == [
        "model.0.weight.requires_grad",
        "model.0.bias.requires_grad",
        "self.steps",
    ]


def test_the_state_of_another_peer_replaces_the_own_one() -> None:
    ahead, donor = stepped(3), stepped(1)
    ahead.load_state_dict(donor.state_dict(), {}, replaces=True)
    assert {*from_text(ahead.state_dict()["plain"])} == {*from_text(donor.state_dict()["plain"])}
    assert all(each.requires_grad for each in ahead.module.parameters())


def test_a_long_log_is_no_state() -> None:
    replica = stepped(0, task := Counting())
    task.norms += [0.0] * (MAX_ITEMS + 1)
    assert replica.state_dict() == {}


def test_a_snapshot_has_no_flag_of_a_running_pass_or_evaluation() -> None:
    replica, results = stepped(1), list[object]()
    expected = replica.state_dict()

    def snapshot() -> None:
        try:
            results.append(replica.state_dict(seconds=0))
        except StateInUse:
            results.append(None)

    for turn in (replica.lend(replica.model.vector), replica.model.lock):
        with turn:
            replica.module.eval()
            (thread := threading.Thread(target=snapshot)).start()
            thread.join()
    assert results == [expected, None]


def test_a_state_replaces_no_code_no_object_and_no_option_of_a_host() -> None:
    replica = stepped(0, task := Counting())
    paths = [("task", name) for name in ("loss", "token", "table", "__class__", "name")] + [("model", "_modules", "0")]
    before = {**vars(task)}, [*replica.module.children()]
    replica.load_state_dict({"plain": to_text([Entry(path, '"other"') for path in paths])}, {})
    assert (vars(task), [*replica.module.children()]) == before


@pytest.mark.slow
def test_a_damaged_state_raises_only_task_errors() -> None:
    rng, text = random.Random(0), stepped(3).state_dict()["plain"]
    for _ in range(300):
        at = rng.randrange(len(text))
        with suppress(TaskError):
            damaged = text[:at] + rng.choice(["", "[", "]", '"a"', "-", "null", "{}", "9"]) + text[at + 1 :]
            Replica(Counting()).load_state_dict({"plain": damaged}, {})
    for wrong in (3, "[" * 10**5, to_text([Entry(("task", "steps"), json.dumps(["scalar", 10**12, "V"]))])):
        with pytest.raises(TaskError):
            Replica(Counting()).load_state_dict({"plain": wrong}, {})


class Evaluating(InOrder):
    change = ""

    def model(self) -> nn.Module:
        self.classes, self.clip, self.losses, self.log, self.cache = (
            torch.ones(2),
            1.0,
            [0.0],
            list[float](),
            dict[int, Tensor](),
        )
        self.net = nn.Sequential(nn.Linear(4, 8), nn.Dropout(0.5), nn.Linear(8, 2))
        self.ema, self.at = torch.optim.swa_utils.AveragedModel(self.net), 0.0
        return self.net

    def loss(self, outputs: Tensor, targets: Tensor) -> Tensor:
        loss = nn.functional.cross_entropy(outputs + self.cache.get(2, 0), targets, self.classes) * self.weight
        self.losses.append(loss.item())
        return loss

    def before_optimizer_step(self, params: Params) -> None:
        nn.utils.clip_grad_norm_(params.values(), self.clip)
        self.ema.update_parameters(self.net)
        self.since_validation = time.time() - self.at

    @grapevine.hook
    def on_validation_end(self) -> None:
        print(self.log)  # noqa: T201

    def evaluate(self, model: nn.Module) -> dict[str, float]:
        exec(self.change, {"self": self, "model": model, "time": time, "torch": torch})
        return {}


def evaluate(change: str, peers: int) -> Replica:
    replica = load_replica(settings_of(Evaluating, peers))
    vars(replica.task)["change"] = change
    Evaluator(replica).metrics(replica.model.vector.clone())
    return replica


@pytest.mark.parametrize(
    ("change", "name", "is_undone"),
    [
        ("self.weight = 0.5", "self.weight", False),
        ("self.clip /= 2", "self.clip", False),
        ("self.classes = torch.tensor([1.0, 3.0])", "self.classes", False),
        ("self.classes[0] = 3", "a tensor", False),
        ("model[1].p = 0.1", "model.1.p", True),
        ("model[0].requires_grad_(False)", "model.0.weight.requires_grad", True),
    ],
)
def test_evaluate_must_not_change_the_training_of_one_peer(change: str, name: str, is_undone: bool) -> None:
    for peers in (2, 1)[: 1 + is_undone]:
        with pytest.raises(LostChange, match=f"changes {name},.*on_validation_end"):
            evaluate(change, peers)
    if not is_undone:
        evaluate(change, 1)


def test_evaluate_may_keep_a_log_a_timer_and_a_cache() -> None:
    change = "self.log.append(1.0); self.at = time.time(); self.losses.clear(); self.cache[2] = torch.zeros(2)"
    task: Any = evaluate(change + "; model.train().requires_grad_(False); model.calls = 1; self.ema.eval()", 2).task
    assert (task.log, task.losses, [*task.cache]) == ([1.0], [], [2])


class KeepsBest(InOrder):
    best = 0.0

    def model(self) -> nn.Module:
        self.noise, self.validations = torch.Generator().manual_seed(0), 0
        return nn.Linear(4, 2)

    def loss(self, outputs: Tensor, targets: Tensor) -> Tensor:
        return nn.functional.cross_entropy(outputs + torch.randn(outputs.shape, generator=self.noise), targets)

    @grapevine.hook
    def on_validation_end(self) -> None:
        self.validations += 1
        print(  # noqa: T201
            self.validations,
            self.best,
        )

    def evaluate(self, model: nn.Module) -> dict[str, float]:
        self.best = 1 + float(torch.rand((), generator=self.noise))
        return {"best": self.best}


def test_evaluate_may_draw_from_a_generator_of_the_training_and_keep_a_score_that_a_hook_prints() -> None:
    replica = load_replica(settings_of(KeepsBest, 2))
    assert Evaluator(replica).metrics(replica.model.vector.clone()) == {"best": vars(replica.task)["best"]}


@pytest.mark.slow
def test_a_gradient_process_reports_and_gets_the_state() -> None:
    code = f"from {__name__} import _check_gradient_process as check; check()"
    subprocess.run([sys.executable, "-c", code], check=True, timeout=300, cwd=Path(__file__).parents[3])


def _check_gradient_process() -> None:
    """Only a process without threads may fork."""
    torch.set_num_threads(1)
    donor, replica = (Replica.load(spec_of(CountsPasses), 0).check() for _ in range(2))
    model, indices = replica.flatten(shared_vector), np.arange(4)
    plain = LocalGradientWorker(donor.task, donor.model, donor.train_data)
    process = GradientProcess(LocalGradientWorker(replica.task, model, replica.train_data), model, indices)
    for _ in range(3):
        plain.compute(indices)
    replica.load_state_dict(donor.state_dict(), {}, replaces=True)
    for _ in range(2):
        assert process.compute(indices).loss_sum == pytest.approx(plain.compute(indices).loss_sum)
    process.close()
    (other := Replica(CountsPasses())).load_state_dict(replica.state_dict(), {})
    assert other.module.get_submodule("1").calls == 5


class StopsAugmenting(InOrder):
    def train_data(self) -> Any:
        self.data: Any = super().train_data()
        vars(self.data)["augments"] = True
        return self.data

    def evaluate(self, model: nn.Module) -> dict[str, float]:
        self.data.augments = False
        return {}


def test_evaluate_must_not_change_the_training_set_of_one_peer() -> None:
    replica = load_replica(settings_of(StopsAugmenting, 2))
    with pytest.raises(LostChange, match="'augments' of the training set"):
        Evaluator(replica).metrics(replica.model.vector.clone())
