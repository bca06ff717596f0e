"""Checks real peers of each algorithm whose models stay on the fake device, in virtual time. test_checks.py runs this program."""

import tempfile
from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn

from grapevine.tasks.peer import TaskPeer
from tests.daemon.rig import Rig, config
from tests.daemon.test_joining import Machines, run_in_virtual_time
from tests.devices import fake
from tests.devices.device import open_device
from tests.training.chunks.split_tasks import Plain
from tests.virtual.trainer import run_peers

DEVICE = str(open_device())
ROUNDS = 4
#: For each step or prepared gradient: the type of its device, and the bytes copied to and from the host so far.
STEPS: list[tuple[str, Tensor]] = []


class RunningMean(nn.Module):
    """Has a buffer like BatchNorm, but the gradient does not depend on the shards."""

    def __init__(self) -> None:
        super().__init__()
        self.mean = nn.Buffer(torch.zeros(8))

    def forward(self, x: Tensor) -> Tensor:
        if self.training:
            self.mean.lerp_(x.detach().mean(0), 0.1)
        return x


class Small(Plain):
    """A leader averages its gradients. It has buffers, and its vector is much larger than its batches."""

    width = 2048

    def layer(self) -> nn.Module:
        return nn.Sequential(RunningMean(), nn.Linear(8, self.width), nn.Tanh(), nn.Linear(self.width, 8))

    def before_optimizer_step(self, params: Mapping[str, nn.Parameter]) -> None:
        device = next(iter(params.values())).device
        STEPS.append((device.type, torch.tensor([fake.counts["to_host_bytes"], fake.counts["to_device_bytes"]])))


class Large(Small):
    """Its gradients need an all-reduce in shards."""

    width = 20_000


class Run(NamedTuple):
    """The change of the final model, the devices of the steps, and the models that a peer copies in a round to and from the host."""

    change: Tensor
    places: set[str]
    copies: tuple[float, float]
    peers: list[TaskPeer]


def settings(task: str = "Small", **options: object) -> dict[str, Any]:
    usual = {"algorithm": "shared-batch", "lr": 1e-4, "chunks": 1, "chunk_seconds": 0.1, "batch_size": 16}
    return {**usual, "task": f"__main__:{task}", "eval_steps": 0, "max_rounds": ROUNDS, **options}


def train(devices: Sequence[str], **options: Any) -> Run:
    """Run one peer on each device."""
    configs = {i: config(**settings(**options), peers=len(devices), device=each) for i, each in enumerate(devices)}
    rig, starts = Rig(configs[0], configs=configs), []

    async def main(loop: object) -> None:
        starts.append(rig.build().peers[0].runner.master.params.to("cpu", copy=True))
        STEPS.clear()
        await rig.run()

    run_peers(main, off_loop=True)
    first, *others = (peer.final_model()[0] for peer in rig.peers)
    assert all(torch.equal(first, other) for other in others), options
    per_round = len(STEPS) // ROUNDS
    down, up = ((STEPS[3 * per_round][1] - STEPS[per_round][1]) / (2 * len(devices) * first.nbytes)).tolist()
    return Run(first - starts[0], {each[0] for each in STEPS}, (round(down, 1), round(up, 1)), rig.peers)


def assert_close(change: Tensor, expected: Tensor, note: object = None) -> None:
    p = len(expected) - 8  # the buffers change much more than the parameters
    for part in (slice(p), slice(p, None)):
        assert (change - expected)[part].norm() < 1e-2 * expected[part].norm(), note


def check_each_algorithm_steps_on_the_device_and_copies_what_it_sends() -> None:
    cases: list[tuple[dict[str, Any], tuple[float, float]]] = [
        ({"task": "Large"}, (1, 1)),
        ({"algorithm": "ring-all-reduce", "optimizer": "momentum"}, (1, 1)),
        ({"algorithm": "ring-all-reduce", "task": "Large"}, (1, 1)),
        ({"algorithm": "sync-sgd"}, (1.5, 1)),
        ({"algorithm": "async-sgd"}, (1, 1)),
        ({"algorithm": "ad-psgd"}, (1, 2)),
        ({"algorithm": "al-dsgd"}, (1, 2)),
        ({"algorithm": "qg-dsgdm"}, (2, 2)),
        ({"algorithm": "gradient-tracking"}, (2, 3)),
        ({"algorithm": "choco-sgd"}, (2, 2)),
        ({"algorithm": "relay", "task": "Large"}, (0.1, 0.1)),
    ]
    for options, most in cases:
        run = train([DEVICE] * 2, **options)
        assert run.places == {fake.NAME}, options
        assert all(copies <= limit for copies, limit in zip(run.copies, most, strict=True)), (options, run.copies)
        assert_close(run.change, train(["cpu"] * 2, **options).change, options)


def check_a_leader_copies_nothing_while_the_others_are_idle() -> None:
    run = train([DEVICE] * 2, straggler=("1=500x",), max_rounds=20)
    assert (STEPS[-1][1] - STEPS[-2][1]).sum() < 0.01 * run.change.nbytes, STEPS


def check_peers_on_different_processors_share_batches_with_a_straggler_and_resume() -> None:
    options: dict[str, Any] = {"optimizer": "adamw", "max_rounds": 12}
    with tempfile.TemporaryDirectory() as folder:
        train(
            [DEVICE, DEVICE, "cpu"], optimizer="adamw", max_rounds=10, checkpoint=folder, straggler=("0=pause:5s@0.3s",)
        )
        run = train(["cpu", DEVICE, DEVICE], **options, checkpoint=folder)
    assert "checkpoint" in run.peers[0].resumed
    assert_close(run.change, train(["cpu"], **options).change)


def check_a_peer_joins_one_that_trains_alone() -> None:
    async def scene(algorithm: str) -> None:
        machines = Machines(**settings(algorithm=algorithm, max_rounds=None), peers=2, min_peers=1, device=DEVICE)
        first = machines.start(0)
        await machines.until_rounds(2)
        before = fake.counts["to_host_bytes"]
        await machines.until_rounds(2)
        assert fake.counts["to_host_bytes"] - before < 0.1 * first.runner.master.params.nbytes
        second = machines.start(1)
        await machines.until_rounds(3)
        assert "with the model of peer" in second.resumed
        await machines.stop()

    for algorithm in ("shared-batch", "ring-all-reduce"):
        run_in_virtual_time(scene(algorithm))


if __name__ == "__main__":
    for name, check in [*globals().items()]:
        if name.startswith("check_"):
            check()
            print("passed", name)
