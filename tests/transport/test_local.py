"""Tests local connections. With them, two peers on one machine send their vectors through shared memory."""

import asyncio
import ctypes
import errno
import gc
import os
import socket
import struct
import subprocess
import sys
import time
from collections import Counter
from collections.abc import AsyncIterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path

import pytest
import torch
import uvloop

from grapevine.system.memory_file import CAN_SHARE, create_memory_file
from grapevine.transport import local
from grapevine.transport.base import ExchangeKey
from grapevine.transport.grpc import GrpcTransport
from grapevine.transport.handshake import MAX_CONTROL_BYTES
from grapevine.transport.local import (
    MAX_FRAME_BYTES,
    MAX_UNREAD,
    SEGMENT_BYTES,
    SLOTS,
    LocalConnection,
    LocalSocket,
    connect_local,
)
from grapevine.transport.message_stream import SlowNetwork, StreamClosed

from .proxy import Proxy
from .rig import KEYRING, PATIENCE_SECONDS, Member, Recorder, Rig, StubService, identity, loss_reasons

pytestmark = pytest.mark.skipif(not CAN_SHARE, reason="local connections need Linux")

K = ExchangeKey
CLONE_NEWNET = 0x40000000
Pair = tuple[LocalConnection, LocalConnection]


@pytest.fixture
async def rig() -> AsyncIterator[Rig]:
    rig = Rig("local")
    yield rig
    await rig.stop()


@pytest.fixture
async def pair() -> AsyncIterator[Pair]:
    """The two ends of a local connection."""
    link: asyncio.Future[LocalConnection] = asyncio.get_running_loop().create_future()
    local_socket = LocalSocket({7: link})
    await local_socket.start()
    here = await connect_local(local_socket.name, 7)
    assert here is not None
    there = await link
    yield here, there
    here.close()
    there.close()
    local_socket.close()


async def check_exchange(a: Member, b: Member, round: int, size: int = 1_000_000) -> None:
    """Let two peers exchange random vectors, and check that these arrive unchanged."""
    x, y, at_a, at_b = torch.randn(size), torch.randn(size), torch.empty(size), torch.empty(size)
    assert await loss_reasons(a.open(1, K(round, 0), x, at_a), b.open(0, K(round, 0), y, at_b)) == [None, None]
    assert torch.equal(at_a, y)
    assert torch.equal(at_b, x)


def data_planes(*members: Member) -> set[str]:
    """Return how these peers send their vectors, for instance "grpc", or "local" for shared memory."""
    return {traffic.data_plane for member in members for traffic in member.transport.traffic().values()}


def open_files() -> Counter[str]:
    """Return how often this process has opened each file, after a garbage collection. Each socket has a name of its own."""
    gc.collect()
    names = Counter[str]()
    for descriptor in Path("/proc/self/fd").iterdir():
        with suppress(FileNotFoundError):
            names[os.readlink(descriptor)] += 1
    return names


async def until_accepting_has_ended() -> None:
    """Wait until the local sockets have accepted or closed all connections that they are checking."""
    async with asyncio.timeout(PATIENCE_SECONDS):
        for task in asyncio.all_tasks():
            if getattr(task.get_coro(), "cr_code", None) is LocalSocket._accept.__code__:
                await task


# the streams of a connection


async def test_frames_and_control_messages_arrive_complete_and_in_order(pair: Pair) -> None:
    here, there = pair
    frames = [
        os.urandom(size) for size in (1, MAX_FRAME_BYTES, 5000, MAX_FRAME_BYTES, 64, MAX_FRAME_BYTES, MAX_FRAME_BYTES)
    ]

    async def write() -> None:
        for number, frame in enumerate(frames):
            await here.frames.write(frame[:40], memoryview(frame)[40:])
            await here.write(bytes([number]))

    writing = asyncio.create_task(write())
    async with asyncio.timeout(PATIENCE_SECONDS):
        for number, frame in enumerate(frames):
            assert await there.frames.read() == frame
            assert await there.read() == bytes([number])
        await writing


async def test_a_writer_waits_for_room(pair: Pair) -> None:
    here, _ = pair
    for _ in range(SLOTS):
        await asyncio.wait_for(here.frames.write(bytes(MAX_FRAME_BYTES)), PATIENCE_SECONDS)
    waiting = asyncio.create_task(here.frames.wait_for_room(MAX_FRAME_BYTES))
    await asyncio.sleep(0.01)
    assert not waiting.done()
    await asyncio.wait_for(here.write(b"control messages do not wait"), PATIENCE_SECONDS)
    waiting.cancel()


async def test_messages_sent_before_the_end_can_still_be_read(pair: Pair) -> None:
    here, there = pair
    await here.frames.write(b"frame")
    await here.write(b"message")
    here.close()
    async with asyncio.timeout(PATIENCE_SECONDS):
        assert bytes(await there.frames.read()) == b"frame"
        assert await there.read() == b"message"
        with pytest.raises(StreamClosed, match="the remote peer closed"):
            await there.read()


async def test_after_the_end_each_write_reports_it(pair: Pair) -> None:
    here, _ = pair
    here._writer.close()
    for write in (here.write, here.frames.write):
        with pytest.raises(StreamClosed):
            await write(b"x")


async def test_unread_control_messages_stay_in_the_socket(pair: Pair) -> None:
    here, there = pair

    async def write() -> None:
        for number in range(5000):
            await here.write(struct.pack("<I", number) * 100)

    writing = asyncio.create_task(write())
    async with asyncio.timeout(PATIENCE_SECONDS):
        while there._arrived.qsize() < MAX_UNREAD:
            await asyncio.sleep(0.001)
    await asyncio.wait({writing}, timeout=0.1)
    assert not writing.done()
    assert there._arrived.qsize() == MAX_UNREAD
    async with asyncio.timeout(PATIENCE_SECONDS):
        for number in range(5000):
            assert await there.read() == struct.pack("<I", number) * 100
        await writing


@pytest.mark.parametrize(
    "message",
    [
        struct.pack("<cI", b"f", MAX_FRAME_BYTES + 1),  # the frame would be longer than allowed
        struct.pack("<cI", b"f", 1) * (SLOTS + 1),
        struct.pack("<cI", b"r", 1),  # releases a frame that was not sent
        struct.pack("<cI", b"c", MAX_CONTROL_BYTES + 1),
        b"?1234",
    ],
)
async def test_an_invalid_message_ends_the_connection(pair: Pair, message: bytes) -> None:
    here, there = pair
    here._writer.write(message)
    with pytest.raises(StreamClosed, match="invalid message") as ended:
        await asyncio.wait_for(there.read(), PATIENCE_SECONDS)
    assert ended.value.refused == "local"


# how two peers connect


async def test_peers_on_one_machine_use_shared_memory_and_close_all_files(rig: Rig) -> None:
    for first in await rig.pair():  # gRPC opens two files at its first use in a process, and keeps them
        await first.transport.stop()
    before = open_files()
    a, b = await rig.pair()
    assert data_planes(a, b) == {"local"}
    for round_ in range(3):
        await check_exchange(a, b, round_)
    await a.transport.stop()
    await b.transport.stop()
    deadline = time.monotonic() + PATIENCE_SECONDS
    while left := open_files() - before:  # a thread of gRPC closes its epoll and eventfd later, without a signal
        assert time.monotonic() < deadline, left
        await asyncio.sleep(0.01)


def test_local_connections_work_with_uvloop() -> None:
    """The daemon uses uvloop as its event loop, while the other tests use that of asyncio."""

    async def run() -> None:
        rig = Rig("local")
        try:
            a, b = await rig.pair()
            assert data_planes(a, b) == {"local"}
            await check_exchange(a, b, 0)
        finally:
            await rig.stop()

    with asyncio.Runner(loop_factory=uvloop.new_event_loop) as runner:
        runner.run(run())


async def test_a_local_connection_ends_with_the_grpc_stream(rig: Rig) -> None:
    a, b = await rig.start(identity(0)), await rig.start(identity(1))
    proxy = Proxy(b.address)
    a.transport.connect({1: await proxy.start()})
    await asyncio.gather(a.linked_to(1), b.linked_to(0))
    assert data_planes(a, b) == {"local"}
    proxy.cut()
    for member in (a, b):
        await member.recorder.until(lambda member=member: len(member.recorder.links) >= 2)  # type: ignore[misc]
    await proxy.stop()


def forbidden(*_: object) -> int:
    raise PermissionError


@pytest.mark.slow
@pytest.mark.parametrize("obstacle", ["another container", "no memory", "another user", "no answer"])
async def test_vectors_use_grpc_if_a_local_connection_is_impossible(
    rig: Rig, monkeypatch: pytest.MonkeyPatch, obstacle: str
) -> None:
    if obstacle == "another container":
        monkeypatch.setattr(
            "grapevine.transport.grpc.connect_local", lambda name, token: connect_local(f"{name}-elsewhere", token)
        )
    elif obstacle == "no memory":
        monkeypatch.setattr(local, "create_memory_file", forbidden)
    elif obstacle == "another user":
        monkeypatch.setattr(os, "open", forbidden)
    else:
        monkeypatch.setattr(local, "CONNECT_SECONDS", 0.05)

        async def wait(local_socket: LocalSocket, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
            await reader.read()  # until the other peer gives up
            writer.close()

        monkeypatch.setattr(LocalSocket, "_accept", wait)
    a, b = await rig.pair()
    assert data_planes(a, b) == {"grpc"}
    await check_exchange(a, b, 0)
    await until_accepting_has_ended()


async def test_vectors_use_grpc_in_an_emulated_network(rig: Rig) -> None:
    for peer in (0, 1):
        recorder = Recorder()
        transport = GrpcTransport(
            identity(peer),
            "127.0.0.1:0",
            service=StubService(),
            credentials=KEYRING.credentials(peer),
            network=SlowNetwork(latency=0.0001),
        )
        rig.members.append(Member(transport, recorder, await transport.start(recorder)))
    a, b = rig.members
    a.transport.connect({1: b.address})
    await asyncio.gather(a.linked_to(1), b.linked_to(0))
    assert data_planes(a, b) == {"grpc"}
    await check_exchange(a, b, 0)


async def test_memory_of_another_process_is_refused(monkeypatch: pytest.MonkeyPatch) -> None:
    """In another container, the id of the remote process can belong to another one. Its open files must not be read."""
    link: asyncio.Future[LocalConnection] = asyncio.get_running_loop().create_future()
    local_socket = LocalSocket({7: link})
    await local_socket.start()
    files = iter(create_memory_file() for _ in range(2))

    def open_other(path: str, flags: int) -> int:
        file = next(files)
        os.ftruncate(file, SEGMENT_BYTES)
        return file

    monkeypatch.setattr(os, "open", open_other)
    assert await connect_local(local_socket.name, 7) is None
    await until_accepting_has_ended()
    assert not link.done()
    local_socket.close()


async def test_the_local_socket_accepts_each_token_once_and_no_unknown_one() -> None:
    link: asyncio.Future[LocalConnection] = asyncio.get_running_loop().create_future()
    local_socket = LocalSocket({7: link})
    await local_socket.start()
    for token, is_accepted in ((8, False), (7, True), (7, False)):
        connection = await connect_local(local_socket.name, token)
        assert (connection is not None) == is_accepted
        if connection is not None:
            connection.close()
    (await link).close()
    await until_accepting_has_ended()
    local_socket.close()


@pytest.mark.skipif(os.geteuid() != 0, reason="needs root")
async def test_the_local_socket_does_not_exist_in_another_network_namespace() -> None:
    """Each container has its own network namespace. So processes in different containers can't connect to each other's local sockets."""
    local_socket = LocalSocket({})
    await local_socket.start()

    def connect_from_elsewhere() -> int:
        if ctypes.CDLL(None, use_errno=True).unshare(CLONE_NEWNET):  # affects this thread only
            return ctypes.get_errno()
        with socket.socket(socket.AF_UNIX, socket.SOCK_STREAM) as client:
            return client.connect_ex(f"\0{local_socket.name}")

    with ThreadPoolExecutor(1) as elsewhere:
        error = elsewhere.submit(connect_from_elsewhere).result()
    local_socket.close()
    if error == errno.EPERM:
        pytest.skip("the system does not allow network namespaces")
    assert error == errno.ECONNREFUSED


KILLED = """
import asyncio, sys
from grapevine.transport.local import LocalSocket, connect_local

async def main():
    local_socket = LocalSocket({7: asyncio.get_running_loop().create_future()})
    await local_socket.start()
    connection = await connect_local(local_socket.name, 7)
    print(local_socket.name, flush=True)
    await asyncio.sleep(60)

asyncio.run(main())
"""


def test_a_killed_process_leaves_no_socket_and_no_memory() -> None:
    """The socket and the shared memory are not in the file system. So the system removes them when their process ends."""
    before = set(os.listdir("/dev/shm"))
    with subprocess.Popen([sys.executable, "-c", KILLED], stdout=subprocess.PIPE, text=True) as process:
        assert process.stdout is not None
        name = process.stdout.readline().strip()
        assert name
        assert name in Path("/proc/net/unix").read_text()
        process.kill()
    assert name not in Path("/proc/net/unix").read_text()
    assert not any("grapevine" in new for new in set(os.listdir("/dev/shm")) - before)
