"""Tests that a restarted peer copies the state of a neighbour, and then takes part again. The state has the model, the round and the number
of samples so far.
"""

import asyncio
import copy
from pathlib import Path

import pytest
import torch

from grapevine.checkpoints.checkpoints import files_of
from grapevine.checkpoints.snapshot import Snapshot
from grapevine.daemon.snapshots import Snapshots
from grapevine.tasks.peer import TaskPeer
from grapevine.training.chunks.trainer import Trainer
from tests.checkpoints.packed import unpack
from tests.daemon.rig import Rig, config, grpc_transport
from tests.virtual.trainer import SwitchableTask

RESTARTED = 2


async def _until_round(peer: TaskPeer, round: int) -> None:
    while peer.state != "training" or peer.runner.totals.round < round:
        await asyncio.sleep(0.005)


class Restarts:
    """A running cluster in which a test stops or kills a peer. Then it can start a new process for this peer, with the same address."""

    def __init__(self, **values: object) -> None:
        settings = {"chunks": 1, "chunk_seconds": 0.008, "max_rounds": None, **values}
        self.rig = Rig(config(**settings), "grpc").build()
        self.running = asyncio.create_task(self.rig.run())

    async def end(self, peer: int, *, killed: bool) -> None:
        """Stop a peer after its round 10. killed: it sends no message about its exit."""
        await _until_round(self.rig.peers[peer], 10)
        if killed:
            self.rig.transports[peer].send_members = lambda peer, members, *, at_once: False  # type: ignore[method-assign]
        self.rig.peers[peer].request_stop("a test")
        await asyncio.wait([task for task in asyncio.all_tasks() if task.get_name() == f"peer-{peer}"])

    def start(self, peer: int) -> tuple[TaskPeer, asyncio.Task[object]]:
        address = self.rig._addresses[peer]
        new = TaskPeer(self.rig.config, peer, lambda new: grpc_transport(new, address))
        self.rig.peers[peer] = new
        return new, asyncio.create_task(new.run(self.rig.address_book))

    async def wait_for_others(self, peer: int) -> None:
        """Wait until each of the other peers has finished 10 more rounds."""
        others = [other for other in self.rig.peers if other.peer != peer]
        await asyncio.gather(*(_until_round(other, other.runner.totals.round + 10) for other in others))

    async def stop(self, *others: asyncio.Task[object]) -> None:
        for peer in self.rig.peers:
            peer.request_stop("the test is over")
        await asyncio.gather(self.running, *others)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("algorithm", "closing", "killed"),
    [
        ("dpsgd", "first", True),
        ("dpsgd", "barrier", False),
        ("ad-psgd", "none", True),
        pytest.param("async-sgd", "none", True, marks=pytest.mark.nightly),
    ],
)
async def test_a_restarted_peer_continues_with_the_state_of_a_neighbour(
    algorithm: str, closing: str, killed: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    """At the end, the learning rate is 0. So the peers only mix, and their models must become equal."""
    run = Restarts(algorithm=algorithm, closing=closing, task="tests.virtual.trainer:SwitchableTask")
    others = [peer for peer in run.rig.peers if peer.peer != RESTARTED]
    await run.end(RESTARTED, killed=killed)
    await run.wait_for_others(RESTARTED)
    rounds = min(peer.runner.totals.round for peer in others)
    clock = others[0].status().samples_clock
    exchanged = [peer.runner.exchanges.number[RESTARTED] for peer in others]
    new, task = run.start(RESTARTED)
    while new.state != "training":
        await asyncio.sleep(0.001)
    assert new.resumed
    assert new.status().samples_clock >= clock // 2
    assert new.status().round >= rounds - 2
    await asyncio.gather(*(_until_round(peer, peer.runner.totals.round + 15) for peer in run.rig.peers))
    for peer, before in zip(others, exchanged, strict=True):
        if RESTARTED in peer.control.neighbors.wanted:
            async with asyncio.timeout(30):  # the restarted peer mixes with its neighbours again
                while peer.runner.exchanges.number[RESTARTED] <= before + 5:
                    await asyncio.sleep(0.005)
    assert all(peer.control.coordination.is_alive(RESTARTED) for peer in others)
    monkeypatch.setattr(SwitchableTask, "trains", False)
    await asyncio.gather(*(_until_round(peer, peer.runner.totals.round + 15) for peer in run.rig.peers))
    async with asyncio.timeout(30):  # on a busy computer, an exchange takes several rounds
        while torch.stack([peer.runner.master.params for peer in run.rig.peers]).std(dim=0).max() >= 0.02:
            await asyncio.sleep(0.005)
    await run.stop(task)


@pytest.mark.slow
async def test_without_common_rounds_a_restarted_peer_does_not_repeat_its_data() -> None:
    run = Restarts(algorithm="ad-psgd")
    await run.end(RESTARTED, killed=False)
    await run.wait_for_others(RESTARTED)
    new, task = run.start(RESTARTED)
    while new.state != "training":
        await asyncio.sleep(0.001)
    assert isinstance(new.parts.trainer, Trainer)
    assert new.parts.trainer._stream.position >= 10 * run.rig.config.batch_size // 2
    await run.stop(task)


@pytest.mark.slow
@pytest.mark.parametrize(("algorithm", "optimizer"), [("dpsgd", "adamw"), ("qg-dsgdm", "sgd")])
async def test_a_joining_peer_has_the_optimizer_and_the_algorithm_state_of_a_neighbour(
    algorithm: str, optimizer: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    run = Restarts(algorithm=algorithm, optimizer=optimizer, lr=0.01)
    await run.end(RESTARTED, killed=True)
    received = []
    restore = Snapshots.restore

    async def restored(self: Snapshots, snapshot: Snapshot) -> None:
        sent = copy.deepcopy(snapshot)  # the optimizer takes over its tensors, and the first round changes them
        await restore(self, snapshot)
        live = unpack((await self.take()).numpy().tobytes())
        received.append((sent, copy.deepcopy((live.optimizer, live.algorithm))))

    monkeypatch.setattr(Snapshots, "restore", restored)
    new, task = run.start(RESTARTED)
    while new.state != "training":
        await asyncio.sleep(0.001)
    ((snapshot, (state, kept)),) = received
    assert snapshot.peer != RESTARTED
    if optimizer == "adamw":
        assert state["state"][0]["step"] >= 10
        assert torch.equal(state["state"][0]["exp_avg_sq"], snapshot.optimizer["state"][0]["exp_avg_sq"])
    else:
        assert kept["momentum"].any()
        assert torch.equal(kept["momentum"], snapshot.algorithm["momentum"])
    await run.stop(task)


@pytest.mark.slow
async def test_a_joining_peer_can_be_stopped_while_it_waits_for_a_snapshot(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    run = Restarts(algorithm="dpsgd")
    await run.end(RESTARTED, killed=True)
    requested = asyncio.Event()

    async def long_round(self: Snapshots) -> torch.Tensor:
        requested.set()
        await asyncio.Event().wait()
        raise AssertionError

    monkeypatch.setattr(Snapshots, "next", long_round)
    new, task = run.start(RESTARTED)
    await requested.wait()
    new.request_stop("a test")
    async with asyncio.timeout(10):
        await task
    assert new.state != "training"
    await run.stop()


async def test_a_peer_that_has_ended_its_training_refuses_a_snapshot_at_once() -> None:
    rig = Rig(config(peers=2, max_rounds=1))
    await rig.run()
    async with asyncio.timeout(30):
        assert await rig.peers[0].snapshots.next() is None


@pytest.mark.slow
async def test_a_joining_peer_keeps_its_checkpoints_of_a_later_state(tmp_path: Path) -> None:
    run = Restarts(algorithm="dpsgd", checkpoint=tmp_path, checkpoint_every=0.05)
    while not files_of(tmp_path, RESTARTED):
        await asyncio.sleep(0.01)
    await run.end(RESTARTED, killed=True)
    newest = files_of(tmp_path, RESTARTED)[-1]
    later = newest.with_stem("9" * 15)
    newest.rename(later)
    new, task = run.start(RESTARTED)
    while new.state != "training":
        await asyncio.sleep(0.001)
    assert "with the model of peer" in new.resumed
    assert (tmp_path / f"peer-{RESTARTED}-old-1" / later.name).is_file()
    await run.stop(task)
