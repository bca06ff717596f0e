"""Tests the start of a run, peers that join it later, and two processes that both want to be the same peer.

The peers run in virtual time.
"""

import asyncio
import logging
from collections.abc import Coroutine, Mapping
from functools import partial
from pathlib import Path
from typing import Any

import pytest
import torch
from torch import nn

from grapevine.daemon.base_peer import BoundPorts
from grapevine.gossip.core.coordination import Status
from grapevine.gossip.core.round import RoundReport
from grapevine.monitoring.report.figures import PeerSummary
from grapevine.options.config import validated
from grapevine.system.exit_codes import ExitCode, Fatal
from grapevine.tasks.peer import TaskPeer
from tests.daemon.rig import config
from tests.daemon.tasks import NUM_INPUTS, Linear
from tests.transport.memory import MemoryNetwork, MemoryTransport
from tests.virtual.loop import VirtualLoop
from tests.virtual.trainer import SwitchableTask, run_peers

Running = asyncio.Task[PeerSummary]


class Machines:
    """Peers that a test starts one by one. Each peer expects the others at their default addresses."""

    def __init__(self, **values: object) -> None:
        settings = {"peers": 5, "max_rounds": None, "chunks": 1, "chunk_seconds": 0.1, "start_timeout": 20.0, **values}
        self.config = config(**settings)
        self.network = MemoryNetwork()
        self.peers: list[TaskPeer] = []
        self.transports: list[MemoryTransport] = []
        self.running: list[Running] = []

    def start(self, slot: int, listen: str | None = None, **values: object) -> TaskPeer:
        """Start the peer with the number `slot`.

        listen: its address, if it is not the default one. values: options that get other values."""
        peer = TaskPeer(
            self.config.model_copy(update=values), slot, lambda peer: self.network.transport_of(peer, listen)
        )

        async def addresses(bound: BoundPorts) -> Mapping[int, str]:
            return {i: MemoryNetwork.address(i) for i in range(self.config.peers)} | {slot: bound.address}

        self.peers.append(peer)
        assert isinstance(peer.transport, MemoryTransport)
        self.transports.append(peer.transport)
        self.running.append(asyncio.create_task(peer.run(addresses)))
        return peer

    async def until_rounds(self, number: int = 5) -> None:
        """Wait until each running peer has finished `number` more rounds."""
        peers = [peer for peer, running in zip(self.peers, self.running, strict=True) if not running.done()]
        goals = {peer: (peer.runner.totals.rounds if peer.state == "training" else 0) + number for peer in peers}
        async with asyncio.timeout(100):
            while any(peer.state != "training" or peer.runner.totals.rounds < goals[peer] for peer in peers):
                await asyncio.sleep(0.01)

    async def stop(self) -> None:
        for peer in self.peers:
            peer.request_stop("the test is over")
        await asyncio.wait(self.running)


def run_in_virtual_time(scene: Coroutine[Any, Any, None]) -> None:
    async def main(loop: VirtualLoop) -> None:
        async with asyncio.timeout(300):
            await scene

    run_peers(main)


@pytest.mark.slow
def test_a_run_begins_without_a_machine_that_is_off_and_it_joins_later() -> None:
    async def scene() -> None:
        machines = Machines()
        for slot in (0, 1, 3, 4):
            machines.start(slot)
        await asyncio.sleep(19.5)
        assert {peer.state for peer in machines.peers} == {"ready"}, "the missing peer may still start"
        await machines.until_rounds()
        assert asyncio.get_running_loop().time() < 22
        assert not any(peer.resumed for peer in machines.peers)
        assert all(list(peer.invitation().empty_slots) == [2] for peer in machines.peers)
        late = machines.start(2)
        await machines.until_rounds()
        assert "with the model of peer" in late.resumed
        for peer in machines.peers:
            assert all(peer.control.coordination.status(slot) is Status.ALIVE for slot in range(5))
        await machines.stop()

    run_in_virtual_time(scene())


@pytest.mark.slow
def test_a_run_begins_as_soon_as_min_peers_are_there() -> None:
    async def scene() -> None:
        machines = Machines(min_peers=2)
        machines.start(3)
        await asyncio.sleep(5)
        assert machines.peers[0].state != "training"
        machines.start(4)
        await machines.until_rounds()
        assert asyncio.get_running_loop().time() < 8
        await machines.stop()

    run_in_virtual_time(scene())


def test_with_checkpoints_min_peers_wait_and_name_the_absent_peer(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    async def scene() -> None:
        machines = Machines(peers=2, min_peers=1, checkpoint=tmp_path)
        peer = machines.start(0)
        await asyncio.sleep(19)
        assert peer.state == "starting"
        assert caplog.text.count("(--start-timeout) for peer 1, which may have a newer checkpoint") == 1
        await machines.until_rounds(1)
        assert asyncio.get_running_loop().time() < 22
        await machines.stop()

    run_in_virtual_time(scene())


@pytest.mark.slow
def test_a_late_peer_names_the_neighbor_that_sends_no_model(caplog: pytest.LogCaptureFixture) -> None:
    async def scene() -> None:
        machines = Machines(peers=2, min_peers=1, chunk_seconds=50.0)
        machines.start(0)
        await asyncio.sleep(5)
        late = machines.start(1)
        await asyncio.sleep(25)
        assert late.state == "starting"
        assert caplog.text.count("peer 1 waits up to 300 s (--round-timeout) for the model of peer 0") == 1
        await machines.until_rounds(1)
        await machines.stop()

    run_in_virtual_time(scene())


@pytest.mark.slow
def test_a_run_does_not_start_with_half_of_the_peers() -> None:
    """Only two of four peers start. They must not begin to train, because the other two could also begin alone. Then there would be two
    models."""

    async def scene() -> None:
        machines = Machines(peers=4)
        for slot in (0, 1):
            machines.start(slot)
        await asyncio.wait(machines.running)
        for running in machines.running:
            error = running.exception()
            assert isinstance(error, Fatal)
            assert error.code is ExitCode.ABSENT
            assert "did not appear within 20 s" in error.message

    run_in_virtual_time(scene())


def patient_machines(**values: object) -> Machines:
    """Return peers without `--start-timeout`."""
    machines = Machines(**values)
    machines.config = validated(machines.config.model_dump(exclude_unset=True, exclude={"start_timeout"}))
    return machines


@pytest.mark.slow
def test_a_peer_waits_for_late_peers_and_does_not_count_that_time(caplog: pytest.LogCaptureFixture) -> None:
    async def scene() -> None:
        machines = patient_machines(peers=3, max_seconds=3.0)
        first = machines.start(0)
        await asyncio.sleep(220)
        machines.start(1)
        await asyncio.sleep(20)
        assert first.state != "training", "the majority gives the last peer the whole timeout"
        machines.start(2)
        summaries = await asyncio.gather(*machines.running)
        assert all(3.0 <= each.seconds < 6.0 and each.rounds > 5 for each in summaries)

    run_in_virtual_time(scene())
    notices = [each for each in caplog.messages if "has waited" in each]
    assert [each.split()[4] for each in notices] == ["30", "90", "210"]
    assert f"for peer 1 ({MemoryNetwork.address(1)}), peer 2 ({MemoryNetwork.address(2)}): no answer yet" in notices[0]


@pytest.mark.slow
def test_a_majority_that_forms_late_begins_without_the_others() -> None:
    async def scene() -> None:
        machines = patient_machines(peers=5)
        for slot in (0, 2):  # they are no neighbours
            machines.start(slot)
        await asyncio.sleep(130)
        machines.start(3)
        await machines.until_rounds()
        assert not any(each.done() for each in machines.running)
        await machines.stop()

    run_in_virtual_time(scene())


@pytest.mark.slow
def test_a_patient_peer_reports_strangers_rarely_and_gives_up_in_the_end(
    caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def scene() -> None:
        machines, loop = patient_machines(peers=2, addresses=["first:7000"]), asyncio.get_running_loop()
        monkeypatch.setattr("grapevine.daemon.joining.LONGEST_WAIT_SECONDS", 150.0)
        monkeypatch.setattr(MemoryTransport, "num_unauthenticated", lambda _: int(loop.time()))
        machines.start(0)
        with pytest.raises(Fatal, match="did not appear within 150 s"):
            await machines.running[0]

    run_in_virtual_time(scene())
    assert caplog.text.count("without the secret of this cluster") == 3


def test_both_peers_name_the_layer_that_differs(monkeypatch: pytest.MonkeyPatch) -> None:
    async def scene() -> None:
        machines = Machines(peers=2)
        for slot, width in enumerate((3, 5)):
            monkeypatch.setattr(
                Linear, "model", lambda _, width=width: nn.Sequential(nn.Linear(NUM_INPUTS, width), nn.Linear(width, 1))
            )
            machines.start(slot)
        for running, (own, other) in zip(machines.running, [(3, 5), (5, 3)], strict=True):
            with pytest.raises(Fatal) as raised:
                await running
            shapes = f"0.weight with shape [{other}, {NUM_INPUTS}] (float32), but this peer has 0.weight with shape [{own}, {NUM_INPUTS}]"
            assert shapes in raised.value.message

    run_in_virtual_time(scene())


@pytest.mark.slow
def test_an_empty_slot_returns_its_mixing_weight(monkeypatch: pytest.MonkeyPatch) -> None:
    """Four of five peers train for some rounds, and then only average their models. The weight of the missing fifth peer must go to the
    others. Otherwise the mean of the models would shrink."""

    async def scene() -> None:
        monkeypatch.setattr(SwitchableTask, "trains", True)
        machines = Machines(task="tests.virtual.trainer:SwitchableTask", closing="barrier", min_peers=4)
        models: dict[int, list[torch.Tensor]] = {}
        for slot in (0, 1, 3, 4):
            peer = machines.start(slot)
            peer.monitor.round = partial(_keep, models, peer)  # type: ignore[method-assign]
        await machines.until_rounds()
        monkeypatch.setattr(SwitchableTask, "trains", False)
        first = max(models) + 2  # the current rounds may still apply a gradient
        await machines.until_rounds(10)
        await machines.stop()
        mixed = [torch.stack(models[k]) for k in range(first, first + 5)]
        assert all(len(vectors) == 4 for vectors in mixed)
        assert (mixed[0] - mixed[0].mean(0)).abs().max() > 1e-3, "the models must differ, or the test proves nothing"
        for vectors in mixed:
            torch.testing.assert_close(vectors.mean(0), mixed[0].mean(0), rtol=1e-5, atol=1e-6)

    run_in_virtual_time(scene())


def _keep(models: dict[int, list[torch.Tensor]], peer: TaskPeer, report: RoundReport) -> None:
    models.setdefault(report.round, []).append(peer.runner.master.params.clone())


@pytest.mark.slow
@pytest.mark.parametrize("slot", [0, 4], ids=["lowest", "highest"])
def test_a_restarted_peer_may_have_another_address(slot: int) -> None:
    """Of two neighbours, the one with the lower id connects to the other one. So the peer with the highest id must send its new address to
    its neighbours."""

    async def scene() -> None:
        machines = Machines()
        for i in range(5):
            machines.start(i)
        await machines.until_rounds()
        machines.peers[slot].request_stop("a test")
        await machines.running[slot]
        moved = machines.start(slot, listen="memory:elsewhere")
        await machines.until_rounds()
        for peer in machines.peers:
            if peer.state == "training":
                assert peer.control.neighbors.addresses[slot] == "memory:elsewhere"
        assert set(moved.control.neighbors.wanted) == set(machines.transports[-1].linked())
        await machines.stop()

    run_in_virtual_time(scene())


@pytest.mark.slow
@pytest.mark.parametrize("slot", [0, 4])
def test_a_second_process_for_a_slot_stops_and_the_run_continues(slot: int, caplog: pytest.LogCaptureFixture) -> None:
    async def scene() -> None:
        machines = Machines()
        for i in range(5):
            machines.start(i)
        await machines.until_rounds()
        caplog.set_level(logging.WARNING)
        machines.start(slot, listen="memory:elsewhere")
        with pytest.raises(Fatal, match=f"another process has this id and is at memory:{slot}") as ended:
            await machines.running[-1]
        assert ended.value.code is ExitCode.REFUSED
        await machines.until_rounds()
        for peer in machines.peers[:5]:
            assert peer.control.coordination.members.own.incarnation == 0
            assert not peer.runner.totals.edges_lost
            assert not peer.invitation().empty_slots
        await machines.stop()

    run_in_virtual_time(scene())


@pytest.mark.slow
def test_a_disconnected_process_stops_if_another_one_has_taken_its_slot() -> None:
    """The connections of peer 2 break, and a new process becomes peer 2. Then the old process can connect again. It must detect the new one
    and stop."""

    async def scene() -> None:
        from tests.transport.faulty import FaultyWiring

        machines = Machines()
        wiring = machines.network.wiring = FaultyWiring()
        for i in range(5):
            machines.start(i)
        await machines.until_rounds()
        old = machines.network.listening.pop("memory:2")
        for i in (0, 1, 3, 4):
            wiring.cut(2, i)
        await asyncio.sleep(1)
        for i in (0, 1, 3, 4):
            wiring.heal(2, i)
        new = machines.start(2, listen="memory:elsewhere")
        while new.state != "training":  # the old process can detect it from now on
            await asyncio.sleep(0.01)
        machines.network.listening["memory:2"] = old
        with pytest.raises(Fatal, match="another process has this id and is at memory:elsewhere"):
            await machines.running[2]
        await machines.until_rounds()
        assert new.state == "training"
        await machines.stop()

    run_in_virtual_time(scene())


@pytest.mark.slow
def test_only_the_machine_with_wrong_options_stops(caplog: pytest.LogCaptureFixture) -> None:
    async def scene() -> None:
        machines = Machines(peers=4, topology="complete", min_peers=3)
        machines.start(0)
        machines.start(2)
        machines.start(1, lr=0.5)
        await asyncio.sleep(0.5)
        machines.start(3)
        with pytest.raises(Fatal, match=r"peer 1: peer 0 has --lr 0\.02, but this peer has --lr 0\.5") as ended:
            await machines.running[2]
        assert ended.value.code is ExitCode.REFUSED
        await machines.until_rounds()
        assert [running.done() for running in machines.running] == [False, False, True, False]
        assert "peer 0 has no link to peer 1: peer 1 has --lr 0.5, but this peer has --lr 0.02" in caplog.text
        await machines.stop()

    with caplog.at_level(logging.WARNING):
        run_in_virtual_time(scene())


@pytest.mark.slow
def test_a_restarted_peer_never_trains_beside_the_others(monkeypatch: pytest.MonkeyPatch) -> None:
    """With `--min-peers 1`, a peer may begin to train alone. Peer 1 starts while peer 0 trains. Peer 0 responds, but they can't connect
    yet. So peer 1 must wait, and must not begin with a separate model."""

    async def scene() -> None:
        from tests.transport.faulty import FaultyWiring

        machines = Machines(peers=2, min_peers=1)
        machines.start(0)
        await machines.until_rounds()
        assert asyncio.get_running_loop().time() < 5, "the first peer starts alone"
        wiring = machines.network.wiring = FaultyWiring()
        wiring.cut(0, 1)
        late = machines.start(1)
        await asyncio.sleep(5)
        assert late.state == "starting"
        wiring.heal(0, 1)
        await machines.until_rounds()
        assert "with the model of peer 0" in late.resumed
        await machines.stop()

    run_in_virtual_time(scene())


def test_a_peer_waits_for_its_only_neighbor_if_another_machine_has_the_address() -> None:
    async def scene() -> None:
        machines = Machines(peers=2)
        first = machines.start(0)
        await asyncio.sleep(1)
        first.control.on_refused(1, "peer", "another peer than the expected one answers at memory:1")
        await asyncio.sleep(1)
        machines.start(1, listen="memory:elsewhere")
        await machines.until_rounds()
        assert not any(running.done() for running in machines.running)
        await machines.stop()

    run_in_virtual_time(scene())


@pytest.mark.slow
def test_a_new_process_waits_until_the_earlier_one_has_left() -> None:
    """A second process starts as peer 0 while the first one still runs. The neighbours are connected to the first one, so they refuse the
    second one at first."""

    async def scene() -> None:
        machines = Machines(topology="complete")
        for i in range(5):
            machines.start(i)
        await machines.until_rounds()
        new = machines.start(0, listen="memory:elsewhere")
        await asyncio.sleep(0.8)
        assert {refused.field for refused in new.control.refusals.values()} == {"duplicate"}
        machines.peers[0].request_stop("a test")
        await machines.running[0]
        await machines.until_rounds()
        assert "with the model of peer" in new.resumed
        assert new.control.coordination.members.own.incarnation == 1
        await machines.stop()

    run_in_virtual_time(scene())
