"""A client for tests. It performs a correct handshake with a peer, and then sends whatever a test needs, for instance invalid messages."""

import struct

import grpc
import grpc.aio
import numpy as np

from grapevine.security.certificates import ANY_MEMBER
from grapevine.system.version import __version__
from grapevine.transport import grpc as grpc_transport
from grapevine.transport.base import ExchangeKey, Identity
from grapevine.transport.codec import encode_header
from grapevine.transport.deflate import Inflater
from grapevine.transport.handshake import PROTOCOL
from grapevine.wire import gossip_pb2 as wire

from .rig import KEYRING, identity


def channel_to(address: str, peer: int | None = None) -> grpc.aio.Channel:
    """Return a gRPC channel to a peer. It can send messages of any size.

    peer: the id in the client's certificate. None: the client is an observer and no peer."""
    credentials = KEYRING.credentials(peer)
    options = [
        ("grpc.ssl_target_name_override", ANY_MEMBER),
        ("grpc.max_send_message_length", -1),
        ("grpc.use_local_subchannel_pool", 1),
    ]
    tls = grpc.ssl_channel_credentials(credentials.authorities, credentials.key, credentials.certificate)
    return grpc.aio.secure_channel(address, tls, options=options)


class RawClient:
    """A client that can send any bytes to a peer. It introduces itself as `me`, by default as peer 0. Call `connect` first."""

    def __init__(self, address: str, me: Identity | None = None) -> None:
        self.identity = identity(0) if me is None else me
        self.channel = channel_to(address, self.identity.peer)
        self.tag = 0
        self._inflater = Inflater()
        self._unread: list[bytes] = []

    async def connect(self) -> None:
        """Perform the handshake, and open the stream for frames. Frames contain the parts of a vector."""
        me = self.identity
        hello = wire.Hello(
            protocol=PROTOCOL,
            release=__version__,
            run=me.run,
            peer=me.peer,
            num_peers=me.num_peers,
            fingerprint=me.fingerprint,
            settings=me.settings,
            process=me.process,
        )
        self.control: grpc.aio.StreamStreamCall[bytes, bytes] = self.channel.stream_stream(grpc_transport.CONTROL)()
        await self.send_control(wire.ControlMessage(hello=hello))
        self.tag = (await self.receive_control()).hello.session
        await self.send_control(wire.ControlMessage(verdict=wire.Verdict()))
        token = ((grpc_transport.SESSION_KEY, struct.pack("<Q", self.tag)),)
        method: grpc.aio.StreamStreamMultiCallable[bytes, bytes] = self.channel.stream_stream(grpc_transport.EXCHANGE)
        self.frames: grpc.aio.StreamStreamCall[bytes, bytes] = method(metadata=token)
        assert not (await self.receive_control()).verdict.field

    async def send_control(self, message: wire.ControlMessage) -> None:
        await self.control.write(message.SerializeToString())

    async def receive_control(self) -> wire.ControlMessage:
        """Return the next message, also if it has arrived in a bundle or compressed."""
        if not self._unread:
            data = await self.control.read()
            assert isinstance(data, bytes)
            self._unread += wire.ControlMessage.FromString(data).bundle.messages or [data]
        message = wire.ControlMessage.FromString(self._unread.pop(0))
        if message.deflated:
            inflated = self._inflater.inflate(message.deflated)
            assert inflated is not None
            message.ParseFromString(inflated)
        return message

    def frame(self, round: int, values: list[float], total: int | None = None, offset: int = 0) -> bytes:
        """Return a frame with these values, for the exchange of this round.

        total: the size of the whole vector in bytes, according to the header. None: the size of `values`. offset: where the values begin in
        the vector, in bytes."""
        piece = np.array(values, dtype="<f4").tobytes()
        return encode_header(ExchangeKey(round, 0), self.tag, len(piece) if total is None else total, offset) + piece

    def frame_of(self, round: int, payload: bytes, start: int, end: int) -> bytes:
        """Return a frame with the bytes from `start` to `end` of an encoded vector."""
        return encode_header(ExchangeKey(round, 0), self.tag, len(payload), start) + payload[start:end]

    async def send_frame(self, message: bytes) -> None:
        """Send a frame, or any other bytes, on the stream for frames."""
        await self.frames.write(message)

    async def close(self) -> None:
        await self.channel.close()
