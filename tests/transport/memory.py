"""`MemoryNetwork`: connects peers within one process.

The links are the same as with the other transports, but their messages travel through queues in memory."""

import asyncio
import errno
import secrets
from collections import deque
from collections.abc import Callable
from typing import Final, Protocol

from grapevine.daemon.base_peer import BasePeer
from grapevine.members.records import Member
from grapevine.transport.base import AnnounceExit, Listener, Transport
from grapevine.transport.client import PeerClient, PeerUnreachable
from grapevine.transport.grpc import PeerService
from grapevine.transport.handshake import Handshake, Identity
from grapevine.transport.message_stream import Bytes, MessageStream, StreamClosed
from grapevine.wire.gossip_pb2 import StatusReply

HELLO_SECONDS: Final = 5.0
"""The time limit for a handshake between two peers in the same process."""

MAX_FRAMES: Final = 2
"""How many frames (pieces of vectors) can wait for their receiver in each direction of a link. After that, the sender waits."""

MAX_CONTROL_MESSAGES: Final = 64
"""How many control messages can wait for their receiver in each direction of a link. After that, the sender waits."""


class BoundedQueue:
    """The queue of messages in one direction of a `MemoryStream`. It has room for `capacity` messages."""

    def __init__(self, capacity: int) -> None:
        self._capacity = capacity
        self._messages: deque[bytes] = deque()
        self._closed: str | None = None
        self._waiters: list[asyncio.Future[None]] = []

    async def put(self, message: bytes) -> None:
        """Add a message to the queue. If the queue is full, wait until there is room. Raises `StreamClosed` if the queue is closed."""
        while self._closed is None and len(self._messages) >= self._capacity:
            await self._wait_for_change()
        if self._closed is not None:
            raise StreamClosed(self._closed)
        self._messages.append(message)
        self._wake_waiters()

    async def get(self) -> bytes:
        """Remove the oldest message from the queue and return it. If the queue is empty, wait for a message.

        Raises `StreamClosed` if the queue is empty and closed."""
        while not self._messages:
            if self._closed is not None:
                raise StreamClosed(self._closed)
            await self._wait_for_change()
        message = self._messages.popleft()
        self._wake_waiters()
        return message

    def close(self, reason: str) -> None:
        """Accept no more messages. The reader can still get the messages that are in the queue.

        reason: the text of the `StreamClosed` that later calls raise."""
        if self._closed is None:
            self._closed = reason
            self._wake_waiters()

    def abort(self, reason: str) -> None:
        """Close the queue and discard the messages in it. reason: see `close`."""
        self._messages.clear()
        self.close(reason)

    async def _wait_for_change(self) -> None:
        waiter = asyncio.get_running_loop().create_future()
        self._waiters.append(waiter)
        await waiter

    def _wake_waiters(self) -> None:
        for waiter in self._waiters:
            if not waiter.done():
                waiter.set_result(None)
        self._waiters.clear()


class MemoryStream:
    """One end of a stream of messages between two peers in the same process.

    It writes to the queue from which the other end reads, and reads from the queue to which the other end writes."""

    def __init__(self, inbound: BoundedQueue, outbound: BoundedQueue) -> None:
        self._inbound = inbound
        self._outbound = outbound

    async def read(self) -> bytes:
        return await self._inbound.get()

    async def wait_for_room(self, num_bytes: int) -> None:
        """Return at once. `write` copies the message before it waits for room, so the sender may reuse its memory during that wait."""

    async def write(self, *parts: Bytes) -> None:
        await self._outbound.put(b"".join(parts))

    def close(self, reason: str = "closed by the remote peer") -> None:
        """End both directions of the stream. The remote end can still read the messages that were sent before."""
        self._outbound.close(reason)
        self._inbound.abort(reason)

    def abort(self, reason: str) -> None:
        """End both directions of the stream, and discard all messages that were not read yet."""
        self._outbound.abort(reason)
        self._inbound.abort(reason)


def memory_stream(capacity: int) -> tuple[MemoryStream, MemoryStream]:
    """Return the two ends of a new stream between two peers in this process.

    capacity: how many unread messages there can be in each direction."""
    forward, backward = BoundedQueue(capacity), BoundedQueue(capacity)
    return MemoryStream(backward, forward), MemoryStream(forward, backward)


class Wiring(Protocol):
    """Controls the connections between the peers of a `MemoryNetwork`. Tests use it to inject faults (faulty.py)."""

    def reachable(self, here: int, there: int) -> bool:
        """Return whether these two peers can connect now."""

    def wire(
        self, here: int, there: int, control: MemoryStream, frames: MemoryStream
    ) -> tuple[MessageStream, MessageStream]:
        """Return the two streams that peer `here` uses for a new link to peer `there`: for control messages, and for vectors.

        They can be the given streams, or wrap them to add faults."""


class MemoryNetwork:
    """Connects peers within one process. Each peer gets its transport from `transport`. The default address of a peer is
    "memory:<peer>"."""

    def __init__(self, wiring: Wiring | None = None) -> None:
        self.wiring = wiring
        self.listening: dict[str, MemoryTransport] = {}

    def transport(
        self,
        identity: Identity,
        *,
        service: PeerService | None = None,
        listen: str | None = None,
    ) -> MemoryTransport:
        """Return a transport with which a peer can connect to the other peers of this network.

        service: answers requests for the status and the training state of the peer.
        listen: the address of the peer. None: the default address."""
        return MemoryTransport(self, identity, service=service, listen=listen)

    def transport_of(self, peer: BasePeer, listen: str | None = None) -> MemoryTransport:
        """Return the transport for a new peer."""
        return self.transport(peer.identity, service=peer, listen=listen)

    @staticmethod
    def address(peer: int) -> str:
        return f"memory:{peer}"


class MemoryDonor(PeerClient):
    """Copies the training state of another peer in the same process."""

    def __init__(self, network: MemoryNetwork, address: str, *, is_cut: bool = False) -> None:
        self._is_cut = is_cut
        self._network = network
        self._address = address

    async def status(self, timeout: float = 0.0) -> StatusReply:
        if self._is_cut:
            raise PeerUnreachable(f"no peer answers at {self._address}")
        return self._service().status()

    async def introduce(self, identity: Identity, member: Member) -> list[Member]:
        service = self._service()
        if isinstance(service, BasePeer) and not service.identity.run_id.admits(identity.run_id.tokens, member.process):
            raise PeerUnreachable(f"the peer at {self._address} belongs to another run")
        return list(service.introduce(member))

    async def complete_snapshot(self, most: int, timeout: float = 30.0, *, of_script: bool = False) -> bytearray:
        try:
            async with asyncio.timeout(timeout):
                state = await self._service().complete_snapshot(of_script=of_script)
        except TimeoutError:
            raise PeerUnreachable(f"the peer at {self._address} did not answer within {timeout:g} s") from None
        if state is None or state.numel() > most:
            raise PeerUnreachable(f"the peer at {self._address} has no state to copy")
        return bytearray(state.numpy().tobytes())

    async def stream_snapshot(self, consume: Callable[[memoryview, int], object], most: int, timeout: float) -> None:
        state = await self.complete_snapshot(most, timeout)
        consume(memoryview(state), len(state))

    async def ask_script(self, question: bytes, most: int, timeout: float) -> bytearray:
        if self._is_cut or (reply := await self._service().answer(question)) is None:
            raise PeerUnreachable(f"the peer at {self._address} has no answer")
        return bytearray(reply.numpy().tobytes())

    async def close(self) -> None:
        """Do nothing, because there is no connection."""

    def _service(self) -> PeerService:
        remote = self._network.listening.get(self._address)
        if remote is None or remote.service is None:
            raise PeerUnreachable(f"no peer answers at {self._address}")
        return remote.service


class MemoryTransport(Transport):
    """Connects one peer to the other peers of a `MemoryNetwork`, which run in the same process."""

    def __init__(
        self,
        network: MemoryNetwork,
        identity: Identity,
        *,
        service: PeerService | None = None,
        listen: str | None = None,
    ) -> None:
        super().__init__(identity)
        self._listen = listen or network.address(identity.peer)
        self.service = service
        self._network = network
        # A dict instead of a set keeps the order of creation, so that a simulation has the same result in each run.
        self._streams: dict[MemoryStream, None] = {}

    async def start(self, listener: Listener) -> str:
        if self._listen in self._network.listening:
            raise OSError(errno.EADDRINUSE, f"{self._listen} is in use")
        self._network.listening[self._listen] = self
        self._listener = listener
        return self._listen

    def donor(self, address: str, peer: int) -> MemoryDonor:
        return MemoryDonor(self._network, address, is_cut=self._is_cut(peer))

    async def is_silent(self, address: str, peer: int) -> bool:
        return self._is_cut(peer)

    def _is_cut(self, peer: int) -> bool:
        return (wiring := self._network.wiring) is not None and not wiring.reachable(self.identity.peer, peer)

    async def stop(self, announce_exit: AnnounceExit | None = None) -> None:
        if self._network.listening.get(self._listen) is self:
            del self._network.listening[self._listen]
        await super().stop(announce_exit)
        self.kill()
        if self._tasks:
            await asyncio.wait(self._tasks, timeout=1.0)

    def kill(self) -> None:
        """Emulate a crash of the peer's process: end all its connections without notice, and cancel its tasks."""
        if self._network.listening.get(self._listen) is self:
            del self._network.listening[self._listen]
        for stream in list(self._streams):
            stream.close("the remote process ended")
        for task in list(self._tasks):
            task.cancel()

    async def _connect_once(self, peer: int, address: str) -> bool:
        remote = self._network.listening.get(address)
        wiring = self._network.wiring
        if remote is None or (wiring is not None and not wiring.reachable(self.identity.peer, peer)):
            return False
        control, remote_control = memory_stream(MAX_CONTROL_MESSAGES)
        frames, remote_frames = memory_stream(MAX_FRAMES)
        remote._spawn(
            remote._accept(self.identity.peer, remote_control, remote_frames), f"accept peer {self.identity.peer}"
        )
        return await self._run_connection(peer, peer, control, frames)

    async def _accept(self, client: int, control: MemoryStream, frames: MemoryStream) -> None:
        await self._run_connection(None, client, control, frames)

    async def _run_connection(
        self, expected: int | None, there: int, control: MemoryStream, frames: MemoryStream
    ) -> bool:
        """Perform the handshake on a new connection, and run the link until it ends. Return whether there was a link.

        expected: the id of the peer to which this peer wanted to connect. None if the remote peer has opened the connection.
        there: the id of the remote peer."""
        streams: tuple[MessageStream, MessageStream] = (control, frames)
        if self._network.wiring is not None:
            streams = self._network.wiring.wire(self.identity.peer, there, control, frames)
        self._streams |= dict.fromkeys((control, frames))
        try:
            session = await self._handshake_in_time(streams[0], expected)
            if session is not None:
                await self._run_link(session, *streams, "memory")
            return session is not None
        finally:
            control.close()
            frames.close()
            for stream in (control, frames):
                del self._streams[stream]

    async def _handshake_in_time(self, stream: MessageStream, expected: int | None) -> Handshake | None:
        try:
            async with asyncio.timeout(HELLO_SECONDS):
                return await self._handshake(stream, expected, secrets.randbits(64))
        except StreamClosed, TimeoutError:
            return None
