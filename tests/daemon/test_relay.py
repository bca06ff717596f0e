"""Tests the relay algorithm with real daemons, which all run in one process."""

import asyncio
from collections.abc import Iterable

import pytest
import torch

from grapevine.gossip.algorithms.relay import RelaySGD
from grapevine.gossip.core.broadcast import Data, encode
from grapevine.members.digest import ALONE_ROUNDS
from grapevine.system.exit_codes import Fatal
from grapevine.tasks.peer import TaskPeer
from tests.daemon.rig import Rig, config
from tests.daemon.test_joining import Machines, run_in_virtual_time
from tests.daemon.test_metrics import scrape
from tests.transport.faulty import FaultyWiring
from tests.virtual.loop import VirtualLoop
from tests.virtual.trainer import run_peers


def models(peers: Iterable[TaskPeer]) -> torch.Tensor:
    """Return the model of each peer [n, d], so that a test can compare them.

    The result contains all changes that have arrived, but not the peer's own changes that it has not sent yet."""
    found = []
    for peer in peers:
        algorithm = peer.parts.algorithm
        assert isinstance(algorithm, RelaySGD)
        model = algorithm.model_to_share()
        algorithm.relay.add(model, algorithm.take_arrived())
        found.append(model)
    return torch.stack(found)


@pytest.mark.slow
def test_all_peers_train_the_same_model() -> None:
    """The peers do not finish at the same time. After its last batch, each peer still receives the remaining changes of all others."""

    async def train(loop: VirtualLoop) -> None:
        rig = Rig(config(algorithm="relay", max_rounds=30, lr=0.05, chunks=1, chunk_seconds=0.02))
        rig.build()
        before = models(rig.peers)
        summaries = await rig.run()
        assert [summary.rounds for summary in summaries] == [30] * 4
        assert scrape(rig.peers[0].metrics)["grapevine_neighbor_messages_behind"] == {("1",): 0, ("3",): 0}
        assert [link.messages_behind for link in rig.peers[0].links()] == [0, 0]
        after = models(rig.peers)
        assert float((after - after[0]).abs().max()) < 1e-5
        assert float((after[0] - before[0]).norm()) > 1.0

    run_peers(train)


@pytest.mark.slow
def test_slow_peer_does_not_delay_the_others() -> None:
    """Peer 0 is ten times slower. The other peers must make as many steps as without it."""
    settings = config(algorithm="relay", max_seconds=2.0, max_rounds=None, chunk_seconds=0.005, straggler=["0=10x"])
    slow, *others = run_peers(lambda _: Rig(settings).run())
    assert min(summary.rounds for summary in others) > 90  # 100 rounds of 20 ms fit into 2 s
    assert 8 <= slow.rounds <= 10


@pytest.mark.slow
def test_the_model_of_a_slow_peer_is_as_good_as_the_others() -> None:
    """Peer 0 is four times slower. During the training, its model must not differ more from the mean than the models of the others."""

    async def train(loop: VirtualLoop) -> list[float]:
        values = {"max_seconds": 3.0, "max_rounds": None, "chunks": 1, "chunk_seconds": 0.02, "straggler": ["0=4x"]}
        rig = Rig(config(algorithm="relay", lr=0.05, **values)).build()
        running = asyncio.create_task(rig.run())
        distances = []
        while not running.done():
            await asyncio.sleep(0.05)
            found = torch.stack([peer.runner.master.params.clone() for peer in rig.peers])
            distances.append((found - found.mean(dim=0)).norm(dim=1))
        await running
        return [float(distance) for distance in torch.stack(distances).mean(dim=0)]

    slow, *others = run_peers(train)
    assert 0 < slow < 2 * max(others)


@pytest.mark.slow
def test_a_peer_that_sends_invalid_messages_loses_its_links_and_the_others_continue(
    caplog: pytest.LogCaptureFixture,
) -> None:
    """Peer 0 sends two invalid messages to peer 1. Each time, peer 1 closes the connection and logs the reason once."""

    async def train(loop: VirtualLoop) -> list[int]:
        rig = Rig(config(algorithm="relay", max_seconds=5.0, max_rounds=None, chunks=1, chunk_seconds=0.02)).build()
        for at, data in ((1.0, b"garbage"), (3.0, encode(Data(bytes(16), 1, b"no change")))):
            loop.call_at(loop.time() + at, rig.transports[0].send, 1, data)
        return [summary.rounds for summary in await rig.run()]

    assert min(run_peers(train)) > 90
    lost = [record.getMessage() for record in caplog.records if "lost its link" in record.getMessage()]
    for reason in ("it sent an invalid message", "it sent an invalid change"):
        assert lost.count(f"peer 1 lost its link to peer 0: {reason}") == 1


@pytest.mark.slow
def test_a_peer_without_a_reachable_neighbor_logs_it_and_trains_alone(caplog: pytest.LogCaptureFixture) -> None:
    async def train(loop: VirtualLoop) -> None:
        rig = Rig(config(algorithm="relay", max_seconds=4.0, max_rounds=None, chunks=1, chunk_seconds=0.02)).build()
        wiring = rig.network.wiring = FaultyWiring()
        for neighbor in (1, 2, 3):
            loop.call_at(loop.time() + 1.0, wiring.cut, 0, neighbor)
            loop.call_at(loop.time() + 3.0, wiring.heal, 0, neighbor)
        alone = loop.create_future()
        loop.call_at(loop.time() + 2.5, lambda: alone.set_result(rig.peers[0].status().rounds_alone))
        await rig.run()
        assert alone.result() > ALONE_ROUNDS
        assert rig.peers[0].status().rounds_alone == 0

    run_peers(train)
    log_lines = [record.getMessage() for record in caplog.records]
    assert log_lines.count("peer 0 trains alone until it can reach a neighbour again") == 1


@pytest.mark.slow
@pytest.mark.parametrize(("option", "default", "other_value"), [("lr", 0.02, 0.5), ("optimizer", "sgd", "adamw")])
def test_peers_with_different_learning_rates_or_optimizers_are_rejected(
    option: str, default: object, other_value: object
) -> None:
    settings = config(algorithm="relay", peers=2, chunks=1, chunk_seconds=0.02)
    rig = Rig(settings, configs={1: settings.model_copy(update={option: other_value})})
    with pytest.raises(Fatal) as error:
        run_peers(lambda _: rig.run())
    assert error.value.message in (
        f"peer 0: peer 1 has --{option} {other_value}, but this peer has --{option} {default}",
        f"peer 1: peer 0 has --{option} {default}, but this peer has --{option} {other_value}",
    )


@pytest.mark.slow
def test_the_survivors_of_a_divided_ring_connect_again() -> None:
    """Peers 0 and 3 of a ring of six stop. The others then form two parts without a connection, and must create a new one."""

    async def scene() -> None:
        machines = Machines(algorithm="relay", peers=6, chunk_seconds=0.02)
        for slot in range(6):
            machines.start(slot)
        await machines.until_rounds()
        for slot in (0, 3):
            machines.transports[slot].kill()
            machines.running[slot].cancel()
        await asyncio.sleep(3)
        survivors = [machines.peers[slot] for slot in (1, 2, 4, 5)]
        for peer in survivors:
            peer.request_stop("the test is over")
        await asyncio.wait(machines.running)
        after = models(survivors)
        assert float((after - after[0]).abs().max()) < 1e-5

    run_in_virtual_time(scene())


@pytest.mark.slow
def test_a_machine_that_accepts_no_connections_takes_part() -> None:
    async def scene() -> None:
        machines = Machines(algorithm="relay", peers=3, min_peers=2, chunk_seconds=0.02)
        for slot in (0, 1):
            machines.start(slot)
        await machines.until_rounds()
        unreachable = machines.start(2)
        await asyncio.sleep(0.01)
        del machines.network.listening["memory:2"]
        await machines.until_rounds()
        assert set(machines.transports[2].linked()) == {0, 1}
        assert "with the model of peer" in unreachable.resumed
        await machines.stop()

    run_in_virtual_time(scene())


@pytest.mark.slow
def test_memory_for_messages_is_bounded_during_a_long_batch() -> None:
    """Peer 0 makes a pause of ten seconds during a batch, while the others send 600 messages. It must not store them all separately. At the
    end, it must have applied all of them."""

    async def train(loop: VirtualLoop) -> int:
        limits = {"peers": 3, "max_seconds": 12.0, "max_rounds": None}
        rig = Rig(
            config(algorithm="relay", chunks=1, chunk_seconds=0.03, straggler=["0=pause:10s@1s"], **limits)
        ).build()
        slow = rig.peers[0].parts.algorithm
        assert isinstance(slow, RelaySGD)
        max_waiting = 0

        def observe() -> None:
            nonlocal max_waiting
            max_waiting = max(max_waiting, len(slow._arrived))
            loop.call_later(0.1, observe)

        observe()
        await rig.run()
        after = models(rig.peers)
        assert float((after - after[0]).abs().max()) < 1e-4
        return max_waiting

    assert 32 < run_peers(train) <= 65
