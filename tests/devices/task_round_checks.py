"""Checks the copies and synchronizations in a task's round on the fake device. test_checks.py runs this program."""

import queue
import threading
from collections import Counter

import torch
from torch import Tensor, nn

from grapevine.algorithms import GossipAlgorithm, RoundGenerator, RoundPlan, gossip_round
from grapevine.options.config import validated
from grapevine.tasks.parts import assemble
from grapevine.training.chunks.accumulator import Accumulator, InFlight
from grapevine.training.chunks.chunk import Chunk
from grapevine.training.chunks.trainer import ChunkEvent
from grapevine.training.vector_pool import VectorPool
from tests.devices import fake
from tests.devices.device import open_device
from tests.training.chunks.split_tasks import Plain

DEVICE = open_device()


class Wide(Plain):
    """Its vector is much larger than its batches."""

    def layer(self) -> nn.Module:
        return nn.Sequential(nn.Linear(8, 2048), nn.Tanh(), nn.Linear(2048, 8))


class PlugIn(GossipAlgorithm):
    """Like every plug-in, it has its model on the host."""

    def round(self, plan: RoundPlan) -> RoundGenerator:
        return gossip_round(self, plan)


def second_round(device: str, **options: object) -> tuple[Tensor, Counter[str]]:
    """Return the result of a peer's second round, and what the device has counted during it."""
    usual = {"task": "__main__:Wide", "algorithm": "dpsgd", "peers": 2, "optimizer": "momentum", "lr": 0.001}
    events = queue.Queue[ChunkEvent]()
    parts = assemble(validated({**usual, "device": device, **options}), 0, events.put)
    parts.trainer.start()
    for round in range(2):
        before = fake.counts.copy()
        parts.trainer.open(round, parts.algorithm.state.params, threading.Lock(), 0)
        while not (event := events.get(timeout=60)).quota_done:
            assert event.error is None, event.error
        done = parts.trainer.close(round, "test")
    assert parts.trainer.stop(timeout=60)
    return done.grad_sum if done.displacement is None else done.displacement, fake.counts - before


def check_a_model_on_the_host_is_copied_once_in_each_direction() -> None:
    """Besides these two copies and the close, a pass synchronizes once for its loss, and a local step once for its unused parameters."""
    other = {"algorithm": "__main__:PlugIn"}
    for options, syncs in ((other, 4), ({**other, "chunks": 8}, 11), ({"local_steps": 3}, 10)):
        result, counts = second_round(str(DEVICE), **options)
        expected, _ = second_round("cpu", **options)
        assert (result - expected).norm() < 1e-2 * expected.norm()
        for direction in ("to_host_bytes", "to_device_bytes"):
            assert result.nbytes <= counts[direction] < 1.1 * result.nbytes, counts
        assert counts["syncs"] <= syncs, fake.places


def check_a_round_closes_without_waiting_for_the_running_pass() -> None:
    accumulator = Accumulator(3, 2, InFlight.CARRY, pool=VectorPool(3, DEVICE))
    accumulator.open(0)
    accumulator.count(1, Chunk(torch.ones(3, device=DEVICE), 1, 0.0, True))
    accumulator.start_chunk(1)
    fake.work(3600.0)  # so this check must be the last one
    assert accumulator.close(0, "test").grad_sum.tolist() == [1, 1, 1]


if __name__ == "__main__":
    for name, check in [*globals().items()]:
        if name.startswith("check_"):
            check()
            print("passed", name)
