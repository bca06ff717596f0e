"""Serializes the messages of the default engine.

A message is a header, followed by the bytes of its field `data`. Between peers and in the log, the header is protobuf. That of a
`LocalMessage` is JSON.
"""

from collections.abc import Mapping
from typing import Final

from grapevine.scripts.forward.protocol.local_messages import LocalMessage, StreamProgress
from grapevine.scripts.forward.protocol.messages import LogEntry, PeerMessage, ShardSizes
from grapevine.wire.encoding import Encoding
from grapevine.wire.protobuf import ProtobufEncoding

Message = PeerMessage | LocalMessage
#: Starts each message between peers. No message of loader sharding starts with these bytes, so both engines can use one connection.
PREFIX: Final = b"\xff\xff\xff\xff"
_HEADERS: Final = ProtobufEncoding[PeerMessage]("grapevine.v1.shared_calls.Envelope", PeerMessage, payload="data")
_LOCAL_HEADERS: Final = Encoding[LocalMessage](LocalMessage)
_LOCAL_PREFIX: Final = b"JSON"


def encode(message: Message) -> bytes:
    """Serialize a message as prefix, header length, header and payload."""
    if isinstance(message, LocalMessage):
        prefix = _LOCAL_PREFIX
        header = _LOCAL_HEADERS.encode(message)
    else:
        prefix = PREFIX
        header = _HEADERS.encode(message)
    return b"".join((prefix, len(header).to_bytes(4, "little"), header, getattr(message, "data", b"")))


def decode(data: bytes) -> Message:
    """Return the message that these bytes encode. Raises ValueError if they are invalid."""
    prefix = data[:4]
    end = 8 + int.from_bytes(data[4:8], "little")
    if prefix not in (PREFIX, _LOCAL_PREFIX) or end > len(data):
        raise ValueError("invalid message")
    if prefix == _LOCAL_PREFIX:
        local = _LOCAL_HEADERS.decode(data[8:end])
        return local if isinstance(local, StreamProgress) else local._replace(data=data[end:])
    message = _HEADERS.decode(data[8:end], data[end:])
    if isinstance(message, LogEntry) and not (
        message.position and _has_valid_shards(message.shard_sizes, message.sources)
    ):
        raise ValueError("invalid message")
    return message


def _has_valid_shards(shard_sizes: ShardSizes, sources: Mapping[int, int]) -> bool:
    return shard_sizes.keys() == sources.keys() and min(shard_sizes.values(), default=1) > 0
