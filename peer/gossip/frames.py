"""The messages (frames) that two neighbours exchange to broadcast the data of all peers (broadcast.py), and their encoding.

An origin is the random id of a process that sends data. It numbers its Data frames 1, 2, 3, ...

    Data    [1 | origin | number | body]         a message of this origin; peers forward these bytes unchanged
    Have    [2 | (origin | number)...]           the sender has applied the messages of each origin up to this number
    Graft   [3 | origin | number]                request: send all messages of this origin after this number, also future ones
    Prune   [4 | origin]                         request: send no more messages of this origin on this link
    Ack     [5 | number]                         the number of Data frames that have arrived on this link
    Gap     [6 | origin | number | rank]         the sender does not store this message any more, so it can't send it; number 0: the
                                                 receiver must copy the state of the sender

An origin has 16 bytes. A number has 8 bytes, big-endian.
"""

from __future__ import annotations

import struct
from collections.abc import Mapping
from typing import Final, NamedTuple, TypeAlias

ORIGIN_BYTES: Final = 16
#: The maximum number of origins in a run, which bounds the memory of a peer. Each process that starts uses a new origin.
MAX_ORIGINS: Final = 1 << 16


class Data(NamedTuple):
    origin: bytes
    number: int
    body: bytes


class Received(NamedTuple):
    counts: Mapping[bytes, int]


class Graft(NamedTuple):
    origin: bytes
    after: int


class Prune(NamedTuple):
    origin: bytes


class Ack(NamedTuple):
    received: int


class Rank(NamedTuple):
    """Decides which of two peers must copy the state of the other one, when old messages are lost. It is the peer with the smaller rank,
    which has applied fewer messages.

    total: how many messages the peer has applied. origin: its id, which decides if both numbers are equal."""

    total: int
    origin: bytes


class Gap(NamedTuple):
    origin: bytes
    number: int
    rank: Rank


Frame: TypeAlias = Data | Received | Graft | Prune | Ack | Gap

_ENTRY: Final = struct.Struct(f">{ORIGIN_BYTES}sQ")
_GAP: Final = struct.Struct(f">{ORIGIN_BYTES}sQQ{ORIGIN_BYTES}s")


def encode(frame: Frame) -> bytes:
    """Return the bytes of a frame, which is a message between two neighbours of a broadcast."""
    match frame:
        case Data(origin, number, body):
            return b"\x01" + _ENTRY.pack(origin, number) + body
        case Received(counts):
            return b"\x02" + b"".join(_ENTRY.pack(*entry) for entry in counts.items())
        case Graft(origin, after):
            return b"\x03" + _ENTRY.pack(origin, after)
        case Prune(origin):
            return b"\x04" + origin
        case Ack(received):
            return b"\x05" + received.to_bytes(8)
        case Gap(origin, number, rank):
            return b"\x06" + _GAP.pack(origin, number, *rank)


def decode(data: bytes) -> Frame | None:
    """Return the frame that these bytes encode, or None if the bytes are invalid. A frame is a message between two neighbours of a
    broadcast."""
    kind, rest = data[:1], data[1:]
    if kind == b"\x01" and len(rest) > _ENTRY.size:
        return Data(rest[:ORIGIN_BYTES], int.from_bytes(rest[ORIGIN_BYTES : _ENTRY.size]), rest[_ENTRY.size :])
    if kind == b"\x02" and len(rest) % _ENTRY.size == 0 and len(rest) <= MAX_ORIGINS * _ENTRY.size:
        return Received(dict(_ENTRY.iter_unpack(rest)))
    if kind == b"\x03" and len(rest) == _ENTRY.size:
        return Graft(*_ENTRY.unpack(rest))
    if kind == b"\x04" and len(rest) == ORIGIN_BYTES:
        return Prune(rest)
    if kind == b"\x05" and len(rest) == 8:
        return Ack(int.from_bytes(rest))
    if kind == b"\x06" and len(rest) == _GAP.size:
        origin, number, *rank = _GAP.unpack(rest)
        return Gap(origin, number, Rank(*rank))
    return None
