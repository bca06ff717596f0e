"""Tests a restarted peer that needs too much time to copy the model for ring all-reduce. The peers run in virtual time."""

from __future__ import annotations

import asyncio

import pytest

from grapevine.system.exit_codes import ExitCode, Fatal
from tests.daemon.test_joining import Machines, run_in_virtual_time
from tests.transport.memory import MemoryDonor


@pytest.mark.slow
def test_a_peer_that_copies_too_slowly_ends_and_the_others_continue(monkeypatch: pytest.MonkeyPatch) -> None:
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
        with pytest.raises(Fatal, match="peer 2 could not copy the model within 30 s") as ended:
            await machines.running[-1]
        assert ended.value.code is ExitCode.LOST
        await machines.until_rounds()
        assert not any(running.done() for running in machines.running[:2])
        await machines.stop()

    run_in_virtual_time(scene())
