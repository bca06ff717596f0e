"""Compresses the control messages of a link with DEFLATE, as WebSocket does (RFC 7692).

All messages of one direction form one stream. So whatever a message repeats from an earlier one, such as most of a membership record,
costs only a few bytes. The compression of gRPC can't do that, because it begins anew with each message.
"""

import zlib
from typing import Final

from grapevine.transport.handshake import MAX_CONTROL_BYTES
from grapevine.wire import gossip_pb2 as wire

#: A message can refer to the last 8 KiB. With the memory level, this sets the memory of a link to about 60 KiB.
WINDOW_BITS, MEMORY_LEVEL = 13, 4
#: A shorter message would hardly shrink.
MIN_BYTES: Final = 16
#: A longer one might grow beyond the limit.
MAX_BYTES: Final = MAX_CONTROL_BYTES - 1024
#: A longer message of an engine usually contains a tensor, which would cost time and not shrink.
MAX_PART_BYTES: Final = 1024
#: Each flush ends with these bytes, so they are not sent.
_FLUSH_MARKER: Final = b"\x00\x00\xff\xff"


class Deflater:
    """The sending end of a stream. The receiver needs all results of `serialize`, in order."""

    def __init__(self) -> None:
        self._stream = zlib.compressobj(wbits=-WINDOW_BITS, memLevel=MEMORY_LEVEL)

    def serialize(self, message: wire.ControlMessage) -> bytes:
        """Return the bytes of a message, or of a `deflated` message that contains it."""
        data = message.SerializeToString()
        if not MIN_BYTES <= len(data) <= (MAX_PART_BYTES if message.HasField("part") else MAX_BYTES):
            return data
        deflated = self._stream.compress(data) + self._stream.flush(zlib.Z_SYNC_FLUSH)
        return wire.ControlMessage(deflated=deflated.removesuffix(_FLUSH_MARKER)).SerializeToString()


class Inflater:
    """The receiving end of a stream."""

    def __init__(self) -> None:
        self._stream = zlib.decompressobj(wbits=-WINDOW_BITS)

    def inflate(self, deflated: bytes) -> bytes | None:
        """Return the bytes of the contained message. Return None if they are invalid or too many; the stream is then unusable."""
        try:
            data = self._stream.decompress(deflated + _FLUSH_MARKER, max_length=MAX_CONTROL_BYTES)
        except zlib.error:
            return None
        return None if len(data) > MAX_BYTES or self._stream.eof else data
