"""Tests that a task can do what a plain loop does, with the same result."""

import os
import subprocess
import sys
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import pytest
import torch
from torch import Tensor, nn

from grapevine.gossip.algorithms import ALGORITHMS
from grapevine.options.config import validated
from grapevine.sim.simulator import Simulation
from grapevine.system.exit_codes import ConfigError
from grapevine.training.evaluate import Evaluator
from grapevine.training.model.flat import FlatModel
from grapevine.training.model.replica import Replica
from grapevine.training.task import Batch, TaskError, build_model
from tests.training.conformance import tasks
from tests.training.conformance.compare import compare, plain_loop, settings_of

CASES = [
    "Clipped",
    "Replaced",
    "Replaced-adamw",
    "Autocast",
    "Experts-momentum",
    "Experts-adamw",
    "GroupedExperts",
    "Masked",
]
#: DDP would all-reduce in bfloat16, refuse reentrant checkpoints, and use only the observers of rank 0.
WITHOUT_DDP = ["Bfloat16", "Reused", "Quantized"]
TIMM = Path(sys.prefix) / "vision"


@pytest.mark.slow
@pytest.mark.parametrize("case", CASES + WITHOUT_DDP)
async def test_one_peer_equals_a_plain_loop(case: str) -> None:
    settings = settings_of(case, 1)
    await compare(settings, plain_loop(settings))


@pytest.mark.scripts
@pytest.mark.timeout(400)
@pytest.mark.skipif(not (TIMM / "timm").is_dir(), reason="SKIPPED: `make test-scripts` installs timm")
def test_a_blocking_ring_equals_ddp_also_with_timm_and_transformers() -> None:
    cases = [*CASES, "ResNet-momentum", "VisionTransformer", "GPT2", "Llama"]
    path = os.pathsep.join(filter(None, [os.environ.get("PYTHONPATH"), str(TIMM)]))
    subprocess.run(
        [sys.executable, "-m", compare.__module__, *cases],
        cwd=Path(__file__).parents[3],
        env={**os.environ, "PYTHONPATH": path, "GLOO_SOCKET_IFNAME": "lo"},
        check=True,
        timeout=380,
    )


class Halved(tasks.Masked):
    def before_optimizer_step(self, params: Mapping[str, nn.Parameter]) -> None:
        for param in params.values():
            assert param.grad is not None
            param.grad /= 2


class HalfLoss(tasks.Masked):
    def loss(self, outputs: Any, targets: Any) -> Tensor:
        return super().loss(outputs, targets) / 2


def _simulated(task: type, algorithm: str, **options: object) -> Simulation:
    options = {"peers": 4, "batch_size": 8, "max_rounds": 4, "lr": 0.1, "chunks": 1} | options
    if algorithm in ("slowmo", "diloco", "noloco"):
        options["local_steps"] = 2
    simulation = Simulation(
        validated({"task": f"{task.__module__}:{task.__name__}", "algorithm": algorithm, **options})
    )
    simulation.run()
    assert simulation.failure is None
    return simulation


@pytest.mark.slow
@pytest.mark.parametrize("algorithm", sorted(ALGORITHMS))
def test_every_algorithm_applies_the_hook_once_to_each_raw_gradient(algorithm: str) -> None:
    torch.testing.assert_close(_simulated(Halved, algorithm).models(), _simulated(HalfLoss, algorithm).models())


@pytest.mark.slow
@pytest.mark.parametrize("algorithm", [name for name in sorted(ALGORITHMS) if not ALGORITHMS[name].plain_sgd])
def test_no_algorithm_decays_an_unused_parameter(algorithm: str) -> None:
    simulation = _simulated(tasks.Experts, algorithm, optimizer="adamw")
    start = Replica(tasks.Experts(), simulation.config.seed).model
    change = start.layout.views(simulation.models().mean(0) - start.vector)
    assert change["experts.3.weight"].abs().max() < 1e-5 < change["down.weight"].abs().max()


@pytest.mark.slow
@pytest.mark.parametrize("algorithm", ["dpsgd", "async-sgd", "relay", "shared-batch", "choco-sgd"])
def test_quantization_aware_training_learns_like_a_plain_loop(algorithm: str) -> None:
    size = 32 if algorithm == "shared-batch" else 8  # each peer observes eight samples
    simulation = _simulated(tasks.Quantized, algorithm, batch_size=size, max_rounds=40, lr=0.3)
    vector, model = simulation.models().mean(0), Replica(tasks.Quantized(), simulation.config.seed).model
    model.load(vector)
    plain = plain_loop(settings_of("Quantized", 1, max_rounds=40, lr=0.3))
    scales = [each.get_buffer("0.activation_post_process.scale").item() for each in (model.module, plain)]
    assert scales[0] == pytest.approx(scales[1], rel=0.3)
    task = tasks.Quantized()
    batch = Batch.of(task.train_data()[:])
    assert task.loss_and_outputs(model.module, batch)[0] < 1.2 * task.loss_and_outputs(plain, batch)[0]


def test_a_hook_is_refused_where_it_would_not_get_raw_gradients(monkeypatch: pytest.MonkeyPatch) -> None:
    with pytest.raises(ConfigError, match=r"--staleness-aware-lr.*before_optimizer_step"):
        _simulated(Halved, "async-sgd", staleness_aware_lr=True)
    monkeypatch.setattr(ALGORITHMS["qg-dsgdm"], "prepares_gradients", False)
    with pytest.raises(ConfigError, match="does not call before_optimizer_step"):
        _simulated(Halved, "qg-dsgdm")


def test_an_evaluation_uses_the_hook_and_the_given_bfloat16_weights() -> None:
    class Unweighted(tasks.Bfloat16):
        def loss(self, outputs: Any, targets: Any) -> Tensor:
            return nn.functional.cross_entropy(outputs, targets)

    task = Unweighted()
    module = build_model(task, seed=1).eval()
    expected = task.loss_and_outputs(module, Batch.of(task.train_data()[:]))[0].item()
    assert Evaluator(Replica(task, seed=0)).loss(FlatModel(module).vector) == pytest.approx(expected, rel=1e-3)


def _resizing(task: object) -> nn.Module:
    layer, seen = nn.Linear(6, 3), torch.zeros(1)
    layer.register_buffer("seen", seen)
    layer.register_forward_hook(lambda _, __, scores: scores + seen.resize_(3).zero_())
    return layer


@pytest.mark.parametrize(
    ("method", "function", "message"),
    [
        ("loss_and_outputs", lambda _, model, batch: batch.outputs(model).sum(), "must return a pair"),
        ("model", _resizing, "resizes the buffer 'seen'"),
    ],
)
def test_the_check_of_a_task_explains_a_mistake(method: str, function: object, message: str) -> None:
    with pytest.raises(TaskError, match=message):
        Replica(type("Broken", (tasks.Classifier,), {method: function})()).check()
