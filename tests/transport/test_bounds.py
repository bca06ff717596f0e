"""Tests that the memory of a sender does not grow if the other peer reads vectors slowly or not at all."""

import asyncio
from collections.abc import Callable
from pathlib import Path

import pytest
import torch

from grapevine.transport.base import ExchangeKey, LossReason

from .rig import PATIENCE_SECONDS, Member, Rig, loss_reasons, outcome_of

K = ExchangeKey
MIB = 1 << 20
SIZE = 10 * MIB  # elements, so 40 MiB
AHEAD = 4  # exchanges that the sender opens at once, so 160 MiB
MAX_IN_TRANSIT = 24 * MIB
"""Upper limit for the buffers of any connection: the window of gRPC, a message at each end, the buffers of a socket, shared memory."""


def resident() -> int:
    """Return the resident memory of this process in bytes."""
    status = Path("/proc/self/status").read_text()
    return 1024 * int(status.partition("VmRSS:")[2].split()[0])


async def settled(counter: Callable[[], int]) -> int:
    """Wait until a counter has not increased for 0.1 s. Return its value."""
    now, before = counter(), -1
    async with asyncio.timeout(PATIENCE_SECONDS):
        while now > before:
            before = now
            await asyncio.sleep(0.1)
            now = counter()
    return now


def sent(member: Member) -> int:
    return member.transport.traffic()[1].bytes_sent


@pytest.mark.slow
async def test_a_slow_reader_does_not_grow_a_fast_writer(rig: Rig) -> None:
    """Both peers run in this process. So its memory contains the buffers of the sender and of the reader."""
    a, b = await rig.pair()
    outbox, inbox = torch.ones(SIZE), torch.ones(SIZE)
    at_first = resident()
    handles = [a.open(1, K(k, 0), outbox, None, atomic=False) for k in range(AHEAD)]
    for k in range(AHEAD):
        assert await settled(lambda: sent(a)) < k * 4 * SIZE + MAX_IN_TRANSIT
        assert not handles[k].outcome.done()
        assert resident() - at_first < 4 * MAX_IN_TRANSIT
        assert await loss_reasons(b.open(0, K(k, 0), None, inbox, atomic=False)) == [None]
    assert await loss_reasons(*handles) == [None] * AHEAD


@pytest.mark.slow
@pytest.mark.parametrize("cancelled_by", ["writer", "reader"])
async def test_cancelled_exchanges_release_their_memory(rig: Rig, cancelled_by: str) -> None:
    """Exchanges are cancelled again and again in the middle of a vector. No peer may keep the part that has arrived."""
    a, b = await rig.pair()
    outbox, inbox = torch.ones(SIZE), torch.ones(SIZE)
    resident_at: list[int] = []
    atomic = cancelled_by == "reader"  # otherwise the writer could finish before it learns of the cancellation
    for k in range(4 * AHEAD):
        writing = a.open(1, K(k, 0), outbox, None, atomic=atomic)
        reading = b.open(0, K(k, 0), None, inbox, atomic=atomic)
        inbox[0] = 0
        async with asyncio.timeout(PATIENCE_SECONDS):
            while not inbox[0]:  # no event reports a single frame
                await asyncio.sleep(0)
        cancelled, other = (writing, reading) if cancelled_by == "writer" else (reading, writing)
        cancelled.cancel()
        assert (await outcome_of(cancelled)).lost is LossReason.DEADLINE
        assert (await outcome_of(other)).lost in (LossReason.DECLINED, LossReason.STALE)
        resident_at.append(resident())
    assert max(resident_at) - min(resident_at[:AHEAD]) < 4 * MAX_IN_TRANSIT
