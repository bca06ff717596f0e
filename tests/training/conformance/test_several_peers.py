"""Tests what happens to the state of a task when several peers train it."""

import asyncio
import copy
from collections.abc import Mapping
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from threading import Event
from typing import Any

import numpy as np
import pytest
import torch

from grapevine.assembly.training import load_replica, optimizer_of
from grapevine.checkpoints.checkpoints import files_of
from grapevine.checkpoints.snapshot import read, unpack_tree
from grapevine.daemon.base_peer import BoundPorts
from grapevine.options.config import Config
from grapevine.tasks.final_state import CURRENT, FINAL
from grapevine.training.chunks.chunk import LocalGradientWorker
from grapevine.training.task import Task
from tests.checkpoints.packed import unpack
from tests.daemon.rig import Rig
from tests.training.conformance import idioms
from tests.training.conformance.compare import (
    assert_same,
    exported_file,
    file_of,
    settings_of,
    simulated_file,
    train,
)
from tests.training.conformance.global_model import GlobalModel
from tests.training.conformance.test_plain_state import Counting
from tests.training.model.test_fair_lock import SECONDS, wait_until
from tests.virtual.trainer import in_virtual_time

pytestmark = pytest.mark.slow


def virtual(task: type[Task], peers: int, **options: Any) -> Config:
    return settings_of(task, peers, **{"algorithm": "dpsgd", "chunks": 1, "chunk_seconds": 0.05} | options)


class Stateful(idioms.RegisteredEma):
    """Each forward pass adds 1/8 to the extra state."""

    layers = (idioms.SelfDistilled, idioms.Annealed, idioms.Centered)


@pytest.mark.parametrize(("fastest", "peers", "topology"), [(0, 3, "complete"), (2, 3, "complete"), (2, 4, "ring")])
@in_virtual_time
async def test_all_peers_save_the_state_of_the_most_trained_one(
    fastest: int, peers: int, topology: str, tmp_path: Path
) -> None:
    slow = tuple(f"{i}=3x" for i in range(peers) if i != fastest)
    settings = virtual(
        Stateful, peers, topology=topology, closing="first", straggler=slow, max_rounds=12, checkpoint=tmp_path
    )
    trained = await train(settings)
    own = [copy.deepcopy(peer.replica.task.saved_state(peer.replica.module)) for peer in trained]
    assert own[fastest]["2._extra_state"] > own[1]["2._extra_state"]
    files = [*map(file_of, trained)]
    for saved in files:
        torch.testing.assert_close(saved, files[0], rtol=0, atol=0)
    expected = {name: own[fastest][name] for name in ("2._extra_state", "1.teacher.weight", "ema.0.weight", "3.calls")}
    for source, saved in (("export", exported_file(settings)), ("the peers", files[0])):
        assert_same({name: saved[name] for name in expected}, expected, source)


@pytest.mark.parametrize("algorithm", ["dpsgd", "ring-all-reduce", "shared-batch", "relay"])
@in_virtual_time
async def test_a_joiner_gets_the_state(algorithm: str) -> None:
    options = {"closing": None, "max_rounds": 16, "chunk_seconds": 0.3, "min_peers": 2, "start_timeout": 2.0}
    rig = Rig(virtual(Stateful, 3, algorithm=algorithm, **options)).build()
    joiner = rig.peers[2]

    async def address_book(bound: BoundPorts) -> Mapping[int, str]:
        return {i: rig.network.address(i) for i in range(3)}

    task, module, states = joiner.replica.task, joiner.replica.module, []

    def record() -> None:
        states.append(copy.deepcopy(task.saved_state(module)))

    record()
    joiner.on_start.append(record)
    running = asyncio.gather(*(peer.run(address_book) for peer in rig.peers[:2]))
    while rig.peers[0].runner.master.rounds < 4 and not running.done():
        await asyncio.sleep(0.1)
    await asyncio.gather(joiner.run(address_book), running)
    untrained, joined = states
    assert joined["3.calls"] == 8 * (joined["2._extra_state"] - 1) >= 3
    for name in ("1.teacher.weight", "ema.0.weight"):
        assert not torch.equal(joined[name], untrained[name])
    assert_same(file_of(joiner), file_of(rig.peers[0]))


@pytest.mark.parametrize("partition", ["iid", "own"])
@in_virtual_time
async def test_a_joiner_gets_the_counter_and_the_frozen_layers(partition: str) -> None:
    options = {"closing": None, "max_rounds": 12, "chunk_seconds": 0.3, "min_peers": 2, "start_timeout": 2.0}
    rig = Rig(virtual(Counting, 3, partition=partition, **options)).build()
    joiner, seen = rig.peers[2], []
    task: Any = joiner.replica.task

    async def address_book(bound: BoundPorts) -> Mapping[int, str]:
        return {i: rig.network.address(i) for i in range(3)}

    joiner.on_start.append(lambda: seen.append((task.steps >= 3, task.net[0].bias.requires_grad, bool(task.norms))))
    running = asyncio.gather(*(peer.run(address_book) for peer in rig.peers[:2]))
    while rig.peers[0].runner.master.rounds < 4 and not running.done():
        await asyncio.sleep(0.1)
    await asyncio.gather(joiner.run(address_book), running)
    assert seen == [(True, False, partition == "iid")]


class FromSamples(idioms.Layers):
    layers = (idioms.ActNorm, idioms.Tracking, idioms.Centered)


@pytest.mark.parametrize("algorithm", ["ring-all-reduce", "shared-batch", "sync-sgd"])
@in_virtual_time
async def test_an_all_reduce_keeps_one_model_although_writes_depend_on_samples(algorithm: str) -> None:
    first, second = await train(virtual(FromSamples, 2, algorithm=algorithm, closing=None, chunks=2, lr=1e-9))
    assert min(first.totals.samples, second.totals.samples) > 0
    assert torch.equal(first.runner.master.params, second.runner.master.params)
    saved, start = file_of(first), FromSamples().model().state_dict()
    for name in ("1.scale", "2.bias", "3.center"):
        assert (saved[name] - start[name]).abs().max() > 0.01


class Decaying(idioms.OneCycle):
    def schedule(self, optimizer: torch.optim.Optimizer) -> Any:
        self.rates: list[float] = []
        optimizer.register_step_pre_hook(lambda *_: self.rates.append(optimizer.param_groups[0]["lr"]))
        return torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.5)


class DecayingInPostHook(Decaying, idioms.OneCycleInPostHook):
    pass


@pytest.mark.parametrize("local_steps", [1, 4])
@pytest.mark.parametrize("task", [Decaying, DecayingInPostHook])
@in_virtual_time
async def test_the_scheduler_of_a_straggler_follows_the_run(task: type[Task], local_steps: int) -> None:
    options = {"closing": "first", "straggler": ("1=3x",), "local_steps": local_steps, "max_rounds": 24 // local_steps}
    peers = await train(virtual(task, 2, **options))
    fast, slow = (vars(peer.replica.task)["rates"] for peer in peers)
    assert fast == [0.5**step / 32 for step in range(24)]
    assert len(slow) < 12
    assert slow[-1] in fast[-4:]


@pytest.mark.parametrize("algorithm", ["dpsgd", "ring-all-reduce", "diloco"])
@in_virtual_time
async def test_the_simulator_saves_the_file_of_real_peers(algorithm: str) -> None:
    steps = {"local_steps": 2, "max_rounds": 3} if algorithm == "diloco" else {}
    settings = virtual(idioms.Everything, 3, algorithm=algorithm, chunks=2, **steps)
    expected = simulated_file(settings)
    for peer in await train(settings):
        assert_same(file_of(peer), expected)


def test_simulated_peers_do_not_share_a_global_model() -> None:
    assert_same(simulated_file(virtual(GlobalModel, 3)), simulated_file(virtual(idioms.ClipsSelfNet, 3)))


@pytest.mark.parametrize("partition", ["iid", "own"])
@in_virtual_time
async def test_a_private_site_keeps_its_registered_state_to_itself(partition: str, tmp_path: Path) -> None:
    rig = Rig(virtual(Stateful, 2, partition=partition, local_steps=2, checkpoint=tmp_path)).build()
    peer, running = rig.peers[0], asyncio.create_task(rig.run())
    while peer.runner.master.rounds < 2:
        await asyncio.sleep(0.01)
    snapshot = await peer.complete_snapshot()
    assert snapshot is not None
    await running
    sent = [unpack(snapshot.numpy().tobytes()).task_state]
    for question in (CURRENT, FINAL):
        reply = await peer.answer(question)
        assert reply is not None
        sent.append(unpack_tree(reply.numpy().tobytes()))
    for state in sent:
        assert "1.teacher.weight" in state["module"]
        assert ("registered" in state) == (len(state["tensors"]) > len(state["module"])) == (partition == "iid")
    assert "ema" in read(files_of(tmp_path, 0)[-1]).task_state["registered"]
    first, second = (file_of(each)["ema.0.weight"] for each in rig.peers)
    assert torch.equal(first, second) == (partition == "iid")


@pytest.mark.parametrize(
    ("task", "waits"),
    [
        (idioms.SelfNet, False),
        (idioms.OwnParameters, False),
        (idioms.OneCycle, False),
        (idioms.RegisteredEma, False),
        (idioms.AssignsInOptimizer, False),
        (idioms.ClipsSelfNet, True),
        (idioms.TeacherInPostHook, True),
        (idioms.StoredStateDict, True),
        (GlobalModel, True),
    ],
)
def test_a_step_waits_for_a_pass_only_if_it_can_reach_the_module(task: type[Task], waits: bool) -> None:
    replica = load_replica(settings := settings_of(task, 2))
    model, has_begun, may_end = replica.model, Event(), Event()
    optimizer = optimizer_of(settings, replica, params := model.vector.clone())
    worker, start = LocalGradientWorker(replica.task, model, replica.train_data), params.clone()
    worker.load(params)
    gradient = worker.compute(np.arange(8)).gradient.clone()

    def pause(*_: object) -> None:
        has_begun.set()
        may_end.wait(2 * SECONDS)

    replica.module.register_forward_pre_hook(pause)
    with ThreadPoolExecutor(2) as threads:
        try:
            chunk = threads.submit(worker.compute, np.arange(8))
            assert has_begun.wait(SECONDS)
            step = threads.submit(optimizer.step, gradient.clone(), 0)
            wait_until(lambda: step.done() or model.lock.is_awaited)
            assert step.done() != waits
        finally:
            may_end.set()
    step.result()
    assert torch.equal(chunk.result().gradient, gradient)
    assert not torch.equal(params, start)
