"""Tests the timers that determine how soon a peer detects a dead connection and replaces it."""

import asyncio
import socket
import time
from itertools import pairwise
from unittest.mock import patch

import pytest

from grapevine.transport.grpc_channel import open_channel
from tests.docker.monitoring.test_discovery import answer
from tests.transport.memory import MemoryNetwork
from tests.transport.rig import KEYRING, Recorder, identity
from tests.virtual.trainer import in_virtual_time


def test_grpc_is_configured_to_detect_and_replace_a_dead_connection_within_seconds() -> None:
    with patch("grpc.aio.secure_channel") as secure_channel:
        open_channel("127.0.0.1:7000", KEYRING.credentials())
    options = dict(secure_channel.call_args.kwargs["options"])
    assert options["grpc.keepalive_time_ms"] + options["grpc.http2.ping_timeout_ms"] <= 4000
    # gRPC uses the minimum backoff as the timeout of one attempt.
    assert options["grpc.min_reconnect_backoff_ms"] + options["grpc.max_reconnect_backoff_ms"] <= 4000


@in_virtual_time
async def test_a_peer_keeps_retrying_every_second_during_a_long_outage() -> None:
    attempts: list[float] = []

    async def fail(peer: int, address: str) -> bool:
        attempts.append(time.monotonic())
        return False

    network = MemoryNetwork()
    transport = network.transport(identity(0))
    with patch.object(transport, "_connect_once", fail):
        await transport.start(Recorder())
        transport.connect({1: network.address(1)})
        await asyncio.sleep(600)
        await transport.stop()
    assert max(after - before for before, after in pairwise([*attempts, time.monotonic()])) < 1.1


@pytest.mark.slow
async def test_a_channel_repeats_its_dns_lookup_soon_after_a_refused_connection() -> None:
    loop = asyncio.get_running_loop()
    with socket.socket(type=socket.SOCK_DGRAM) as dns, socket.socket() as refusing:
        for each in (dns, refusing):
            each.bind(("127.0.0.1", 0))
        dns.setblocking(False)
        address = f"dns://127.0.0.1:{dns.getsockname()[1]}/peer.:{refusing.getsockname()[1]}"
        # By default, gRPC would need a minute for three lookups.
        async with open_channel(address, KEYRING.credentials()) as channel, asyncio.timeout(50):
            connecting, lookups = asyncio.create_task(channel.channel_ready()), 0
            while lookups < 3:
                query, client = await loop.sock_recvfrom(dns, 512)
                dns.sendto(response := answer(query, "peer", ["127.0.0.1"]), client)
                lookups += response.endswith(socket.inet_aton("127.0.0.1"))
            connecting.cancel()
