"""Finds the first tensor in which the models of two peers differ, so that the refusal of their link can name it."""

import json
import zlib
from collections.abc import Sequence
from typing import Final, NamedTuple

#: The limits for a packed list, which must fit into a control message, and for its text.
MAX_PACKED_BYTES, MAX_TEXT_BYTES = 60_000, 4_000_000
#: A message shows this many characters of a name, a shape or a dtype.
MAX_SHOWN: Final = 120


class TensorFacts(NamedTuple):
    """What must be equal in the corresponding tensors of two peers."""

    name: str
    shape: tuple[int, ...]
    dtype: str

    def __str__(self) -> str:
        name, shape, dtype = (text[:MAX_SHOWN] for text in (self.name, str([*self.shape]), self.dtype))
        return f"{name} with shape {shape} ({dtype.removeprefix('torch.')})"


def pack(tensors: Sequence[TensorFacts]) -> bytes:
    """Return the list as bytes, or none if it is too long."""
    packed = zlib.compress(json.dumps(tensors, separators=(",", ":")).encode())
    return packed if len(packed) <= MAX_PACKED_BYTES else b""


def unpack(packed: bytes) -> list[TensorFacts]:
    """Return the list of another peer, or an empty one if the bytes are invalid."""
    try:
        rows = json.loads(zlib.decompressobj().decompress(packed, MAX_TEXT_BYTES))
        return [TensorFacts(str(name), tuple(map(int, shape)), str(dtype)) for name, shape, dtype in rows]
    except zlib.error, ValueError, TypeError, OverflowError, RecursionError:
        return []


def first_difference(local: Sequence[TensorFacts], remote: Sequence[TensorFacts]) -> str:
    """Describe how the remote model differs. Return "" if the lists are equal, or if one is unknown.

    A shape takes precedence over a name, because the tensors of scripts may have other names."""
    pairs = [*zip(local, remote, strict=False)]
    found = next(((own, other) for own, other in pairs if own.shape != other.shape), None)
    if pairs and not found and len(local) < len(remote):
        return f"it has {remote[len(local)]}, which this peer lacks"
    if pairs and not found and len(local) > len(remote):
        return f"it lacks {local[len(remote)]}"
    found = found or next(((own, other) for own, other in pairs if own != other), None)
    return f"it has {found[1]}, but this peer has {found[0]}" if found else ""
