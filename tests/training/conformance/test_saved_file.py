"""Tests that one peer saves the file of a plain loop: in real runs and simulations, after a resume, and with `export`."""

import json
from collections import Counter
from dataclasses import replace
from pathlib import Path
from typing import Any
from unittest import mock

import pytest
import torch
from safetensors import safe_open
from safetensors.torch import load_file
from torch import Tensor

from grapevine.checkpoints.checkpoints import files_of
from grapevine.system.exit_codes import Fatal
from grapevine.training.evaluate import Evaluator
from grapevine.training.task import Task
from tests.checkpoints.packed import unpack
from tests.conftest import Grapevine
from tests.daemon.rig import Rig
from tests.training.conformance import idioms, tasks
from tests.training.conformance.compare import (
    assert_same,
    exported_file,
    file_of,
    plain_file,
    settings_of,
    simulated_file,
    spec_of,
    train,
)
from tests.training.conformance.global_model import GlobalModel
from tests.training.conformance.idioms import STEPS, Params

SCHEDULES = [
    idioms.OneCycle,
    idioms.Sequential,
    idioms.OneCycleInPostHook,
    idioms.SequentialInHook,
    idioms.ScaledSequential,
    idioms.ScaledInHook,
    idioms.ScaledInPostHook,
]
IDIOMS = [
    idioms.SelfNet,
    idioms.OwnParameters,
    idioms.ClipsSelfNet,
    idioms.TeacherInForward,
    idioms.TeacherInHook,
    idioms.TeacherInPostHook,
    idioms.RegisteredEma,
    idioms.EmaFromOptimizer,
    idioms.LazyEma,
    idioms.StoredStateDict,
    idioms.UnregisteredAverage,
    idioms.AssignedBuffers,
    idioms.NoneBuffer,
    idioms.ExtraState,
    idioms.ConstrainedWeights,
    idioms.WritesFromSamples,
    idioms.FirstBatch,
    tasks.Bfloat16,
    idioms.HeldBfloat16,
    idioms.AssignsInOptimizer,
    idioms.AssignsInHook,
    idioms.AssignsToSelfNet,
    idioms.WithoutRate,
    idioms.ScaledWithoutRate,
    *SCHEDULES,
]


async def check(task: type[Task], folder: Path, like: type[Task] | None = None, **options: Any) -> None:
    """Compare all ways to get a file with the plain loop of this task, or of an equivalent one."""
    for steps in (2, STEPS):
        options["max_rounds"] = steps // options.get("local_steps", 1)
        expected = plain_file(settings_of(like or task, 1, **options))
        (peer,) = await train(settings := settings_of(task, 1, checkpoint=folder, **options))
        assert bool(peer.resumed) == (steps == STEPS)
        assert_same(file_of(peer), expected, f"the peer after {steps} steps")
    assert_same(simulated_file(settings_of(task, 1, **options)), expected, "the simulator")
    if task is idioms.LazyEma:  # only a step creates the object
        with pytest.raises(Fatal, match="lacks the trained values of 'ema'"):
            exported_file(settings)
    else:
        assert_same(exported_file(settings), expected, "export")


@pytest.mark.slow
@pytest.mark.parametrize("task", IDIOMS)
async def test_an_idiom(task: type[Task], tmp_path: Path) -> None:
    await check(task, tmp_path)


@pytest.mark.slow
async def test_a_global_model(tmp_path: Path) -> None:
    await check(GlobalModel, tmp_path, like=idioms.ClipsSelfNet)


@pytest.mark.slow
@pytest.mark.parametrize("task", [*SCHEDULES, idioms.TeacherInPostHook, idioms.Everything])
async def test_local_steps(task: type[Task], tmp_path: Path) -> None:
    await check(task, tmp_path, local_steps=2)


@pytest.mark.slow
@pytest.mark.parametrize("algorithm", ["dpsgd", "shared-batch", "ring-all-reduce", "sync-sgd", "ad-psgd"])
async def test_all_idioms_together(algorithm: str, tmp_path: Path) -> None:
    await check(idioms.Everything, tmp_path, algorithm=algorithm, closing=None)


@pytest.mark.slow
async def test_all_idioms_with_relay() -> None:
    """Its checkpoints lack the changes that it has not sent yet, so a resume is not exact."""
    settings = settings_of(idioms.Everything, 1, algorithm="relay", closing=None)
    assert_same(file_of(*await train(settings)), plain_file(settings))


class OwnAdam(idioms.EmaFromOptimizer):
    def optimizer(self, params: Params, name: str, lr: float) -> Any:
        self.register(params)
        return torch.optim.Adam(params.values(), lr)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("task", "rate"),
    [(OwnAdam, 1e-3), ("Classifier-adamw", 1e-3), (idioms.AssignsInOptimizer, 0.25), (idioms.OwnParameters, 0.1)],
)
async def test_the_default_rate_is_that_of_the_class_except_for_sgd(task: Any, rate: float) -> None:
    settings, expected = settings_of(task, 1, lr=None), plain_file(settings_of(task, 1, lr=rate))
    assert_same(file_of(*await train(settings)), expected)
    assert_same(simulated_file(settings), expected)


def test_a_given_rate_is_kept_although_it_equals_the_default() -> None:
    settings = settings_of(idioms.AssignsInOptimizer, 1, lr=0.1)
    assert_same(simulated_file(settings), plain_file(settings))


@pytest.mark.slow
@pytest.mark.parametrize("task", [idioms.Counting, idioms.Everything])
async def test_evaluations_between_the_steps_leave_no_trace(task: type[Task]) -> None:
    rig = Rig(settings := settings_of(task, 1)).build()
    peer, losses = rig.peers[0], set()
    evaluator = Evaluator(peer.replica)

    async def evaluate() -> None:
        losses.add(evaluator.loss(peer.runner.master.params))
        evaluator.evaluate(2 * peer.runner.master.params)

    with mock.patch.object(peer.snapshots, "copy_if_behind", evaluate):  # the last call after each round
        await rig.run()
    assert len(losses) == STEPS
    assert_same(file_of(peer), expected := plain_file(settings))
    assert_same(simulated_file(settings_of(task, 1, chunk_seconds=0.1, eval_every=0.1)), expected)


@pytest.mark.slow
async def test_a_checkpoint_of_format_1_resumes_with_written_parameters(tmp_path: Path) -> None:
    options: dict[str, Any] = {"checkpoint": tmp_path, "optimizer": "momentum"}
    (peer,) = await train(settings := settings_of(idioms.ConstrainedWeights, 1, max_rounds=3, **options))
    for path in files_of(tmp_path, 0):
        new = unpack(path.read_bytes())
        old = replace(new, model=new.model[: peer.replica.model.layout.num_params], task_state={})
        path.write_bytes(old.pack().numpy().tobytes())
        assert len(old.model) < len(new.model)
        with safe_open(path, "pt") as file:
            assert file.metadata()["format"] == "1"
    assert_same(exported_file(settings), plain_file(settings))
    (peer,) = await train(settings := settings_of(idioms.ConstrainedWeights, 1, **options))
    assert peer.totals.first_round == 3
    assert_same(file_of(peer), plain_file(settings))


class RemembersItsStart(idioms.Layers):
    start: dict[str, Tensor] | None = None

    def optimizer(self, params: Params, name: str, lr: float) -> Any:
        start = self.start = self.start or {key: param.detach().clone() for key, param in params.items()}

        def pull(*_: object) -> None:
            for key, param in params.items():
                param.data.lerp_(start[key], 0.25)

        optimizer = torch.optim.SGD(params.values(), lr)
        optimizer.register_step_post_hook(pull)
        return optimizer


@pytest.mark.slow
async def test_the_optimizer_is_built_with_the_initial_weights(tmp_path: Path) -> None:
    await check(RemembersItsStart, tmp_path)


# the commands


def run(grapevine: Grapevine, command: str, task: type[Task] = idioms.Everything) -> None:
    done = grapevine(*command.split(), "--task", spec_of(task))
    assert done.code == 0, done.err


OPTIONS = "--peers 1 --batch-size 8 --lr 0.03125 --eval-every 0.01"


@pytest.mark.processes
@pytest.mark.parametrize(("command", "algorithm"), [("peer", "dpsgd"), ("up", "dpsgd"), ("up", "shared-batch")])
def test_a_command_its_resume_and_its_export(
    grapevine: Grapevine, tmp_path: Path, command: str, algorithm: str
) -> None:
    options = f"{OPTIONS} --algorithm {algorithm} --checkpoint {tmp_path}/run --report {tmp_path}/report"
    for steps in (3, STEPS):
        run(grapevine, f"{command} {options} --max-rounds {steps} --save {tmp_path}/saved")
        assert json.loads((tmp_path / "report").read_text())["samples"] == (steps if command == "up" else 3) * 8
        run(grapevine, f"export {tmp_path}/run --save {tmp_path}/exported")
        expected = plain_file(settings_of(idioms.Everything, 1, algorithm=algorithm, closing=None, max_rounds=steps))
        for name in ("saved", "exported"):
            assert_same(load_file(tmp_path / name), expected, f"{name} after {steps} steps")


@pytest.mark.slow
@pytest.mark.parametrize("algorithm", ["dpsgd", "shared-batch"])
@pytest.mark.parametrize("task", [idioms.Everything, idioms.Counting])
def test_simulate(grapevine: Grapevine, tmp_path: Path, task: type[Task], algorithm: str) -> None:
    run(grapevine, f"simulate {OPTIONS} --algorithm {algorithm} --max-rounds {STEPS} --save {tmp_path}/saved", task)
    assert_same(load_file(tmp_path / "saved"), plain_file(settings_of(task, 1, algorithm=algorithm, closing=None)))


LOGGED = """
from tests.training.conformance.idioms import Counting, OneCycle

class Logged(Counting, OneCycle):
    def __init__(self): self.log("__init__")
    def model(self): return self.log("model")
    def train_data(self): return self.log("train_data")
    def test_data(self): return self.log("test_data")
    def optimizer(self, *args): return self.log("optimizer", *args)

    def log(self, method, *args):
        with open(__file__ + ".calls", "a") as file:
            print(method, file=file)
        return getattr(super(), method.replace("test", "train"))(*args)
"""


@pytest.mark.processes
@pytest.mark.parametrize("command", ["peer", "up", "simulate"])
def test_a_command_sets_up_the_task_once(
    grapevine: Grapevine, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, command: str
) -> None:
    name = f"logged_by_{command}"
    (tmp_path / f"{name}.py").write_text(LOGGED)
    monkeypatch.syspath_prepend(tmp_path)
    done = grapevine(*f"{command} {OPTIONS} --task {name}:Logged --max-rounds 3 --save {tmp_path}/saved".split())
    assert done.code == 0, done.err
    calls = Counter((tmp_path / f"{name}.py.calls").read_text().split())
    assert calls == dict.fromkeys(["__init__", "model", "train_data", "test_data", "optimizer"], 1)
    assert load_file(tmp_path / "saved")["counts"].tolist() == [3, 3, 8, 8, 8]
