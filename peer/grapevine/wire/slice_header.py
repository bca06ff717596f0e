"""The header of an exchange in which two neighbours swap a slice of their models (gossip/exchange/slices.py)."""

from typing import NamedTuple


class Span(NamedTuple):
    """The elements start:stop of a vector that has `total` elements."""

    start: int
    stop: int
    total: int

    @classmethod
    def whole(cls, total: int) -> Span:
        return cls(0, total, total)

    @property
    def size(self) -> int:
        return self.stop - self.start

    @property
    def is_whole(self) -> bool:
        return self.size == self.total

    def part(self, index: int, count: int) -> Span:
        """Return one of `count` parts of equal size that cover these elements. The index wraps around, and the last parts can overlap."""
        size = -(-self.size // count)
        start = min(self.start + index % count * size, self.stop - size)
        return Span(start, start + size, self.total)


class SliceHeader(NamedTuple):
    """What one end of an edge sends, and what it proposes for the next exchange. The message `Slice` of the schema explains the fields."""

    start: int
    stop: int
    is_quantized: bool
    num_bytes: int
    max_bytes: int
    link_size: int
    cpu_size: int
    allows_quantized: bool
    is_short: bool = False
    allows_whole: bool = False
    drift_gain: float = 0.0
    can_mix_whole: bool = True
    is_unstable: bool = False
    outer_momentum: float = 0.0
