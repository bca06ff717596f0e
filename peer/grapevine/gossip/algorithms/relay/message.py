"""The encoding of the messages of relay (rule.py): the largest changes of the sender's model, and statistics of the sender.

    progress  float64   the number of samples on which this process has trained
    speed     float32   the samples per second of this process
    seconds   float32   the time between two messages of this process
    acknowledged  16 bytes, uint32   the origin of another process, and the number of its last message that the sender has applied
    for the parameters, and then for the float buffers:
        count  uint32   the number k of changed values
        size   uint32   the number of bytes of the positions
        scale  float32  change of a value = scale * code
        codes  int8     [k]
        positions       [k], ascending. Each is the gap to the one before, in one byte. A byte 255 adds 255, and the gap continues.

A message contains about one of FRACTION values, which is 0.25 % of the model's bytes, but at least LEAST_VALUES values (about 8 KB).
From 0.8 billion parameters on, MOST_BYTES makes the fraction smaller.
Whether a message is valid depends only on its bytes and on the layout of the model. So all peers accept or refuse the same messages."""

import math
import struct
from typing import Final, NamedTuple

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

FRACTION: Final = 240
LEAST_VALUES: Final = 1 << 12
#: The changes of the parameters take at most this many bytes, so that a message fits into one of the transport.
MOST_BYTES: Final = 15 << 20
#: The largest valid change of one value in a message. Larger changes are sent in several messages.
LARGEST: Final = 1e4
#: The largest valid `progress` of a message, and the largest valid `seconds`.
MOST_SAMPLES: Final = 2.0**50
MOST_SECONDS: Final = 1e5
#: A message that does not contain all values contains no changes below this one.
SMALLEST: Final = 1e-30

_HEAD: Final = struct.Struct("<dff16sI")
_PART: Final = struct.Struct("<IIf")
_GAP: Final = 255

#: The encoding of a vector without changes.
NOTHING: Final = _PART.pack(0, 0, 0.0)


class SparseChange(NamedTuple):
    """The values [k] to add to some elements of a vector, and their positions [k] in ascending order."""

    positions: Tensor
    values: Tensor

    def add_to(self, vector: Tensor, scale: float = 1.0) -> None:
        if len(self.positions):
            vector.index_add_(0, self.positions.to(vector.device), self.values.to(vector.device), alpha=scale)


_EMPTY: Final = SparseChange(torch.zeros(0, dtype=torch.int64, device="cpu"), torch.zeros(0, device="cpu"))


class ModelChange(NamedTuple):
    """A decoded message."""

    progress: float
    speed: float
    seconds: float
    acknowledged: tuple[bytes, int]
    parts: tuple[SparseChange, SparseChange]


def threshold(sample: Tensor, size: int) -> float:
    """Return the smallest change to send now, or 0 for all.

    Args:
        sample: Random elements of the vector of `size` unsent changes.
    """
    most = usual_count(size)
    if size <= most:
        return 0.0
    rank = round(len(sample) * (1 - most / size))
    return max(float(sample.abs().kthvalue(max(rank, 1)).values), SMALLEST)


def usual_count(size: int) -> int:
    """Return how many of `size` values a message usually has. It can have twice as many, with two bytes each and the bytes of long gaps."""
    return max(min(size // FRACTION, (MOST_BYTES - size // _GAP) // 4), LEAST_VALUES)


def limit_positions(positions: NDArray[np.int64], size: int) -> NDArray[np.int64]:
    """Subsample the positions if there are more than twice the usual number, as when a sign-based optimizer makes all changes equal."""
    most = 2 * usual_count(size)
    return positions if len(positions) <= most else positions[:: -(-len(positions) // most)]


def encode_part(positions: Tensor, values: Tensor) -> tuple[bytes, SparseChange]:
    """Return (the bytes of these changes, the changes as the receivers decode them). If one is infinite, the result contains none."""
    most = float(values.abs().max()) if len(values) else 0.0
    scale = np.float32(min(most, LARGEST) / 127)
    if not scale > 0 or not most < math.inf:
        return NOTHING, SparseChange(positions[:0], values[:0])
    codes = (values / float(scale)).round_().clamp_(-127, 127).to(torch.int8).numpy()
    sent = np.flatnonzero(codes)
    positions, codes = positions[torch.from_numpy(sent)], codes[sent]
    gaps = _write_gaps(positions.numpy())
    data = _PART.pack(len(codes), len(gaps), scale) + codes.tobytes() + gaps
    return data, SparseChange(positions, torch.from_numpy(codes.astype(np.float32)).mul_(float(scale)))


def encode(progress: float, speed: float, seconds: float, acknowledged: tuple[bytes, int], parts: bytes) -> bytes:
    """Return the bytes of a message.

    Args:
        parts: The results of `encode_part` for the parameters and for the buffers.
    """
    seconds = min(seconds, MOST_SECONDS)  # a peer may have been suspended for days
    return _HEAD.pack(min(progress, MOST_SAMPLES), speed, seconds, *acknowledged) + parts


def decode(body: bytes, sizes: tuple[int, int]) -> ModelChange | None:
    """Return the message in these bytes, or None if they are invalid.

    Args:
        sizes: The numbers of parameters and of float buffers.
    """
    at = _HEAD.size
    if len(body) < at:
        return None
    progress, speed, seconds, known, number = _HEAD.unpack_from(body)
    if not (0 <= progress <= MOST_SAMPLES and 0 <= speed < math.inf and 0 <= seconds <= MOST_SECONDS):
        return None
    parts = []
    for size in sizes:
        if len(body) < at + _PART.size:
            return None
        count, num_bytes, scale = _PART.unpack_from(body, at)
        at += _PART.size
        end = at + count + num_bytes
        if end > len(body) or not 0 <= scale * 127 <= LARGEST * 1.001:
            return None
        if not count and not num_bytes:
            parts.append(_EMPTY)
            continue
        positions = _read_gaps(np.frombuffer(body, np.uint8, num_bytes, at + count), count)
        if positions is None or (count and positions[-1] >= size):
            return None
        codes = torch.from_numpy(np.frombuffer(body, np.int8, count, at).astype(np.float32))
        parts.append(SparseChange(torch.from_numpy(positions), codes.mul_(scale)))
        at = end
    if at != len(body):
        return None
    return ModelChange(progress, speed, seconds, (known, number), (parts[0], parts[1]))


def _write_gaps(positions: NDArray[np.int64]) -> bytes:
    gaps = np.diff(positions, prepend=-1) - 1
    full = gaps // _GAP
    ends = np.cumsum(full + 1) - 1
    data = np.full(int(ends[-1]) + 1 if len(ends) else 0, _GAP, np.uint8)
    data[ends] = gaps % _GAP
    return data.tobytes()


def _read_gaps(data: NDArray[np.uint8], count: int) -> NDArray[np.int64] | None:
    ends = np.flatnonzero(data != _GAP)
    if len(ends) != count or (len(data) and data[-1] == _GAP):
        return None
    return np.cumsum(data, dtype=np.int64)[ends] + np.arange(count)
