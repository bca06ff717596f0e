"""Tests that default options never split a batch in a way that trains another model than one machine."""

from typing import ClassVar

import numpy as np
import pytest
import torch
from torch import Tensor, nn
from torch.nn.utils import prune

from grapevine.assembly.splitting import check_split, refuse_split
from grapevine.launch.slots.start import local_slot
from grapevine.options.config import Config, validated
from grapevine.sim.simulator import Simulation
from grapevine.system.exit_codes import ConfigError
from grapevine.training.chunks.chunk import LocalGradientWorker
from grapevine.training.model.flat import FlatModel
from grapevine.training.task import TaskError
from tests.daemon.rig import Rig
from tests.training.chunks.split_tasks import Contrastive, Normalized, Plain
from tests.transport.rig import KEYRING
from tests.virtual.loop import VirtualLoop
from tests.virtual.one_machine import train_alone
from tests.virtual.trainer import run_peers

pytestmark = pytest.mark.slow
SIZES: list[int] = []


class _Norm(nn.BatchNorm1d):
    def forward(self, inputs: Tensor) -> Tensor:
        if self.training:
            SIZES.append(len(inputs))
        return super().forward(inputs)


class Recorded(Plain):
    repeatable: ClassVar[bool] = True

    def layer(self) -> nn.Module:
        return _Norm(8)


class Pairs(Contrastive):
    repeatable: ClassVar[bool] = True


class NormalizedPairs(Normalized, Contrastive):
    pass


class _Mixup(nn.Module):
    def __init__(self, *, rolls: bool) -> None:
        super().__init__()
        self.rolls = rolls

    def forward(self, inputs: Tensor) -> Tensor:
        if self.rolls:
            return inputs.lerp(inputs.roll(1, 0), 1 - torch.distributions.Beta(0.4, 0.4).sample())
        return inputs.lerp(inputs[torch.randperm(len(inputs))], 0.4)


class Rolled(Plain):
    def layer(self) -> nn.Module:
        return _Mixup(rolls=True)


class Permuted(Plain):
    def layer(self) -> nn.Module:
        return _Mixup(rolls=False)


class PermutedPairs(Permuted, Contrastive):
    pass


class _Memory(nn.Module):
    """Keeps its inputs in a queue, as a running mean, or as the largest value in each of many bins."""

    kept: Tensor

    def __init__(self, kind: str) -> None:
        super().__init__()
        self.kind, self.position = kind, 0
        start = torch.randn(64, 8) if kind == "prepend" else torch.zeros(64, 8)
        self.register_buffer("kept", start, persistent=kind != "own queue")

    def forward(self, inputs: Tensor) -> Tensor:
        values = inputs.detach()
        if self.kind == "mean":
            self.kept.lerp_(values.mean(0), 0.1)
        elif self.kind == "append":
            self.kept = torch.cat([self.kept[len(values) :], values])
        elif self.kind == "prepend":
            self.kept.copy_(torch.cat([values, self.kept])[:64])
        elif self.kind == "table":
            self.kept[(100 * values[:, 0]).long() % 64] = values
        else:
            self.kept[(self.position + torch.arange(len(values))) % 64] = values
            self.position += len(values)
        return inputs


class Remembering(Plain):
    kind: ClassVar[str] = "queue"

    def layer(self) -> nn.Module:
        return nn.Sequential(nn.BatchNorm1d(8), _Memory(self.kind))


def options(task: type[Plain], **values: object) -> Config:
    usual = {"peers": 4, "batch_size": 32, "max_rounds": 20, "chunk_seconds": 0.05, "eval_samples": 16}
    return validated({"task": f"{__name__}:{task.__name__}", "trainer": "thread", "metrics_port": -1} | usual | values)


def run(settings: Config) -> Rig:
    async def main(loop: VirtualLoop) -> Rig:
        rig = Rig(settings).build()
        for peer in rig.peers:
            peer.prepare()
        SIZES.clear()
        await rig.run()
        return rig

    return run_peers(main)


@pytest.mark.parametrize(
    ("values", "smallest"),
    [({}, 16), ({"peers": 3, "batch_size": 47}, 16), ({"algorithm": "shared-batch"}, 8)],
    ids=str,
)
def test_batch_norm_gets_no_tiny_shard_and_no_sample_is_lost(values: dict[str, object], smallest: int) -> None:
    rig = run(settings := options(Recorded, straggler=["1=8x"], **values))
    assert smallest <= min(SIZES) < settings.batch_size
    assert rig.peers[0].parts.algorithm.state.samples_clock == 20 * settings.batch_size


def test_a_peer_of_up_knows_which_options_the_user_has_chosen() -> None:
    settings = options(Recorded)
    added = local_slot(settings, 0, KEYRING).config.model_fields_set - settings.model_fields_set
    assert added == {"peer", "listen", "report", "start_timeout"}


def test_a_small_batch_with_batch_norm_gives_the_model_of_one_machine(caplog: pytest.LogCaptureFixture) -> None:
    rig = run(settings := options(Recorded, batch_size=8))
    assert "keeps only 1 of 4 peers busy" in caplog.text
    torch.testing.assert_close(rig.peers[0].final_model()[0], train_alone(settings, 20), rtol=1e-4, atol=1e-5)


def test_the_simulator_has_the_same_shards() -> None:
    simulation = Simulation(options(Recorded, straggler=["1=8x"]))
    SIZES.clear()
    simulation.run()
    assert min(SIZES) == 16


def run_as_up(settings: Config) -> Rig:
    return run(local_slot(settings, 0, KEYRING).config)


@pytest.mark.parametrize("task", [Pairs, NormalizedPairs, PermutedPairs])
@pytest.mark.parametrize("start", [run, run_as_up, Simulation])
def test_the_default_algorithm_refuses_a_loss_that_depends_on_the_batch(task: type[Plain], start: type) -> None:
    with pytest.raises(ConfigError, match=r"among 4 peers, which changes the gradient.*--algorithm ring-all-reduce"):
        start(options(task))


@pytest.mark.parametrize(
    "values", [{"peers": 1}, {"algorithm": "ring-all-reduce"}, {"algorithm": "shared-batch"}], ids=str
)
def test_such_a_loss_trains_alone_and_with_both_remedies(values: dict[str, object]) -> None:
    assert run(options(Pairs, max_rounds=2, **values)).peers[0].runner.master.rounds == 2


@pytest.mark.parametrize("task", [Rolled, Permuted])
def test_mixup_only_warns(task: type[Plain], caplog: pytest.LogCaptureFixture) -> None:
    assert run(options(task, max_rounds=2)).peers[0].runner.master.rounds == 2
    assert "changes the gradient" in caplog.text


@pytest.mark.parametrize("kind", ["queue", "append", "prepend"])
@pytest.mark.parametrize("algorithm", ["shared-batch", "dpsgd", "ring-all-reduce"])
def test_a_queue_of_samples_is_not_averaged(monkeypatch: pytest.MonkeyPatch, algorithm: str, kind: str) -> None:
    monkeypatch.setattr(Remembering, "kind", kind)
    with pytest.raises(ConfigError, match=r"buffer '1.1.kept' is a queue of samples.*persistent=False"):
        Simulation(options(Remembering, algorithm=algorithm))


@pytest.mark.parametrize(("kind", "peers"), [("mean", 4), ("table", 4), ("own queue", 4), ("queue", 1)])
def test_other_buffers_are_accepted(monkeypatch: pytest.MonkeyPatch, kind: str, peers: int) -> None:
    monkeypatch.setattr(Remembering, "kind", kind)
    assert len(Simulation(options(Remembering, peers=peers)).peers) == peers


def worker_of(task: Plain, module: nn.Module | None = None) -> tuple[LocalGradientWorker, FlatModel]:
    model = FlatModel(task.model() if module is None else module)
    return LocalGradientWorker(task, model, task.train_data(), keeps_loss=True), model


@pytest.mark.parametrize("algorithm", [{}, {"algorithm": "dpsgd"}], ids=str)
def test_a_smaller_batch_of_one_host_gives_batch_norm_no_tiny_pass(algorithm: dict[str, object]) -> None:
    def start(task: type[Plain], size: int) -> None:
        config = options(task, **algorithm).with_own_batch_size(size)
        refuse_split(config, check_split(config, worker_of(task())[0], seconds=0))

    start(Recorded, 16)
    start(Plain, 8)
    with pytest.raises(ConfigError, match=r"--batch-size 8 splits.*BatchNorm.*Use at least 16"):
        start(Recorded, 8)


@pytest.mark.parametrize("most", [16, 8])
def test_a_lack_of_memory_gives_batch_norm_no_tiny_pass(most: int) -> None:
    class Limited(Recorded):
        def loss(self, outputs: Tensor, targets: Tensor) -> Tensor:
            if len(outputs) > most:
                raise torch.OutOfMemoryError
            return super().loss(outputs, targets)

    worker, _ = worker_of(Limited())
    if most == 16:
        assert worker.compute(np.arange(32)).num_samples == 32
    else:
        with pytest.raises(TaskError, match=r"16 samples do not fit.*BatchNorm"):
            worker.compute(np.arange(32))


def test_no_pass_trains_with_the_mean_of_different_pruning_masks() -> None:
    module = Plain().model()
    prune.l1_unstructured(module.get_submodule("0"), "weight", 0.25)  # type: ignore[no-untyped-call]
    worker, model = worker_of(Plain(), module)
    first, second = model.vector.clone(), model.vector.clone()
    model.layout.views(second)["0.weight_mask"][0] = 0.0
    model.layout.views(first)["0.weight_mask"][0] = 1.0
    for vector in (first, second, second * (1 + 1e-6)):
        worker.load(vector)
        assert worker.compute(np.arange(8)).finite
    worker.load((first + second) / 2)
    with pytest.raises(TaskError, match=r"mask '0.weight_mask'.*shared-batch"):
        worker.compute(np.arange(8))


class Pruned(Plain):
    def model(self) -> nn.Module:
        module = super().model()
        prune.l1_unstructured(module.get_submodule("0"), "weight", 0.25)  # type: ignore[no-untyped-call]
        return module


@pytest.mark.parametrize(
    "values",
    [
        *({"algorithm": name} for name in ("shared-batch", "dpsgd", "relay", "gradient-tracking", "qg-dsgdm")),
        {"algorithm": "dpsgd", "wire_dtype": "int8"},
        {"algorithm": "dpsgd", "local_steps": 2},
    ],
    ids=str,
)
def test_a_model_that_was_pruned_at_the_start_trains(values: dict[str, object]) -> None:
    assert run(options(Pruned, peers=2, max_rounds=6, **values)).peers[0].runner.master.rounds >= 6
