"""Tests that a stopping peer waits until its neighbour has read all vectors that it needs."""

import asyncio

import pytest
import torch

from grapevine.members.records import Closed
from grapevine.transport import base
from grapevine.transport.base import FLUSH_SECONDS, ExchangeHandle, ExchangeKey, LossReason

from .rig import Member, Rig, loss_reasons

K = ExchangeKey
SIZE = 2_000  # so small that the buffers of any connection have room for three vectors
LAST = Closed(0, 9)


async def send_and_stop(a: Member, b: Member) -> asyncio.Task[None]:
    """Let peer `a` send three vectors that peer `b` does not read yet. Then begin to stop `a`, and return the task that stops it."""
    sent = [a.open(1, K(0, phase), torch.full((SIZE,), float(phase)), None, atomic=False) for phase in range(3)]
    assert await loss_reasons(*sent) == [None] * 3
    a.transport.send_closed(1, LAST)
    stopping = asyncio.create_task(a.transport.stop())
    await b.recorder.until(lambda: b.recorder.closed == [(0, LAST)])
    return stopping


def receive(b: Member, phase: int) -> tuple[ExchangeHandle, torch.Tensor]:
    """Let peer `b` read the vector of this phase. Return the exchange, and the buffer for the vector."""
    inbox = torch.full((SIZE,), torch.nan)
    return b.open(0, K(0, phase), None, inbox, atomic=False), inbox


@pytest.mark.slow
async def test_a_slow_reader_receives_all_vectors_of_a_stopping_peer(rig: Rig, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(base, "READ_SECONDS", 10.0)  # the pauses below use most of the default of 2 s
    a, b = await rig.pair()
    stopping = await send_and_stop(a, b)
    for phase in range(3):
        # This is longer than the time limit for the last control messages.
        await asyncio.wait({stopping}, timeout=1.5 * FLUSH_SECONDS)
        received, inbox = receive(b, phase)
        assert await loss_reasons(received) == [None]
        assert torch.equal(inbox, torch.full((SIZE,), float(phase)))
    async with asyncio.timeout(10):
        await stopping
    assert b.recorder.dropped == []


async def test_two_peers_that_stop_at_the_same_time_do_not_wait_for_each_other(
    rig: Rig, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(base, "READ_SECONDS", 60.0)
    a, b = await rig.pair()
    stopping = await send_and_stop(a, b)
    async with asyncio.timeout(10):
        await b.transport.stop()
        await stopping


async def test_the_wait_for_a_neighbour_that_does_not_read_is_limited(
    rig: Rig, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(base, "READ_SECONDS", 0.1)
    a, b = await rig.pair()
    async with asyncio.timeout(10):
        await (await send_and_stop(a, b))
    await b.recorder.until(lambda: not b.transport.linked())
    assert await loss_reasons(receive(b, 0)[0]) == [LossReason.LINK_DOWN]


async def test_a_stopping_peer_does_not_wait_for_skipped_vectors(rig: Rig, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(base, "READ_SECONDS", 60.0)
    a, b = await rig.pair()
    stopping = await send_and_stop(a, b)
    b.transport.advance(K(1, 0))
    async with asyncio.timeout(10):
        await stopping


async def test_the_link_stays_open_after_a_goodbye(rig: Rig) -> None:
    a, b = await rig.pair()
    sent = a.open(1, K(0, 0), torch.ones(SIZE), None, atomic=False)
    assert await loss_reasons(sent) == [None]
    goodbye = asyncio.create_task(a.transport.goodbye())
    await asyncio.wait({goodbye}, timeout=0.1)
    assert not goodbye.done()
    received, inbox = receive(b, 0)
    assert await loss_reasons(received) == [None]
    async with asyncio.timeout(10):
        await goodbye
        await a.transport.goodbye()
    assert torch.equal(inbox, torch.ones(SIZE))
    assert b.transport.linked()


async def test_the_wait_for_a_goodbye_ends_when_the_link_is_down(memory_rig: Rig) -> None:
    a, _ = await memory_rig.pair()
    assert await loss_reasons(a.open(1, K(0, 0), torch.ones(SIZE), None, atomic=False)) == [None]
    goodbye = asyncio.create_task(a.transport.goodbye())
    await asyncio.wait({goodbye}, timeout=0.1)
    assert not goodbye.done()
    memory_rig.wiring.cut(0, 1)
    async with asyncio.timeout(10):
        await goodbye
