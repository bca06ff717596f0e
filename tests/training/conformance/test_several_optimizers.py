"""Tests that a task with Muon and AdamW trains like a plain loop that steps both, and their schedulers."""

import asyncio
import copy
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any

import pytest
import torch
from torch import Tensor, nn, optim
from torch.optim.lr_scheduler import ExponentialLR, LinearLR, ReduceLROnPlateau

import grapevine
from grapevine.assembly.training import load_replica, optimizer_of
from grapevine.daemon import snapshots
from grapevine.daemon.base_peer import BoundPorts
from grapevine.gossip.algorithms import ALGORITHMS
from grapevine.gossip.core.descent import descent_of, normalizes_steps
from grapevine.sim.simulator import Simulation
from grapevine.tasks.launch.single_machine import SingleMachine
from grapevine.tasks.parts import assemble
from grapevine.training.model.replica import Replica
from grapevine.training.step.optimizer import MasterOptimizer
from grapevine.training.task import Batch, Task, TaskError
from tests.daemon.rig import Rig
from tests.training.conformance import tasks, test_epochs
from tests.training.conformance.compare import (
    State,
    assert_same,
    exported_file,
    file_of,
    plain_file,
    settings_of,
    simulated_file,
    train,
)
from tests.training.conformance.idioms import Params
from tests.virtual.trainer import in_virtual_time

pytestmark = pytest.mark.slow


def muon_and_adamw(params: Params, lr: float) -> tuple[optim.Optimizer, optim.Optimizer]:
    """Muon rounds to bfloat16, which would amplify the difference between a fused AdamW and another one."""
    matrices, others = ([each for each in params.values() if (each.ndim == 2) == wanted] for wanted in (True, False))
    return optim.Muon(matrices, lr), optim.AdamW(others, lr / 2, fused=True)


class Scheduled(tasks.Classifier):
    def optimizer(self, params: Params, name: str, lr: float) -> Any:
        muon, adamw = muon_and_adamw(params, lr)
        return [(muon, LinearLR(muon, 0.25, total_iters=5)), (adamw, ExponentialLR(adamw, 0.9))]


class Clipped(Scheduled, tasks.Clipped):
    pass


class Bfloat16(Scheduled, tasks.Bfloat16):
    pass


class Experts(Scheduled, tasks.Experts):
    pass


class OneInHook(tasks.Classifier):
    """Grapevine steps one scheduler, and the task the other one."""

    def optimizer(self, params: Params, name: str, lr: float) -> Any:
        muon, adamw = muon_and_adamw(params, lr)
        self.decay = ExponentialLR(adamw, 0.5)
        return [(muon, LinearLR(muon, 0.25, total_iters=5)), adamw]

    def before_optimizer_step(self, params: Params) -> None:
        self.decay.step()


@pytest.mark.filterwarnings("ignore:Detected call of")
@pytest.mark.parametrize("task", [Scheduled, Clipped, Bfloat16, Experts, OneInHook])
async def test_one_peer_equals_a_plain_loop_also_after_a_resume(task: type[Task], tmp_path: Path) -> None:
    settings = settings_of(task, 1, checkpoint=tmp_path)
    expected = plain_file(settings)
    assert_same(simulated_file(settings_of(task, 1)), expected, "simulate")
    await train(settings_of(task, 1, checkpoint=tmp_path, max_rounds=3))
    (peer,) = await train(settings)
    assert peer.resumed
    assert_same(file_of(peer), expected, "a resume")
    assert_same(exported_file(settings), expected, "export")


@pytest.mark.parametrize("algorithm", [name for name in sorted(ALGORITHMS) if not ALGORITHMS[name].plain_sgd])
def test_every_algorithm_steps_both_optimizers(algorithm: str) -> None:
    steps = 2 if algorithm in ("slowmo", "diloco", "noloco") else None
    simulation = Simulation(
        settings_of(Scheduled, 4, algorithm=algorithm, closing=None, chunks=None, local_steps=steps)
    )
    start = simulation.models().mean(0)
    simulation.run()
    assert simulation.failure is None
    assert simulation.peers[0].algorithm.state.plan.workload.normalizes_steps
    for name, change in simulation.replica.model.layout.views(simulation.models().mean(0) - start).items():
        assert change.abs().max() > 1e-3, name


class OneSample(Scheduled):
    """All batches have the same gradient, so a plain loop is the oracle for any number of peers.

    The gradient has full rank, because Muon turns the rounding errors in any other direction into a step.
    """

    def train_data(self) -> Any:
        x = torch.randn(32, 9, generator=torch.Generator().manual_seed(0)).expand(tasks.SAMPLES, -1, -1)
        return torch.utils.data.TensorDataset(x[..., :6], x[..., 6:])

    def loss(self, outputs: Any, targets: Any) -> Tensor:
        return nn.functional.mse_loss(outputs.float(), targets)


class Float16(OneSample):
    """Most of its gradients underflow without loss scaling. Both optimizers undo the small factor."""

    dtype = torch.float16

    def loss_and_outputs(self, model: nn.Module, batch: Batch) -> tuple[Tensor, Any]:
        with torch.autocast("cpu", dtype=self.dtype, enabled=self.dtype is torch.float16):
            loss, outputs = super().loss_and_outputs(model, batch)
        return loss * 1e-6, outputs


class Float32(Float16):
    dtype = torch.float32


def test_both_optimizers_get_the_unscaled_gradient_of_float16() -> None:
    actual, expected = simulated_file(settings_of(Float16, 1)), plain_file(settings_of(Float32, 1))
    torch.testing.assert_close(actual, expected, rtol=0, atol=2e-3)


def test_local_steps_equal_a_plain_loop() -> None:
    settings = settings_of(Scheduled, 1, local_steps=3, max_rounds=2)
    torch.testing.assert_close(simulated_file(settings), plain_file(settings), rtol=0, atol=5e-4)


# epochs, validations and hooks


class Epochs(test_epochs.InOrder):
    """Muon's scheduler counts epochs, AdamW's follows the validations, and a hook changes Muon's momentum."""

    def optimizer(self, params: Params, name: str, lr: float) -> Any:
        self.optimizers = muon, adamw = muon_and_adamw(params, lr)
        return self.optimizers, [ExponentialLR(muon, 0.7), ReduceLROnPlateau(adamw, patience=0, threshold=0.2)]

    @grapevine.hook
    def on_train_epoch_end(self) -> None:
        self.optimizers[0].param_groups[0]["momentum"] *= 0.9


def loop_over_epochs() -> State:
    task: Any = Epochs()
    torch.manual_seed(0)
    model = task.model()
    optimizers, (decay, plateau) = task.optimizer(dict(model.named_parameters()), "", test_epochs.LR)
    for _ in range(test_epochs.EPOCHS):
        for inputs, labels in torch.utils.data.DataLoader(task.train_data(), test_epochs.BATCH):
            model.zero_grad()
            task.loss(model(inputs), labels).backward()
            for optimizer in optimizers:
                optimizer.step()
        inputs, labels = task.test_data().tensors
        plateau.step(task.loss(model(inputs), labels).item())
        decay.step()
        task.on_train_epoch_end()
    assert optimizers[1].param_groups[0]["lr"] < test_epochs.LR / 10
    return dict(model.state_dict())


def test_epochs_and_plateaus_equal_a_plain_loop_also_after_a_resume(tmp_path: Path) -> None:
    for epochs in (2.3, 4, test_epochs.EPOCHS):
        (file,) = test_epochs.files(test_epochs.settings(Epochs, "dpsgd", max_epochs=epochs, checkpoint=tmp_path))
    assert_same(file, loop_over_epochs())


def test_the_single_machine_baseline_equals_a_plain_loop() -> None:
    machine = SingleMachine(test_epochs.settings(Epochs, "dpsgd"))
    for _ in range(int(machine.length.sample_limit) // test_epochs.BATCH):
        machine.step(0.0)
    torch.testing.assert_close(machine.params, nn.utils.parameters_to_vector(loop_over_epochs().values()))


# joining and mixing


async def joined(algorithm: str) -> tuple[Rig, Any]:
    """Let the third peer join late. Return the finished run, and the state of that peer's optimizers when it started."""
    options = {"closing": None, "max_rounds": 16, "chunk_seconds": 0.3, "min_peers": 2, "start_timeout": 2.0}
    rig = Rig(settings_of(OneSample, 3, algorithm=algorithm, chunks=1, **options)).build()
    joiner, states = rig.peers[2], []
    optimizer: Any = joiner.parts.algorithm.state.optimizer

    async def address_book(bound: BoundPorts) -> Mapping[int, str]:
        return {i: rig.network.address(i) for i in range(3)}

    joiner.on_start.append(lambda: states.append(copy.deepcopy(optimizer.state_dict())))
    running = asyncio.gather(*(peer.run(address_book) for peer in rig.peers[:2]))
    while rig.peers[0].runner.master.rounds < 4 and not running.done():
        await asyncio.sleep(0.1)
    await asyncio.gather(joiner.run(address_book), running)
    assert joiner.totals.samples
    return rig, [each["state"][0] for each in states[0]["optimizers"]]


@pytest.mark.parametrize("algorithm", ["ring-all-reduce", "shared-batch"])
@in_virtual_time
async def test_a_joiner_continues_like_a_plain_loop(algorithm: str) -> None:
    rig, (muon, adamw) = await joined(algorithm)
    assert muon["momentum_buffer"].any()
    assert adamw["step"] >= 4
    assert torch.equal(rig.peers[2].runner.master.params, rig.peers[0].runner.master.params)
    expected = plain_file(settings_of(OneSample, 1, max_rounds=16))
    torch.testing.assert_close(file_of(rig.peers[2]), expected, rtol=0, atol=5e-3)


@in_virtual_time
async def test_a_joiner_gets_the_compact_moments_of_both(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(snapshots, "COMPACT_BYTES", 0)
    _, (muon, adamw) = await joined("dpsgd")
    assert not muon["momentum_buffer"].any()
    assert torch.frexp(adamw["exp_avg_sq"]).mantissa.eq(0.5).all()


def test_neighbours_mix_the_second_moments_of_adamw() -> None:
    def spread(**options: object) -> float:
        usual = {"algorithm": "dpsgd", "topology": "complete", "partition": "sorted", "max_rounds": 12}
        simulation = Simulation(settings_of(Scheduled, 3, **usual | options))
        simulation.run()
        optimizers: list[Any] = [each.algorithm.state.optimizer for each in simulation.peers]
        moments = torch.stack([torch.cat([m.values for m in each.rule.second_moments()]) for each in optimizers])
        assert moments.shape == (3, 8 + 3)  # the biases
        return float(moments.log().std(0).mean())

    assert spread() < spread(mix_moments=False) / 3


# the optimizers of one peer


def master(make: Callable[..., Any], **options: Any) -> tuple[MasterOptimizer, Tensor]:
    """Return the optimizer and the vector of a task whose `optimizer()` returns make(matrices, biases, lr)."""

    class Made(tasks.Classifier):
        def optimizer(self, params: Params, name: str, lr: float) -> Any:
            return make([*params.values()][::2], [*params.values()][1::2], lr)

    model = Replica(task := Made()).model
    return MasterOptimizer(task, model.layout, x := model.vector.clone(), **options), x


class PastedMuon(optim.Optimizer):
    def __init__(self, params: Any, lr: float = 0.02) -> None:
        super().__init__(params, {"lr": lr})

    def step(self, closure: None = None) -> None:  # type: ignore[override]
        for group in self.param_groups:
            for param in group["params"]:
                param.data.sub_(param.grad.sign(), alpha=group["lr"])


def grouped(matrices: list[Tensor], biases: list[Tensor], lr: float) -> Any:
    muon = optim.Muon([dict[str, Any](params=matrices[:1]), {"params": matrices[1:], "lr": lr / 2}], lr)
    adamw = optim.AdamW([dict[str, Any](params=biases[:1]), {"params": biases[1:], "lr": lr / 4}], lr)
    adamw.register_step_post_hook(lambda *_: None)
    return [(muon, ExponentialLR(muon, 0.5)), (adamw, ExponentialLR(adamw, 0.9))]


def test_the_weight_of_a_step_multiplies_the_rate_of_every_group() -> None:
    (weighted, x), (plain, y) = master(grouped, lr=0.01), master(grouped, lr=0.03)
    for gradient in torch.randn(3, len(x), generator=torch.Generator().manual_seed(0)):
        weighted.step(gradient.clone(), 0, weight=3.0)
        plain.step(gradient, 0)
    torch.testing.assert_close(x, y)


@pytest.mark.parametrize(
    ("make", "lr"),
    [
        (lambda m, b, lr: [optim.Muon(m, 0.02), optim.AdamW(b, lr)], 1e-3),
        (lambda m, b, lr: [PastedMuon(m, lr), optim.AdamW(b, lr)], 1e-3),
        (lambda m, b, lr: [PastedMuon(m, lr), optim.AdamW(b, lr / 10)], 0.02),
        (lambda m, b, lr: [PastedMuon(m, lr), optim.AdamW(b, 0.2)], 0.02),
        (lambda m, b, lr: [optim.SGD(m, lr), optim.AdamW(b, 0.2)], 0.1),
        (lambda m, b, lr: [optim.SGD(m, lr), optim.AdamW(b, lr)], 1e-3),
    ],
)
def test_the_default_rate_is_the_lowest_of_the_optimizers_that_get_it(make: Any, lr: float) -> None:
    rule = master(make, is_lr_given=False)[0].rule
    expected = master(make, lr=lr)[0].rule
    assert rule.lr == lr
    assert [each.defaults["lr"] for each in rule.optimizers] == [each.defaults["lr"] for each in expected.optimizers]


@pytest.mark.parametrize(
    ("make", "message"),
    [
        (lambda m, b, lr: [optim.Muon(m), optim.AdamW(m + b)], "'0.weight' to both Muon and AdamW"),
        (lambda m, b, lr: [optim.Muon(m), optim.LBFGS(b)], "LBFGS, whose step"),
        (lambda m, b, lr: ([optim.Muon(m)], [LinearLR(optim.AdamW(b))]), "a LinearLR, but not its AdamW"),
        (lambda m, b, lr: [grouped(m, b, lr)[0], LinearLR(optim.AdamW(b)).optimizer], "never stepped.*AdamW"),
    ],
)
def test_a_mistake_is_refused(make: Any, message: str) -> None:
    with pytest.raises(TaskError, match=message):
        master(make)


class TwoLists(tasks.Classifier):
    def optimizer(self, params: Params, name: str, lr: float, num_training_steps: int = 0) -> Any:
        optimizers = muon_and_adamw(params, lr)
        return optimizers, [LinearLR(each, total_iters=num_training_steps) for each in optimizers]


def test_a_length_in_steps_is_refused_for_schedulers_that_count_epochs() -> None:
    settings = settings_of(TwoLists, 1)
    with pytest.raises(TaskError, match='"interval": "step"'):
        optimizer_of(settings, replica := load_replica(settings), replica.model.vector.clone())


def test_a_state_that_does_not_fit_changes_no_optimizer() -> None:
    (optimizer, x), (other, _) = master(grouped), master(grouped)
    optimizer.step(torch.ones_like(x), 0)
    other.step(-torch.ones_like(x), 0)
    before, state = copy.deepcopy(optimizer.state_dict()), other.state_dict()
    muon, adamw = state["optimizers"]
    for message, wrong in {
        "belongs to one optimizer, but the task has Muon and AdamW": adamw,
        "belongs to AdamW and Muon": {key: value[::-1] for key, value in state.items()},
        "parameter groups": state | {"optimizers": [muon, adamw | {"param_groups": []}]},
    }.items():
        with pytest.raises(ValueError, match=message):
            optimizer.load_state_dict(wrong)
        for now, old in zip(optimizer.state_dict()["optimizers"], before["optimizers"], strict=True):
            torch.testing.assert_close(now["state"], old["state"])


def test_the_state_of_one_optimizer_is_that_of_torch() -> None:
    """Earlier releases have stored it so."""
    optimizer, x = master(lambda m, b, lr: [optim.AdamW(m + b)])
    optimizer.step(torch.ones_like(x), 0)
    assert optimizer.state_dict().keys() == {"state", "param_groups"}


def test_only_adam_adamw_and_muon_normalize_their_steps() -> None:
    params = [nn.Parameter(torch.ones(2, 2))]
    for kind in (optim.Adam, optim.AdamW, optim.Muon, PastedMuon, type("Mine", (optim.AdamW,), {})):
        assert normalizes_steps(kind(params)), kind
    for kind in (optim.SGD, optim.RAdam, optim.RMSprop):
        assert not normalizes_steps(kind(params)), kind
    assert not master(lambda m, b, lr: [optim.Muon(m), optim.SGD(b)])[0].rule.normalizes_steps


@pytest.mark.parametrize("adjustment", [None, "match_rms_adamw"])
@pytest.mark.parametrize("shape", [(16, 64), (64, 16)])
def test_the_descent_of_muon_has_the_size_of_its_steps(shape: tuple[int, int], adjustment: str | None) -> None:
    param = nn.Parameter(torch.zeros(shape))
    param.grad = torch.randn(shape, generator=torch.Generator().manual_seed(0))
    muon: optim.Optimizer = optim.Muon([param], 0.02, adjust_lr_fn=adjustment)
    muon.step()
    assert descent_of(muon) == pytest.approx((param.square().mean().sqrt().item(), 1, True), rel=0.25)


class OnlyAdamW(tasks.Classifier):
    def optimizer(self, params: Params, name: str, lr: float) -> Any:
        return optim.AdamW(params.values(), lr)


def test_the_memory_estimate_counts_one_moment_for_muon() -> None:
    muon, adamw = (assemble(settings_of(task, 1), 0, print).memory for task in (Scheduled, OnlyAdamW))
    assert not muon.is_state_assumed
    assert adamw.host_bytes - muon.host_bytes == 4 * (6 * 8 + 8 * 3)
