"""Checks the rounds of D-PSGD with a task whose model stays on the fake device. test_checks.py runs this program."""

import gc
import math
import queue
import time
from collections import Counter
from typing import Any
from unittest.mock import Mock, patch

import torch
from torch import Tensor, nn

from grapevine.gossip.core import effects
from grapevine.gossip.core.algorithm import Update
from grapevine.gossip.core.link_model import LinkModel
from grapevine.gossip.core.round import advance
from grapevine.options.config import validated
from grapevine.tasks.parts import assemble
from grapevine.training.chunks.trainer import ChunkEvent
from grapevine.training.devices import ModelLock
from tests.devices import fake
from tests.devices.device import open_device
from tests.training.chunks.split_tasks import Plain

DEVICE = open_device()


class Wide(Plain):
    """Its vector is much larger than its batches."""

    def layer(self) -> nn.Module:
        return nn.Sequential(nn.Linear(8, 2048), nn.Tanh(), nn.Linear(2048, 8))


class Pair:
    """Two peers in lockstep, with steps of one second. An exchange ends at once, but reports the time of a link.

    Args:
        transfer: The seconds of the whole model on that link.
    """

    def __init__(self, device: str, transfer: float, **options: object) -> None:
        usual = {"task": "__main__:Wide", "algorithm": "dpsgd", "peers": 2, "optimizer": "momentum", "lr": 0.001}
        config = validated({**usual, "device": device, **options})
        self._events = [queue.Queue[ChunkEvent]() for _ in range(2)]
        self._parts = [assemble(config, peer, self._events[peer].put) for peer in range(2)]
        self.models = [each.algorithm.state.params for each in self._parts]
        self._locks = [ModelLock(model.device) for model in self.models]
        self._transfer, self._round = transfer, 0
        for each in self._parts:
            each.trainer.start()

    def train(self, rounds: int, *, computes: bool = True) -> Counter[str]:
        """Return what the device has counted during these rounds."""
        before = fake.counts.copy()
        for _ in range(rounds):
            self._run_round(computes)
            self._round += 1
        return fake.counts - before

    def _run_round(self, computes: bool) -> None:
        rounds = [each.algorithm.round(each.schedule.plan(self._round, i)) for i, each in enumerate(self._parts)]
        answers: list[Any] = [None, None]
        while True:
            steps = []
            for lock, generator, answer in zip(self._locks, rounds, answers, strict=True):
                with lock, torch.no_grad():
                    steps.append(advance(generator, answer))
            if isinstance(steps[0], Update):
                assert not steps[0].lost
                return
            answers = [self._answer(peer, steps[peer], steps[1 - peer], computes) for peer in range(2)]

    def _answer(self, peer: int, own: object, other: object, computes: bool) -> object:
        match own, other:
            case effects.Both(), effects.Both():
                return self._gradient(peer, computes), self._answer(peer, own.exchange, other.exchange, computes)
            case effects.Accumulate(), _:
                return self._gradient(peer, computes)
            case effects.Exchange(), effects.Exchange():
                return effects.Inbox({j: other.send[peer].clone() for j in own.send})
            case effects.Mix(), effects.Mix():
                pairs = {j: self._pair(peer, own, other) for j in own.send}
                return effects.MixResult(pairs, {}, frozenset(), frozenset(), has_closed=not pairs)
        return effects.Seconds(1.0, 0.0)

    def _pair(self, peer: int, own: effects.Mix, other: effects.Mix) -> effects.ModelPair:
        sent, headers = own.send[1 - peer], (own.headers[1 - peer], other.headers[peer])
        link = LinkModel()
        link.observe(self.models[0].nbytes, self._transfer)
        return effects.ModelPair(sent, other.send[peer].clone(), 0.5, 0, *headers, link)

    def _gradient(self, peer: int, computes: bool) -> effects.Accumulated:
        trainer = self._parts[peer].trainer
        if not computes:
            return effects.Accumulated(torch.zeros(0), 0, 0, 0.0, (), "test")
        trainer.open(self._round, self.models[peer], self._locks[peer], 0)
        while not (event := self._events[peer].get(timeout=60)).quota_done:
            assert event.error is None, event.error
        return trainer.close(self._round, "test")


def change(pair: Pair, rounds: int) -> Tensor:
    before = pair.models[0].to("cpu", copy=True)
    pair.train(rounds)
    return torch.stack([model.cpu() - before for model in pair.models])


def check_the_result_is_that_of_the_cpu() -> None:
    adam = {"optimizer": "adam", "partition": "shards"}
    mixed = {"mix_gradients": True}
    for transfer, options in ((0.0, {}), (8.0, {}), (3.0, {"wire_dtype": "int8"}), (3.0, adam), (0.0, mixed)):
        on_device = Pair(str(DEVICE), transfer, **options)
        assert not on_device.models[0].is_cpu
        result, expected = change(on_device, 6), change(Pair("cpu", transfer, **options), 6)
        assert (result - expected).norm() < 2e-2 * expected.norm(), options


def check_a_gradient_that_no_edge_carries_stays_on_the_device() -> None:
    pair = Pair(str(DEVICE), 40.0, wire_dtype="fp32", mix_gradients=True)
    pair.train(3)
    counts = pair.train(1)
    assert counts["to_host_bytes"] + counts["to_device_bytes"] < 0.2 * pair.models[0].nbytes, counts


def check_the_mixing_waits_for_the_memory_of_a_pass() -> None:
    def free_memory(seconds: float) -> None:
        waits.append(seconds)
        fake.settings.max_bytes = math.inf

    for transfer, options in ((0.0, {}), (8.0, {}), (0.0, {"max_staleness": 0})):
        pairs, waits = [Pair(str(DEVICE), transfer, **options) for _ in range(2)], list[float]()
        for pair in pairs:
            pair.train(4)
        pairs[0].train(1, computes=False)
        gc.collect()
        fake.settings.max_bytes = fake.counts["bytes"] + 4096
        with patch("grapevine.training.memory_wait.time", Mock(monotonic=time.monotonic, sleep=free_memory)):
            pairs[1].train(1, computes=False)
        assert waits
        assert (pairs[0].models[0] - pairs[1].models[0]).norm() < 1e-6, "the device rounds randomly"


def check_only_slices_are_copied_and_no_mixing_waits_for_a_pass() -> None:
    pair = Pair(str(DEVICE), 40.0, wire_dtype="fp32")
    pair.train(3)
    counts, whole = pair.train(1), pair.models[0].nbytes
    assert 0 < counts["to_host_bytes"] < 0.1 * whole, counts
    assert 0 < counts["to_device_bytes"] < 0.1 * whole, counts
    fake.work(3600.0)  # so this check must be the last one
    assert pair.train(1, computes=False)["to_device"] == 4, "each peer checks its slice, and mixes it"


if __name__ == "__main__":
    for name, check in [*globals().items()]:
        if name.startswith("check_"):
            check()
            print("passed", name)
