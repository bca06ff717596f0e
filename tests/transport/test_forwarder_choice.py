"""Tests at which members the peers of a large cluster register. The registrations are faked, and open no connections."""

import asyncio
import time
from collections import Counter
from collections.abc import AsyncIterator, Collection
from contextlib import asynccontextmanager, nullcontext
from typing import Any
from unittest import mock

import pytest

from grapevine.transport.forwarding import registrations
from grapevine.transport.forwarding.choice import GROUP_SIZE, MAX_FORWARDERS, choose_forwarders
from grapevine.transport.forwarding.registrations import SEEK_SECONDS, Registrations
from grapevine.wire import gossip_pb2 as wire
from tests.virtual.trainer import in_virtual_time

ADDRESSES = {peer: f"host-{peer}.invalid:7000" for peer in range(256)}


def test_a_forwarder_serves_only_its_group() -> None:
    failures = dict.fromkeys(ADDRESSES.values(), 0)
    load = Counter(each for peer in ADDRESSES for each in choose_forwarders([peer], ADDRESSES, failures))
    assert set(load.values()) == {GROUP_SIZE}


@asynccontextmanager
async def registering(peer: int, public: Collection[int]) -> AsyncIterator[tuple[Registrations, set[int]]]:
    """Yield the registrations of a peer, and the members at which it is registered. Only the `public` ones accept it."""
    active: set[int] = set()
    ids = {ADDRESSES[j]: j for j in public}

    async def connect(address: str, *_: object) -> Any:
        if address not in ids:
            raise OSError
        return nullcontext(ids[address])

    async def stay(forwarder: int, candidate: Any) -> None:
        candidate.update, candidate.num_failures = wire.ForwarderUpdate(forwarder=forwarder), 0
        active.add(forwarder)
        try:
            await asyncio.Event().wait()
        finally:
            active.remove(forwarder)

    own = Registrations(wire.Registration(peer=peer), mock.Mock(), 1.0, (), mock.Mock())
    own.set_members({j: address for j, address in ADDRESSES.items() if j != peer})
    with (
        mock.patch.object(registrations, "channel_to_forwarder", connect),
        mock.patch.object(own, "_stay_registered", stay),
    ):
        yield own, active
        await own.close()


async def renew(
    own: Registrations, seconds: float, indirect: Collection[int] = (), direct: Collection[int] = ()
) -> None:
    for _ in range(int(4 * seconds)):
        own.renew(time.monotonic(), direct, indirect)
        await asyncio.sleep(0.25)


@pytest.mark.slow
@pytest.mark.parametrize("public", [[77], range(0, 256, 7), range(256)])
@in_virtual_time
async def test_a_peer_registers_where_a_missing_neighbour_has_for_as_long_as_needed(public: Collection[int]) -> None:
    async with registering(211, public) as (other, active):
        await renew(other, 15)
        of_other = set(active)
    async with registering(20, public) as (own, active):
        await renew(own, 15)
        of_own = set(active)
        assert len(of_own) == len(of_other) == min(len(public), MAX_FORWARDERS)
        await renew(own, 15, [211])
        assert active == of_own | of_other
        await renew(own, SEEK_SECONDS + 1)
        assert active == of_own
        await renew(own, 1, direct=[30, 77])
        assert active == of_own | {77}
