"""A fast connection between two peers on one host: a Unix socket for control messages, and shared memory for vectors.

Each peer has a segment of shared memory to which only this peer writes. It has SLOTS places, which the frames (pieces of vectors) use in
turn. The other peer reads them there. So each peer copies a frame at most once. The messages on the socket have a type and a number:

    c LENGTH MESSAGE    a control message
    f LENGTH            the next frame is complete in the segment of the sender
    r FRAMES            the receiver has read this number of frames, so the sender can use their places again

**Connecting.** The two peers have already authenticated each other over gRPC. The accepting peer has sent the name of its Unix socket,
which is in the abstract namespace of Linux. The connecting peer presents the session token of the link on this socket. Each peer opens the
segment of the other one through /proc, which Linux allows only for processes of the same user. If a local connection is impossible (another
host, container, user or operating system), frames use gRPC.
"""

import asyncio
import contextlib
import mmap
import os
import secrets
import socket
import struct
from collections.abc import Mapping
from typing import Any, Final

from grapevine.system.memory_file import CAN_SHARE, create_memory_file
from grapevine.transport.codec import FRAME_BYTES, HEADER_BYTES
from grapevine.transport.handshake import MAX_CONTROL_BYTES
from grapevine.transport.message_stream import Bytes, StreamClosed

#: How long a peer waits until the other one has opened its segment.
CONNECT_SECONDS: Final = 2.0
#: How many frames can wait for their receiver. After that, the sender waits.
SLOTS: Final = 4
MAX_FRAME_BYTES: Final = HEADER_BYTES + FRAME_BYTES
SEGMENT_BYTES: Final = SLOTS * (FRAME_BYTES + mmap.PAGESIZE)
#: If this many received control messages wait for their reader, the connection stops reading the socket.
MAX_UNREAD: Final = 64

_HEADER = struct.Struct("<cI")
_TOKEN = struct.Struct("<Q")
_PLACE = struct.Struct("<II")  # the pid, and the file descriptor of the shared memory


class LocalConnection:
    """One end of a connection between two peers on one host. It is the stream of control messages, and `frames` is that of vectors.

    Args:
        sent: The shared-memory segment that this peer writes.
        received: The segment that the remote peer writes.
    """

    def __init__(
        self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter, sent: mmap.mmap, received: mmap.mmap
    ) -> None:
        self.frames = FrameStream(writer, sent, received)
        self._reader = reader
        self._writer = writer
        self._arrived: asyncio.Queue[bytes | StreamClosed] = asyncio.Queue(MAX_UNREAD)
        self._receiving = asyncio.create_task(self._receive(), name="local connection")

    async def read(self) -> bytes:
        message = await self._arrived.get()
        if isinstance(message, StreamClosed):
            raise message
        return message

    async def wait_for_room(self, num_bytes: int) -> None:
        """Return at once, because `write` copies the message."""

    async def write(self, *parts: Bytes) -> None:
        message = b"".join(parts)
        _send(self._writer, _HEADER.pack(b"c", len(message)) + message)
        try:
            await self._writer.drain()
        except OSError as error:
            raise StreamClosed("the local connection failed") from error

    def close(self) -> None:
        self._receiving.cancel()
        self._writer.close()
        self.frames.close()

    async def _receive(self) -> None:
        """Read the socket until the connection ends."""
        end = StreamClosed("the remote peer sent an invalid message on the local connection", "local")
        try:
            while True:
                kind, number = _HEADER.unpack(await self._reader.readexactly(_HEADER.size))
                if kind == b"c" and number <= MAX_CONTROL_BYTES:
                    await self._arrived.put(await self._reader.readexactly(number))
                elif not self.frames.handle(kind, number):
                    break
        except OSError, asyncio.IncompleteReadError:
            end = StreamClosed("the remote peer closed the connection")
        await self._arrived.put(end)  # the link then ends all its streams


class FrameStream:
    """The stream of vectors through shared memory. `read` does not copy a message, but returns a view into the segment."""

    def __init__(self, writer: asyncio.StreamWriter, sent: mmap.mmap, received: mmap.mmap) -> None:
        self._writer = writer
        self._sent, self._received = memoryview(sent), memoryview(received)
        self._has_room = asyncio.Event()
        self._arrived: asyncio.Queue[int] = asyncio.Queue()  # the lengths of the frames that this peer has not read yet
        self._num_written = self._num_released = self._num_read = self._num_reported = 0

    async def read(self) -> memoryview:
        if self._num_read - self._num_reported >= SLOTS // 2:  # not each time, because it wakes the remote process
            _send(self._writer, _HEADER.pack(b"r", self._num_read - self._num_reported))
            self._num_reported = self._num_read
        length = await self._arrived.get()
        start = _start_of(self._num_read)
        self._num_read += 1
        return self._received[start : start + length]

    async def wait_for_room(self, num_bytes: int) -> None:
        while self._num_written - self._num_released >= SLOTS:
            self._has_room.clear()
            await self._has_room.wait()

    async def write(self, *parts: Bytes) -> None:
        num_bytes = sum(map(len, parts))
        await self.wait_for_room(num_bytes)
        at = _start_of(self._num_written)
        for part in parts:
            self._sent[at : at + len(part)] = part
            at += len(part)
        self._num_written += 1
        _send(self._writer, _HEADER.pack(b"f", num_bytes))

    def handle(self, kind: bytes, number: int) -> bool:
        """Handle a message about the shared memory. Return whether the message is valid."""
        if kind == b"f" and number <= MAX_FRAME_BYTES and self._arrived.qsize() < SLOTS:
            self._arrived.put_nowait(number)
            return True
        if kind == b"r" and number <= self._num_written - self._num_released:
            self._num_released += number
            self._has_room.set()
            return True
        return False

    def close(self) -> None:
        self._sent = self._received = memoryview(b"")  # the system releases a segment with the last reference to it


def _send(writer: asyncio.StreamWriter, data: bytes) -> None:
    """Write to the socket. Raise StreamClosed if the connection has ended, because uvloop then raises a RuntimeError."""
    if writer.is_closing():
        raise StreamClosed("the local connection has ended")
    writer.write(data)


def _start_of(frame: int) -> int:
    return frame % SLOTS * (SEGMENT_BYTES // SLOTS)


class LocalSocket:
    """Accepts the connections that are `expected`, by session token.

    Attributes:
        name: The name of the Unix socket; "" while there is none.
    """

    def __init__(self, expected: Mapping[int, asyncio.Future[Any]]) -> None:
        self.name = ""
        self._expected = expected
        self._server: asyncio.Server | None = None

    async def start(self) -> None:
        """Accept connections until `close`, if the system allows such a socket."""
        if not CAN_SHARE:
            return
        name = f"grapevine-{secrets.token_hex(16)}"
        with contextlib.suppress(OSError):
            self._server = await asyncio.start_unix_server(self._accept, f"\0{name}")
            self.name = name

    def close(self) -> None:
        if self._server is not None:
            self._server.close()

    async def _accept(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        """Check a new connection, and pass it to the link that expects it."""
        is_accepted = False
        try:
            async with asyncio.timeout(CONNECT_SECONDS):
                token = await reader.readexactly(_TOKEN.size)
                link = self._expected.get(_TOKEN.unpack(token)[0])
                if link is not None and not link.done():
                    segments = await _share_memory(reader, writer, token)
                    if is_accepted := not link.done():
                        link.set_result(LocalConnection(reader, writer, *segments))
        except OSError, RuntimeError, TimeoutError, asyncio.IncompleteReadError:
            pass
        finally:
            if not is_accepted:
                writer.close()


async def connect_local(name: str, token: int) -> LocalConnection | None:
    """Connect to the Unix socket of a peer on the same host, with the session token. Return None if that is impossible."""
    if not CAN_SHARE:
        return None
    sock, writer, connection = socket.socket(socket.AF_UNIX), None, None
    sock.setblocking(False)
    try:
        async with asyncio.timeout(CONNECT_SECONDS):
            await asyncio.get_running_loop().sock_connect(sock, f"\0{name}")
            reader, writer = await asyncio.open_unix_connection(sock=sock)
            writer.write(_TOKEN.pack(token))
            connection = LocalConnection(reader, writer, *await _share_memory(reader, writer, _TOKEN.pack(token)))
    except OSError, RuntimeError, TimeoutError, asyncio.IncompleteReadError:
        pass
    finally:
        if connection is None:
            (sock if writer is None else writer).close()
    return connection


async def _share_memory(
    reader: asyncio.StreamReader, writer: asyncio.StreamWriter, token: bytes
) -> tuple[mmap.mmap, mmap.mmap]:
    """Create a segment of shared memory, to which this peer will write, and open that of the remote peer. Return both.

    Args:
        token: Written to the start of both segments. It proves that the right segment was opened, because pids differ between containers.

    Raises:
        OSError: If the remote process belongs to another user, for instance.
    """
    file = create_memory_file()
    try:
        os.ftruncate(file, SEGMENT_BYTES)
        sent = mmap.mmap(file, SEGMENT_BYTES)
        sent[: len(token)] = token
        writer.write(_PLACE.pack(os.getpid(), file))
        process, number = _PLACE.unpack(await reader.readexactly(_PLACE.size))
        remote = os.open(f"/proc/{process}/fd/{number}", os.O_RDONLY | os.O_NONBLOCK)
        try:
            if os.fstat(remote).st_size != SEGMENT_BYTES:
                raise PermissionError
            received = mmap.mmap(remote, SEGMENT_BYTES, prot=mmap.PROT_READ)
        finally:
            os.close(remote)
        if received[: len(token)] != token:
            raise PermissionError
        writer.write(b"!")
        await reader.readexactly(1)  # the remote peer has opened the segment of this one, too
    finally:
        os.close(file)
    return sent, received
