"""Tests that a connection stays open while it moves bytes, however much data waits in its buffers, and ends when it falls silent."""

import asyncio
import math
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack

import pytest
import torch

from grapevine.transport import grpc_channel
from grapevine.transport.base import ExchangeKey
from grapevine.transport.forwarding.standalone import serve_forwarder
from tests.ports import free_address
from tests.transport.proxy import Proxy
from tests.transport.rig import KEYRING, Member, Rig, identity, loss_reasons
from tests.transport.test_forwarding import Star

pytestmark = pytest.mark.slow

KEY = ExchangeKey(0, 0)


@pytest.fixture
async def cleanup() -> AsyncIterator[AsyncExitStack]:
    async with AsyncExitStack() as stack:
        yield stack


async def proxied_pair(cleanup: AsyncExitStack) -> tuple[Member, Member, Proxy]:
    rig = Rig("grpc")
    a, b = await rig.start(identity(0)), await rig.start(identity(1))
    proxy = Proxy(b.address)
    a.transport.connect({1: await proxy.start()})
    cleanup.push_async_callback(proxy.stop)
    cleanup.push_async_callback(rig.stop)
    await asyncio.gather(a.linked_to(1), b.linked_to(0))
    return a, b, proxy


async def test_one_way_transfers_survive_deep_buffers(cleanup: AsyncExitStack) -> None:
    """The senders receive no data, and a ping would wait for 10 s. All cases run at once to save time."""
    vector = torch.randn(250_000)

    async def throttle(proxy: Proxy) -> None:
        proxy.bytes_per_second = 100_000
        await asyncio.sleep(5)
        proxy.bytes_per_second = math.inf

    async def send(a: Member, b: Member, proxy: Proxy) -> None:
        received = torch.empty_like(vector)
        sending = a.open(b.transport.identity.peer, KEY, vector, None)
        receiving = b.open(a.transport.identity.peer, KEY, None, received)
        await throttle(proxy)
        assert await loss_reasons(sending, receiving) == [None, None]
        assert received.equal(vector)

    async def direct(*, from_server: bool) -> None:
        a, b, proxy = await proxied_pair(cleanup)
        await (send(b, a, proxy) if from_server else send(a, b, proxy))

    async def forwarded() -> None:
        star = Star(await cleanup.enter_async_context(serve_forwarder("127.0.0.1:0", KEYRING.credentials())), [])
        proxy = Proxy(star.address)
        star.address = await proxy.start()
        cleanup.push_async_callback(proxy.stop)
        a, b = await star.add(0), await star.add(1)
        cleanup.push_async_callback(lambda: asyncio.gather(a.transport.stop(), b.transport.stop()))
        a.transport.connect({1: free_address()})
        await asyncio.gather(a.linked_to(1), b.linked_to(0))
        await send(a, b, proxy)

    cases = direct(from_server=False), direct(from_server=True), forwarded()
    assert list(await asyncio.gather(*cases, return_exceptions=True)) == [None] * len(cases)


async def test_both_peers_detect_a_cut_while_their_sockets_are_full(
    cleanup: AsyncExitStack, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("grapevine.transport.grpc.is_local", lambda address: False)
    monkeypatch.setattr(grpc_channel, "RETRANSMISSION_SECONDS", 600)
    a, b, proxy = await proxied_pair(cleanup)
    await asyncio.sleep(1)  # the watch connects
    proxy.stall()
    sent, at_a, at_b = torch.zeros(3, 4_000_000)
    assert await loss_reasons(a.open(1, KEY, sent, at_a), b.open(0, KEY, sent, at_b)) == ["link_down"] * 2
    proxy.heal()
    await asyncio.gather(a.recorder.until(lambda: len(a.recorder.links) == 3), b.linked_to(0))
