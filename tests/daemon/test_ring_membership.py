"""Tests a restarted peer that needs much time to copy the model for ring all-reduce. The peers run in virtual time."""

import asyncio

import pytest

from grapevine.system.exit_codes import ExitCode, Fatal
from tests.daemon.test_joining import Machines, run_in_virtual_time
from tests.transport.memory import MemoryDonor


@pytest.mark.slow
def test_a_peer_whose_copy_stalls_ends_and_the_others_continue(monkeypatch: pytest.MonkeyPatch) -> None:
    at_once = MemoryDonor.complete_snapshot

    async def slowly(self: MemoryDonor, most: int, timeout: float = 30.0) -> bytearray:
        packed = await at_once(self, most, timeout)
        await asyncio.sleep(130.0)
        return packed

    monkeypatch.setattr(MemoryDonor, "complete_snapshot", slowly)

    async def scene() -> None:
        machines = Machines(
            peers=3, algorithm="ring-all-reduce", chunk_seconds=4.0, round_timeout=30.0, start_timeout=60.0
        )
        for slot in range(3):
            machines.start(slot)
        await asyncio.sleep(20)
        machines.peers[2].request_stop("a test")
        await machines.running[2]
        machines.start(2)
        with pytest.raises(Fatal, match="peer 2 received no part of the model for 30 s") as ended:
            await machines.running[-1]
        assert ended.value.code is ExitCode.LOST
        await machines.until_rounds()
        assert not any(running.done() for running in machines.running[:2])
        await machines.stop()

    run_in_virtual_time(scene())


@pytest.fixture
def slow_copies(monkeypatch: pytest.MonkeyPatch) -> None:
    """Make each copy of a state take 60 s, with a frame every 2 s."""
    at_once = MemoryDonor.complete_snapshot

    async def slowly(self: MemoryDonor, most: int, timeout: float = 30.0) -> bytearray:
        packed = await at_once(self, most, timeout)
        for _ in range(30):
            await asyncio.sleep(2.0)
            self.on_frame()
        return packed

    monkeypatch.setattr(MemoryDonor, "complete_snapshot", slowly)


@pytest.mark.usefixtures("slow_copies")
@pytest.mark.slow
def test_a_ring_waits_for_a_copy_that_makes_progress() -> None:
    async def scene() -> None:
        machines = Machines(
            peers=3, algorithm="ring-all-reduce", chunk_seconds=2.0, round_timeout=8.0, start_timeout=8.0
        )
        for slot in range(3):
            machines.start(slot)
            await asyncio.sleep(0.1 if slot == 0 else 40)
        await asyncio.sleep(80)
        await machines.until_rounds()
        assert not any(running.done() for running in machines.running)
        assert len({each.parts.algorithm.state.samples_clock for each in machines.peers}) == 1
        await machines.stop()

    run_in_virtual_time(scene())


@pytest.mark.usefixtures("slow_copies")
@pytest.mark.slow
def test_the_start_waits_for_copies_of_the_initial_weights() -> None:
    async def scene() -> None:
        machines = Machines(peers=4, min_peers=4, start_timeout=8.0)
        for slot in range(4):
            machines.start(slot).joining.first_model = 1 + slot
        await asyncio.sleep(110)
        assert not any(each.state == "training" for each in machines.peers)
        await machines.until_rounds()
        assert not any(running.done() for running in machines.running)
        await machines.stop()

    run_in_virtual_time(scene())
