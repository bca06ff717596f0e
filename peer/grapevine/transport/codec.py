"""Encodes and decodes frames, the messages in which a vector is sent. A frame has a little-endian header and a piece of the vector:

    tag u64 | round u64 | phase u32 | dtype u8 | 3 zero bytes | total u64 | offset u64 | piece

`tag` is a random number that the receiver chose for this link or request. `total` is the size of the vector in bytes, and `offset` is the
position of the piece in it. A frame has no checksum, because it is sent over TLS or through the memory of one host.
"""

import enum
import struct
from collections.abc import Iterator
from typing import Final, NamedTuple

FRAME_BYTES: Final = 2 * 1024 * 1024
"""The maximum size of the pieces into which a vector is split. In measurements, transfers took 2.5 times as long with 64 KiB, and 1.4 times
as long with 16 MiB. The large pieces also blocked the event loop."""

FIRST_CARRIED: Final = 1 << 61
"""Exchanges that outlive their round are numbered per link. Their keys use the rounds from this one on, which training never reaches."""

AFTER_ALL_ROUNDS: Final = 1 << 62
"""A round beyond that of any exchange."""


class ExchangeKey(NamedTuple):
    """Identifies an exchange between two peers.

    Attributes:
        phase: Distinguishes the exchanges of one round.
    """

    round: int
    phase: int

    @property
    def is_carried(self) -> bool:
        return self.round >= FIRST_CARRIED


_HEADER = struct.Struct("<QQIB3xQQ")
HEADER_BYTES: Final = _HEADER.size  # a multiple of 8, so that the elements of a piece stay aligned

MAX_MESSAGE_BYTES: Final = FRAME_BYTES + 64 * 1024
"""The maximum size of all messages that a peer sends."""


class DType(enum.IntEnum):
    """The type of the elements of a vector. BYTES is for compressed vectors and snapshots."""

    FLOAT32 = 1
    BYTES = 2


_DTYPES: Final = {int(dtype): dtype for dtype in DType}


class Frame(NamedTuple):
    """A received frame.

    Attributes:
        payload: The piece, as a view into the message.
    """

    key: ExchangeKey
    total: int
    offset: int
    payload: memoryview
    dtype: DType = DType.FLOAT32


class Malformed(NamedTuple):
    """An invalid frame.

    Attributes:
        reason: One of the reasons that README.md lists.
        key: None if the frame is too short for a header or has a wrong tag.
    """

    reason: str
    key: ExchangeKey | None = None


def encode_header(key: ExchangeKey, tag: int, total: int, offset: int, dtype: DType = DType.FLOAT32) -> bytes:
    return _HEADER.pack(tag, key.round, key.phase, dtype, total, offset)


def pieces(payload: memoryview) -> Iterator[tuple[int, memoryview]]:
    """Yield (offset, piece) for each piece of a vector. An empty vector has one empty piece, so that its receiver gets a frame too."""
    for offset in range(0, max(len(payload), 1), FRAME_BYTES):
        yield offset, payload[offset : offset + FRAME_BYTES]


def encode_frames(key: ExchangeKey, tag: int, payload: memoryview, dtype: DType = DType.FLOAT32) -> Iterator[bytes]:
    for offset, piece in pieces(payload):
        yield b"".join((encode_header(key, tag, len(payload), offset, dtype), piece))


def decode(message: bytes | memoryview, tag: int) -> Frame | Malformed:
    """Return the frame in a received message, or why it is invalid. Raises no exception, whatever the bytes are."""
    if len(message) < HEADER_BYTES:
        return Malformed("truncated")
    received_tag, round_, phase, dtype, total, offset = _HEADER.unpack_from(message)
    if received_tag != tag:
        return Malformed("tag")
    key, piece = ExchangeKey(round_, phase), memoryview(message)[HEADER_BYTES:]
    if len(piece) > FRAME_BYTES:
        return Malformed("length", key)
    if dtype not in _DTYPES:
        return Malformed("dtype", key)
    if offset + len(piece) > total or (total > 0 and not piece):
        return Malformed("range", key)
    return Frame(key, total, offset, piece, _DTYPES[dtype])


class Assembly:
    """Reassembles a vector from its frames. They must arrive in order, have the given dtype, and fill the buffer exactly.

    Args:
        max_discarded: A vector of another size or dtype is read and discarded, instead of refused, if it has at most this many bytes.

    Attributes:
        is_discarded: Whether the vector is such a one.
    """

    def __init__(self, buffer: memoryview, dtype: DType = DType.FLOAT32, max_discarded: int = -1) -> None:
        self._buffer = buffer
        self._dtype = dtype
        self._total = len(buffer)
        self._max_discarded = max_discarded
        self._num_received = 0
        self.is_complete = self.is_discarded = False

    def add(self, frame: Frame) -> str | None:
        """Copy the piece of a frame into the buffer. Return None, or the reason why it is refused and the buffer is unchanged."""
        if self.is_complete:
            return "duplicate"
        is_other = (frame.total, frame.dtype) != (self._total, self._dtype)
        if is_other and not self._num_received and frame.total <= self._max_discarded:
            self._total, self._dtype, self.is_discarded = frame.total, frame.dtype, True
        if frame.dtype != self._dtype:
            return "dtype"
        if frame.total != self._total:
            return "size"
        if frame.offset != self._num_received:
            return "order"
        end = self._num_received + len(frame.payload)
        if not self.is_discarded:
            self._buffer[self._num_received : end] = frame.payload
        self._num_received = end
        self.is_complete = end == self._total
        return None
