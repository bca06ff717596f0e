"""Tests what only the gRPC transport has: requests from clients that are no peers, and connections that fail and are replaced."""

import asyncio
import os
import re
import socket
from collections.abc import AsyncIterator
from contextlib import suppress
from importlib import import_module
from importlib.metadata import version
from pathlib import Path

import pytest
import torch

from grapevine.transport import grpc_channel
from grapevine.transport.base import ExchangeKey
from grapevine.transport.client import CONNECT_SECONDS, PeerClient, PeerUnreachable, connect
from grapevine.transport.grpc import GrpcTransport
from grapevine.wire import gossip_pb2 as wire

from .proxy import Proxy
from .rig import KEYRING, PATIENCE_SECONDS, Recorder, Rig, StubService, identity, loss_reasons, outcome_of

REPLY = wire.StatusReply(peer=1, run="run", state=wire.STATE_TRAINING, round=7, rounds_by_reason={"first": 7})


@pytest.fixture
async def observed() -> AsyncIterator[tuple[GrpcTransport, str]]:
    service = StubService(REPLY, torch.arange(700_000.0))
    transport = GrpcTransport(identity(1), "127.0.0.1:0", service=service, credentials=KEYRING.credentials(1))
    address = await transport.start(Recorder())
    yield transport, address
    await transport.stop()


async def test_a_client_gets_the_status_and_a_snapshot(observed: tuple[GrpcTransport, str]) -> None:
    client = PeerClient(observed[1], KEYRING.credentials(), PATIENCE_SECONDS)
    assert await client.status(PATIENCE_SECONDS) == REPLY
    frames = list[None]()
    client.on_frame = lambda: frames.append(None)
    out = torch.frombuffer(await client.complete_snapshot(2_800_000), dtype=torch.float32)
    assert len(frames) == 2
    assert torch.equal(out, torch.arange(700_000.0))
    with pytest.raises(PeerUnreachable, match="but at most 12 are expected"):
        await client.complete_snapshot(12)
    await client.close()


@pytest.mark.slow
async def test_a_host_is_silent_if_it_neither_accepts_nor_refuses(observed: tuple[GrpcTransport, str]) -> None:
    with socket.socket() as server:
        server.bind(("127.0.0.1", 0))
        transport, address = observed[0], f"127.0.0.1:{server.getsockname()[1]}"
        assert not await transport.is_silent(address, 0)
        server.listen(0)
        assert not await transport.is_silent(address, 0)
        assert await transport.is_silent(address, 0), "the backlog is full, so the system drops the packets"


def test_grpc_knows_all_options() -> None:
    """gRPC ignores an option with a wrong name."""
    names = re.findall(r'\("(grpc\.[\w.]+)"', Path(grpc_channel.__file__).read_text())
    library = Path(str(import_module("grpc._cython.cygrpc").__file__)).read_bytes()
    assert len(names) > 20
    unknown = {name for name in names if name.encode() not in library}
    is_old = tuple(map(int, version("grpcio").split(".")[:2])) < (1, 84)  # these only keep more memory
    assert unknown <= ({"grpc.experimental.tcp_max_read_buffer_size"} if is_old else set())


async def test_the_system_closes_no_connection_for_a_stall_of_two_seconds(observed: tuple[GrpcTransport, str]) -> None:
    client = PeerClient(observed[1], KEYRING.credentials())
    await client.status(PATIENCE_SECONDS)
    port, timeouts = int(observed[1].rpartition(":")[2]), []
    for number in map(int, os.listdir("/proc/self/fd")):
        with suppress(OSError), socket.fromfd(number, socket.AF_INET6, socket.SOCK_STREAM) as end:
            if (port,) in (end.getsockname()[1:2], end.getpeername()[1:2]):
                timeouts.append(end.getsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT))
    await client.close()
    assert len(timeouts) == 2
    assert all(milliseconds == 0 or milliseconds > 2000 for milliseconds in timeouts), timeouts


@pytest.mark.slow
async def test_a_client_waits_for_a_slow_connection_as_long_as_for_an_answer(
    observed: tuple[GrpcTransport, str],
) -> None:
    """This is the option `--timeout` of `grapevine status` and `grapevine top`."""
    proxy = Proxy(observed[1])
    proxy.stall()
    connecting = asyncio.create_task(connect(await proxy.start(), [KEYRING], 3 * PATIENCE_SECONDS))
    await asyncio.wait({connecting}, timeout=CONNECT_SECONDS + 0.3)
    proxy.heal()
    try:
        client, status = await connecting
        await client.close()
    finally:
        await proxy.stop()
    assert status == REPLY


async def test_the_error_names_the_address_if_no_peer_answers() -> None:
    with socket.socket() as silent:
        silent.bind(("127.0.0.1", 0))
        address = f"127.0.0.1:{silent.getsockname()[1]}"
        client = PeerClient(address, KEYRING.credentials())
        with pytest.raises(PeerUnreachable, match=f"^no peer answers at {re.escape(address)}$"):
            await client.status()
        with pytest.raises(PeerUnreachable, match="no peer answers"):
            await client.complete_snapshot(12, timeout=1.0)
        await client.close()


async def test_peers_connect_directly_if_the_system_has_a_proxy_for_web_pages(
    monkeypatch: pytest.MonkeyPatch, observed: tuple[GrpcTransport, str]
) -> None:
    with socket.socket() as proxy:
        proxy.bind(("127.0.0.1", 0))
        proxy.listen()
        proxy.setblocking(False)
        for name in ("no_proxy", "NO_PROXY", "no_grpc_proxy"):
            monkeypatch.delenv(name, raising=False)
        for name in ("grpc_proxy", "https_proxy", "http_proxy", "all_proxy"):
            monkeypatch.setenv(name, f"http://127.0.0.1:{proxy.getsockname()[1]}")
        client = PeerClient(observed[1], KEYRING.credentials(), PATIENCE_SECONDS)
        assert await client.status(PATIENCE_SECONDS) == REPLY
        await client.close()
        with pytest.raises(BlockingIOError):
            proxy.accept()


async def test_peers_connect_again_after_a_network_failure(grpc_rig: Rig) -> None:
    a, b = await grpc_rig.start(identity(0)), await grpc_rig.start(identity(1))
    proxy = Proxy(b.address)
    a.transport.connect({1: await proxy.start()})
    await a.linked_to(1)
    await b.linked_to(0)
    pending = a.open(1, ExchangeKey(0, 0), torch.ones(9), torch.empty(9))
    proxy.cut()
    assert (await outcome_of(pending)).lost == "link_down"
    await b.recorder.until(lambda: len(b.recorder.links) == 2)
    proxy.heal()
    await a.recorder.until(lambda: len(a.recorder.links) == 3)
    await b.recorder.until(lambda: len(b.recorder.links) == 3)
    x, at_a, at_b = torch.ones(9), torch.empty(9), torch.empty(9)
    assert await loss_reasons(a.open(1, ExchangeKey(1, 0), x, at_a), b.open(0, ExchangeKey(1, 0), x, at_b)) == [
        None,
        None,
    ]
    await proxy.stop()


async def test_a_restarted_peer_replaces_a_link_that_does_not_answer(grpc_rig: Rig) -> None:
    a, b = await grpc_rig.start(identity(0)), await grpc_rig.start(identity(1))
    proxy = Proxy(b.address)
    a.transport.connect({1: await proxy.start()})
    await b.linked_to(0)
    proxy.stall()
    again = await grpc_rig.start(identity(0))
    again.transport.connect({1: b.address})
    await again.linked_to(1)
    await b.recorder.until(lambda: len(b.recorder.links) == 3)
    assert b.recorder.links == [(0, "up"), (0, "replaced by a newer link"), (0, "up")]
    await proxy.stop()


@pytest.mark.slow
async def test_keepalive_detects_a_link_that_does_not_answer(grpc_rig: Rig) -> None:
    a, b = await grpc_rig.start(identity(0)), await grpc_rig.start(identity(1))
    proxy = Proxy(b.address)
    a.transport.connect({1: await proxy.start()})
    await a.linked_to(1)
    proxy.stall()
    await a.recorder.until(lambda: len(a.recorder.links) == 2)
    await b.recorder.until(lambda: len(b.recorder.links) == 2)
    proxy.heal()
    await a.recorder.until(lambda: len(a.recorder.links) == 3)
    await proxy.stop()


async def test_another_peer_can_use_the_address_of_a_stopped_one(grpc_rig: Rig) -> None:
    """Each peer has a certificate with its own name. So the name at this address changes, and peer 0 must accept the new one."""
    a, b = await grpc_rig.start(identity(0, 3)), await grpc_rig.start(identity(1, 3))
    a.transport.connect({1: b.address})
    await a.linked_to(1)
    await b.transport.stop()
    await grpc_rig.start(identity(2, 3), b.address)
    a.transport.connect({2: b.address})
    await a.linked_to(2)
