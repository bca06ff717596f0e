"""Tests connections with a long round-trip time."""

import asyncio

import pytest

from tests.transport.memory import MemoryNetwork, MemoryTransport
from tests.transport.rig import Recorder, identity
from tests.virtual.cluster import Wiring
from tests.virtual.loop import VirtualLoop
from tests.virtual.trainer import run_peers


@pytest.mark.parametrize("seed", range(5))
def test_peers_that_connect_at_the_same_time_keep_one_link(seed: int) -> None:
    """Both peers try to connect. Each answer takes so long that the second peer starts its attempt before the first one has succeeded. Only
    one connection may remain."""

    async def run(_: VirtualLoop) -> None:
        network = MemoryNetwork(Wiring(seed, latency=0.5))
        recorders = [Recorder(), Recorder()]
        transports = [MemoryTransport(network, identity(i)) for i in range(2)]
        for transport, recorder in zip(transports, recorders, strict=True):
            transport._connect_seconds = 0.8
            await transport.start(recorder)
        for i, transport in enumerate(transports):
            transport.connect({1 - i: network.address(1 - i)})
        await asyncio.sleep(60)
        assert [recorder.links for recorder in recorders] == [[(1, "up")], [(0, "up")]]
        for transport in transports:
            await transport.stop()

    run_peers(run, seed)
