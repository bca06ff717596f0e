"""Tests `--compress` in the daemon: the sum of factors, and tasks that use it."""

import asyncio
import math
from pathlib import Path

import pytest
import torch
from torch import Tensor, nn
from torch.utils.data import TensorDataset

from grapevine.allreduce.decision import AllReducePlan
from grapevine.allreduce.factor_sum import LowRankAllReduce
from grapevine.options.scripts import read_options
from grapevine.sim.simulate import simulate
from grapevine.system.exit_codes import ConfigError, Fatal
from grapevine.tasks.peer import TaskPeer
from grapevine.training.task import Task
from tests.daemon.test_joining import Machines, run_in_virtual_time
from tests.nightly import nightly_except
from tests.tasks.test_shared_batch import models, run, shared
from tests.transport.rig import Rig
from tests.virtual.one_machine import train_alone
from tests.virtual.trainer import in_virtual_time

SIDE, SIZE = 80, 80 * 80 + 2
WIDE = {"task": f"{__name__}:Wide", "peers": 3, "batch_size": 24, "lr": 0.05, "compress": True}


class Wide(Task):
    def model(self) -> nn.Module:
        return nn.Sequential(nn.Linear(128, 600), nn.Tanh(), nn.Linear(600, 4))

    def train_data(self) -> TensorDataset:
        x = torch.randn(600, 128, generator=torch.Generator().manual_seed(0))
        return TensorDataset(x, x[:, :4])

    def test_data(self) -> TensorDataset:
        return self.train_data()

    def loss(self, outputs: Tensor, targets: Tensor) -> Tensor:
        return nn.functional.mse_loss(outputs, targets)


def loss_of(vector: Tensor) -> float:
    model, (x, y) = Wide().model(), Wide().train_data().tensors
    nn.utils.vector_to_parameters(vector, model.parameters())
    return Wide().loss(model(x), y).item()


async def means(steps: list[tuple[int, list[float], Tensor]], ratio: float = 64) -> Tensor:
    """Return the result of each (step, weights, vectors) of three machines. A fourth one only receives it."""
    rig, found = Rig("memory"), []
    try:
        machines = [LowRankAllReduce(slot, each.transport, ratio) for slot, each in enumerate(await rig.cluster(4))]
        for attempt, (step, weights, vectors) in enumerate(steps):
            close = AllReducePlan(
                step, attempt, dict(enumerate(weights)), (3,), (SIZE, 2), "fp32", shapes=((SIDE, SIDE),)
            )
            pairs = zip(machines, [*vectors, None], strict=True)
            (first, _), *others = await asyncio.gather(*(machine.all_reduce(close, own) for machine, own in pairs))
            assert first is not None
            for other, _ in others:
                torch.testing.assert_close(other, first, rtol=0, atol=0, equal_nan=True)
            found.append(first)
    finally:
        await rig.stop()
    return torch.stack(found)


def gradients() -> Tensor:
    """Return three vectors whose matrices have rank 2."""
    left, right = torch.randn(2, 3, SIDE, 2, generator=torch.Generator().manual_seed(0))
    return torch.cat([(left @ right.mT).flatten(1), left[:, 0]], 1)


@pytest.mark.slow
@pytest.mark.parametrize("ratio", [4, 64, 160])
@in_virtual_time
async def test_the_rest_of_a_gradient_follows_later_although_the_shards_change(ratio: float) -> None:
    vectors = gradients()
    vectors[:, -1] = math.nan  # as the mark of a machine that has skipped steps
    later = [(step, [5.0, 1.0, 1.0], torch.zeros(3, SIZE)) for step in range(1, 12)]
    found = await means([(0, [1.0, 2.0, 5.0], vectors), *later], ratio)
    true = torch.tensor([1, 2, 5]) / 8 @ vectors[:, :-1]
    torch.testing.assert_close(found[0, -2], true[-1])
    assert ((found[0, :-1] - true).norm() > 0.3 * true.norm()) == (ratio > 4)
    assert (found.sum(0)[:-1] - true).norm() < 0.05 * true.norm()


@in_virtual_time
async def test_a_repeated_sum_and_an_overflow_leave_no_residual() -> None:
    even = [1.0] * 3
    found = await means([(0, even, gradients() * math.inf), (1, even, gradients()), (1, even, gradients())])
    assert not found[0].isfinite().any()
    assert torch.equal(found[1], found[2])


@pytest.mark.slow
@pytest.mark.parametrize(
    "straggler", nightly_except(["1=4x", "0=pause:5s@1s", "2=pause:1s@1s", "all=chunk-exp:1"], "0=pause:5s@1s")
)
def test_a_task_with_a_straggler_learns_as_on_one_machine(straggler: str) -> None:
    settings = shared(**WIDE, max_rounds=60, straggler=(straggler,))
    rig, alone = run(settings), train_alone(settings, 60)
    first, *others = models(rig)
    assert all(torch.equal(first, other) for other in others)
    assert not torch.allclose(first, alone, atol=1e-4)
    assert loss_of(first) < 1.1 * loss_of(alone) < 0.3
    assert sum(peer.runner.totals.samples for peer in rig.peers) == 60 * 24


@pytest.mark.slow
@pytest.mark.parametrize("lost", [0, pytest.param(1, marks=pytest.mark.nightly)])
def test_a_peer_joins_late_and_another_is_lost_between_the_two_sums(lost: int, monkeypatch: pytest.MonkeyPatch) -> None:
    all_reduce, left = LowRankAllReduce._all_reduce, list[TaskPeer]()

    async def scene() -> None:
        machines = Machines(**WIDE, algorithm="shared-batch", min_peers=2, max_rounds=200)

        async def killing(
            own: LowRankAllReduce, close: AllReducePlan, number: int, factors: Tensor, num_rounded: int
        ) -> object:
            if own._slot == lost and number and len(close.owners) == 3 and not left:
                machines.transports[lost].kill()
                machines.peers[lost].request_stop("the test killed it")
                left.extend((machines.peers[1 - lost], machines.peers[2]))
            return await all_reduce(own, close, number, factors, num_rounded)

        monkeypatch.setattr(LowRankAllReduce, "_all_reduce", killing)
        for slot in range(2):
            machines.start(slot)
        await machines.until_rounds()
        machines.start(2)
        await asyncio.wait(machines.running)

    run_in_virtual_time(scene())
    assert [peer.runner.master.rounds for peer in left] == [200, 200]
    assert torch.equal(*(peer.final_model()[0] for peer in left))
    assert loss_of(left[0].final_model()[0]) < 0.05


@pytest.mark.slow
@pytest.mark.parametrize("before", [False, True])
def test_a_task_continues_from_checkpoints(tmp_path: Path, before: bool) -> None:
    saved = {**WIDE, "peers": 2, "checkpoint": tmp_path}
    run(shared(**saved | {"compress": before}, max_rounds=20))
    rig = run(settings := shared(**saved, max_rounds=40))
    assert "checkpoint" in rig.peers[0].resumed
    assert torch.equal(*models(rig))
    assert loss_of(models(rig)[0]) < 1.1 * loss_of(train_alone(settings, 40))


@pytest.mark.parametrize(
    ("values", "sentence"),
    [
        ({"compress_ratio": 8}, "--compress-ratio: this option needs --compress"),
        ({"compress": True, "algorithm": "dpsgd"}, "--compress: dpsgd does not have this option"),
    ],
)
def test_an_option_without_effect_is_an_error(values: dict[str, object], sentence: str) -> None:
    with pytest.raises(ConfigError, match=sentence):
        read_options(values)
    with pytest.raises(Fatal, match=sentence):
        simulate(shared(**values))


def test_the_simulator_refuses_the_option() -> None:
    with pytest.raises(Fatal, match="the simulator does not compress"):
        simulate(shared(compress=True))
