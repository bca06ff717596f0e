"""Chooses what the next exchange on an edge carries: the whole model after the step, or a slice of it during the computation.

An edge begins with the whole model, and keeps it while that exchange is short. Otherwise it walks through the model in slices that the
link and both CPUs can handle during one step. Such a slice is on time, so it has the full mixing weight.

**Agreement.** Each end measures its exchanges, and proposes a size in the header of the next one. After that exchange, both ends have both
headers, and derive the same slice from them. After a dropped exchange, they repeat the slice. If their slices differ, as after a restart,
they mix nothing, and again derive the next slice from the two headers.

The end that opens an exchange first also measures its wait for the other end. The arrival of that end's BEGIN message can't separate the
two, because it may queue behind the data. So the larger of the two sizes for the link counts, and the smaller of those for the CPUs.

**Stability.** A slice is mixed with the values from before the step, as in Lian et al.'s D-PSGD. If that happens to an element in each
round, a ring is stable only up to a third of one machine's learning rate. So a slice is at most half of the model.
"""

from __future__ import annotations

import math
import sys
from collections import deque
from statistics import median_low
from typing import Final, NamedTuple

from grapevine.gossip.core.outliers import CORRUPT, OUTLIER
from grapevine.gossip.exchange.carrying import GRACE_FRACTION, GRACE_SECONDS
from grapevine.wire.slice_header import SliceHeader, Span

#: The transfer of a slice may take this fraction of a step.
LINK_FRACTION: Final = 0.8
#: Mixing the slices of all edges may take this fraction of a step. The device may be idle meanwhile.
CPU_FRACTION: Final = 0.1
#: An exchange or a mixing of up to this many seconds is always short. With smaller slices, fixed costs would dominate.
SHORT_SECONDS: Final = 0.01
#: An edge changes between whole models and slices, or between formats, only if the other choice is better by this factor.
HYSTERESIS: Final = 1.5
#: An end sends only its header if the link has turned out this many times as slow as when the slice was agreed.
TOO_LARGE: Final = 4
#: A slice grows by at most this factor at a time, because a rate limiter lets small ones pass at once.
GROWTH: Final = 1.5
#: Smaller slices than this do not show how long the whole model would take.
MIN_SAMPLE: Final = 0.1
#: Estimates are the medians of this many measurements.
WINDOW: Final = 3
#: With each exchange of the whole model, the estimate of the fixed cost shrinks by this factor. So an edge tries slices again.
DECAY: Final = 0.95


class Cost:
    """Estimates the seconds of a transfer or a mixing as a linear function of its size, from the whole model and the latest slices.

    The unit of a size is the cost of the whole model in the format of `--wire-dtype`.

    Attributes:
        fixed: The seconds that do not depend on the size, such as latency.
    """

    def __init__(self) -> None:
        self.fixed = 0.0
        self._wholes: deque[float] = deque(maxlen=WINDOW)
        self._slices: deque[tuple[float, float]] = deque(maxlen=WINDOW)

    @property
    def is_known(self) -> bool:
        return bool(self._wholes)

    def observe_whole(self, seconds: float) -> None:
        if self._slices:  # the conditions may have changed since the last whole model
            self._slices.clear()
            self._wholes.clear()
        self._wholes.append(seconds)
        self.fixed *= DECAY

    def observe_slice(self, size: float, seconds: float) -> None:
        if not self._wholes:
            return
        self._slices.append((size, seconds))
        whole = median_low(self._wholes)
        if median_low(seconds for _, seconds in self._slices) > HYSTERESIS * whole:  # everything has become slower
            self._wholes.clear()
            self._wholes.append(whole := median_low(seconds / size for size, seconds in self._slices))
        intercepts = [(seconds - size * whole) / (1 - size) if size < 0.75 else 0.0 for size, seconds in self._slices]
        self.fixed = min(max(median_low(intercepts), 0.0), whole)

    def whole_seconds(self) -> float:
        """Return how long the whole model would take now. One recent fast exchange is enough, because a busy host only adds delays."""
        if not self._slices:
            return min(self._wholes)
        if self._slices[-1][0] < MIN_SAMPLE:
            return math.inf
        return self.fixed + median_low(max(seconds - self.fixed, 0.0) / size for size, seconds in self._slices)

    def size_for(self, seconds: float) -> float:
        """Return the size that takes these seconds. If they hardly cover the fixed cost, return a size that is worth that cost."""
        whole = median_low(self._wholes)
        per_size = median_low(seconds / size for size, seconds in self._slices) if self._slices else whole
        if self.fixed > seconds and self.fixed >= whole / 2:
            return math.inf
        worthwhile = self.fixed / (whole - self.fixed) / 2 if self.fixed < whole / 2 else 0.5
        largest = GROWTH * max(size for size, _ in self._slices) if self._slices else sys.maxsize
        return max(largest if per_size * largest <= seconds else seconds / per_size, worthwhile)


class PayloadCosts(NamedTuple):
    """The costs of the formats of a peer's exchanges.

    Attributes:
        total: The number of elements of the model.
        whole_bytes: The size of the whole model in the format of `--wire-dtype`.
        int8_bytes: The size of an element as an int8 change, relative to that format.
        int8_work: Its CPU time, likewise.
    """

    total: int
    whole_bytes: int
    int8_bytes: float
    int8_work: float


class SlicedEdge:
    """The slices of one edge, at one of its ends.

    Attributes:
        span: The elements of the next exchange.
        is_int8: Whether it has int8 changes instead of the format of `--wire-dtype`.
        cause: What limits the size of a slice (see `Bottleneck`).
    """

    def __init__(self, costs: PayloadCosts) -> None:
        self.span = Span.whole(costs.total)
        self.is_int8 = False
        self.cause = "link"
        self._costs = costs
        self._link, self._cpu = Cost(), Cost()
        self._link_size = 0  # in this end's header of the last completed exchange
        self._needs_whole = self._declines_int8 = False

    def header(self, step_seconds: float, *, allows_int8: bool, overlaps_whole: bool) -> SliceHeader:
        """Return the header of the next exchange. The caller fills in `num_bytes`.

        Args:
            step_seconds: How long a round usually computes.
            overlaps_whole: Whether whole models are sent during the computation too, as with mixed gradients.
        """
        costs, (start, stop, total) = self._costs, self.span
        link_size, cpu_size = (math.ceil(size * total) for size in self._proposal(step_seconds, overlaps_whole))
        if 0 < TOO_LARGE * link_size < (self._link_size or total) and not self._needs_whole:
            stop = start
        allows_int8 &= not self._declines_int8
        return SliceHeader(start, stop, self.is_int8, 0, costs.whole_bytes, link_size, cpu_size, allows_int8)

    def _proposal(self, step_seconds: float, overlaps_whole: bool) -> tuple[float, float]:
        """Return which fraction of the model the link and the CPU can handle in a step. Both are at least 1 for a short exchange."""
        link, cpu, most = self._link, self._cpu, self._costs.int8_work
        if not (link.is_known and cpu.is_known):
            return 0.0, most
        by_link = link.size_for(max(LINK_FRACTION * step_seconds, SHORT_SECONDS))
        by_cpu = min(cpu.size_for(max(CPU_FRACTION * step_seconds, SHORT_SECONDS)), most)
        short = max(step_seconds + GRACE_SECONDS if overlaps_whole else GRACE_FRACTION * step_seconds, SHORT_SECONDS)
        short *= HYSTERESIS if self.span.is_whole else 1.0
        cpu_seconds = 0.0 if overlaps_whole else cpu.whole_seconds()
        if link.whole_seconds() + cpu_seconds <= short or by_link == math.inf:  # or even a tiny slice would be late
            return 1.0, max(by_cpu, 1.0)
        return min(by_link, 0.5), max(by_cpu, 1.0) if self.span.is_whole and cpu_seconds <= short else by_cpu

    def is_valid(self, header: SliceHeader) -> bool:
        """Return whether a neighbour's header fits this peer's model."""
        costs = self._costs
        is_inside = 0 <= header.start <= header.stop <= costs.total and header.start < costs.total
        return is_inside and header.cpu_size > 0 and header.num_bytes <= header.max_bytes == costs.whole_bytes

    def observe(self, own: SliceHeader, remote: SliceHeader, link_seconds: float, cpu_seconds: float | None) -> None:
        """Record the cost of a completed exchange.

        Args:
            link_seconds: How long it took after this end had opened it.
            cpu_seconds: How long the mixing took, with that of the other edges at the same time. None if nothing was mixed.
        """
        costs, larger = self._costs, max(own, remote, key=lambda header: header.num_bytes)
        size = (larger.stop - larger.start) / costs.total
        if size == 1:
            self._link.observe_whole(link_seconds)
            if cpu_seconds is not None or not self._cpu.is_known:
                self._cpu.observe_whole(cpu_seconds or 0.0)
        elif size and larger.num_bytes:
            self._link.observe_slice(larger.num_bytes / costs.whole_bytes, link_seconds)
            if cpu_seconds is not None:
                self._cpu.observe_slice(size * (costs.int8_work if larger.is_int8 else 1.0), cpu_seconds)

    def advance(self, own: SliceHeader, remote: SliceHeader, lost: str = "") -> None:
        """Derive the next slice from the headers of a completed exchange. The result is the same at both ends.

        Args:
            lost: Why nothing was mixed. Only whole models can confirm or repair an outlier. And int8 can't encode huge values, such as
                those of an attention mask, so they look corrupt.
        """
        costs, total = self._costs, self._costs.total
        self._link_size, self._needs_whole = own.link_size, lost == OUTLIER
        self._declines_int8 |= lost == CORRUPT and own.is_int8
        link, cpu = max(own.link_size, remote.link_size) or total, min(own.cpu_size, remote.cpu_size)
        if self._needs_whole or min(link, cpu) >= total:
            self.span, self.is_int8 = Span.whole(total), False
            return
        limits = (link, cpu, total / 2), (link / costs.int8_bytes, cpu / costs.int8_work, total / 2)
        margin = 1.0 if own.is_int8 and remote.is_int8 else HYSTERESIS
        self.is_int8 = own.allows_int8 and remote.allows_int8 and min(limits[1]) > margin * min(limits[0])
        by_link, by_cpu, _ = limits[self.is_int8]
        self.cause = "link" if by_link <= by_cpu else "cpu" if own.cpu_size == cpu else "neighbor"
        start = own.stop % total if are_equal(own, remote) else max(own.start, remote.start)
        rest = total - start
        num_slices = math.ceil(rest / math.ceil(min(limits[self.is_int8])))
        self.span = Span(start, start + math.ceil(rest / num_slices), total)


def are_equal(own: SliceHeader, remote: SliceHeader) -> bool:
    """Return whether the two ends of an exchange have sent the same elements in the same format."""
    return (own.start, own.stop, own.is_int8) == (remote.start, remote.stop, remote.is_int8)
