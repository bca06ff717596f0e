"""Chooses what the next exchange on an edge carries, and whether the round waits for it.

A *fast* edge exchanges the whole model after the step, if that exchange is short (core/link_model.py). On a *slow* edge,
exchanges overlap the computation. They walk through the model in slices that fill a step, or several round trips if these are longer.
If the passes run on the CPU, the mixing gets only a share of that time. Otherwise encoding, transfer and mixing together fill it, so they
end before the pass does.

An edge begins with at most `FIRST_BYTES`. While its slices grow, it does not wait for the next round. So a fast link reaches the whole
model within a few round trips.

**Agreement.** Each end measures its exchanges, and proposes a size in the header of the next one. After that exchange, both ends have both
headers, and derive the same slice from them. After a dropped exchange, they repeat the slice. If their slices differ, as after a restart,
they mix nothing, and again derive the next slice from the two headers.

The end that opens an exchange first also measures its wait for the other end. The arrival of that end's BEGIN message can't separate the
two, because it may queue behind the data. So the better of the two estimates of the link counts, and the worse of those of the CPUs.

**Stability.** A slice is mixed with the values from before the step, as in Lian et al.'s D-PSGD. If that happens to an element in each
round, a ring is stable only up to a third of one machine's learning rate. So a slice is at most half of the model. With non-IID
data, that is too little for a peer's only edge in a round, which may therefore carry the whole model within the limit of weights.py.
If the mixing becomes unstable all the same (instability.py), the edge is fast if that takes at most a step. Otherwise its slices are small.
"""

import math
from collections import deque
from typing import Final, NamedTuple

from grapevine.gossip.core.link_model import (
    SHORT_FRACTION,
    VERDICT_EXCHANGES,
    WINDOW,
    LinkModel,
    longest_wait,
    short_seconds,
)
from grapevine.gossip.core.outliers import CORRUPT, OUTLIER
from grapevine.options.methods import MAX_STALENESS
from grapevine.wire.slice_header import SliceHeader, Span

#: The size of an edge's first exchange.
FIRST_BYTES: Final = 128 * 1024
#: In a smaller slice, the headers would dominate.
MIN_BYTES: Final = 512
#: A model takes at most this many slices, unless they have `FIRST_BYTES`. Otherwise a delay that the pings do not show yet, such as the
#: queue of another upload, would look like ever less bandwidth.
MAX_SLICES: Final = 256
#: A slice is at most this many times as large as the measured ones. If the link is this many times too slow for it, it is not sent.
GROWTH: Final = 4
#: An exchange on a slow edge lasts at least this many round trips, because it leaves the link idle for one.
ROUND_TRIPS: Final = 3
#: An edge changes to the quantized format only if that makes its slices larger by this factor.
MARGIN: Final = 1.5
#: An unstable edge that can't wait for the whole model splits it into at least this many slices.
STABLE_SLICES: Final = 8


class PayloadCosts(NamedTuple):
    """The costs of the formats of a peer's exchanges.

    Attributes:
        total: The number of elements of the model.
        whole_bytes: The size of the whole model in the format of `--wire-dtype`.
        quantized_bytes: The size of a quantized element, relative to that format.
        quantized_work: How much of the CPU's budget it needs, likewise.
    """

    total: int
    whole_bytes: int
    quantized_bytes: float
    quantized_work: float

    def elements_in(self, num_bytes: float) -> int:
        return math.ceil(self.total * min(num_bytes / self.whole_bytes, 1.0))


class SlicedEdge:
    """The slices of one edge, at one of its ends.

    Args:
        ends: The two peers. They determine where the walk begins, so that the edges of a peer mix different elements at a time.
        max_staleness: After how many rounds the peer has to wait for an exchange.

    Attributes:
        span: The elements of the next exchange.
        is_fast: Whether the round waits for it.
        is_quantized: Whether it has the format of mixing/references.py instead of that of `--wire-dtype`.
        is_growing: Whether the link may carry far larger slices than it has so far.
        is_unstable: Whether an end has reported an `Instability`.
        cause: What limits the size of a slice (see `Bottleneck`).
        quantized_passes: How many times the quantized slices have covered the model. Other formats undo that count.
    """

    def __init__(self, costs: PayloadCosts, ends: tuple[int, int], max_staleness: int = MAX_STALENESS) -> None:
        self._max_staleness = max_staleness
        self.link = LinkModel()
        self._costs = costs
        self._offset = int(sum(ends) * (math.sqrt(5) - 1) / 4 % 1 * costs.total)
        self._link_size = costs.elements_in(FIRST_BYTES)  # what this end proposed for `span`
        self.is_fast = self._link_size == costs.total
        self.span = Span.whole(costs.total) if self.is_fast else self._slice(self._offset, self._link_size)
        self.is_quantized, self.is_growing = False, True
        self.is_unstable, self.cause, self.quantized_passes = False, "link", 0.0
        self._mixed: deque[tuple[int, int]] = deque(maxlen=2 * WINDOW)  # the round and the size of the recent slices
        self._was_narrow: deque[bool] = deque(maxlen=VERDICT_EXCHANGES)
        self._needs_whole = self._declines_quantized = self._is_host_bound = False

    def header(
        self,
        step_seconds: float,
        cpu_size: float,
        *,
        allows_quantized: bool,
        allows_whole: bool = False,
        lead: float = 0.0,
        free_core_seconds: float | None = None,
        is_unstable: bool = False,
    ) -> SliceHeader:
        """Return the header of the next exchange. The caller fills in `num_bytes`.

        Args:
            step_seconds: How long a round usually computes.
            cpu_size: How many elements this peer can mix for the edge in a round, if the round waits for that.
            allows_whole: Whether a slow edge may carry the whole model, if that takes less than a step.
            lead: How many seconds before the wait a fast edge begins its exchange.
            free_core_seconds: If the mixing may take the whole step, its seconds for each element of this edge. That includes the
                encoding, and the peer's other edges.
        """
        costs, link, (start, stop, total) = self._costs, self.link, self.span
        element_bytes = costs.whole_bytes / total * (costs.quantized_bytes if self.is_quantized else 1.0)
        byte_seconds = (free_core_seconds or 0.0) / element_bytes
        self._is_host_bound = byte_seconds > 1 / link.bandwidth.per_second
        rounds, fitting_bytes = self._capacity(step_seconds, byte_seconds)
        budget = rounds * cpu_size if free_core_seconds is None else math.inf
        proven_bytes = max(GROWTH * link.bandwidth.largest, FIRST_BYTES)  # the most that the measurements justify
        min_bytes = max(min(costs.whole_bytes / MAX_SLICES, FIRST_BYTES), MIN_BYTES)
        link_size = costs.elements_in(max(min(fitting_bytes, proven_bytes), min_bytes))
        self.is_growing = proven_bytes < min(fitting_bytes, costs.whole_bytes)
        # If the link has become far too slow for the agreed slice, this exchange only carries the new proposal.
        has_slowed = GROWTH * link_size < self._link_size and fitting_bytes < proven_bytes
        is_unstable_edge = is_unstable or self.is_unstable
        is_short = (
            link.seconds(costs.whole_bytes) <= lead + short_seconds(step_seconds) + is_unstable_edge * step_seconds
        )
        is_narrow = fitting_bytes < costs.whole_bytes / 2 and (self.is_quantized or not self.is_growing)
        return SliceHeader(
            start=start,
            stop=start if has_slowed and not self._needs_whole else stop,
            is_quantized=self.is_quantized,
            num_bytes=0,
            max_bytes=costs.whole_bytes,
            link_size=link_size,
            cpu_size=math.ceil(min(budget, max(costs.quantized_work, 1.0) * total)),
            allows_quantized=allows_quantized and is_narrow and not self._declines_quantized,
            is_short=is_short and proven_bytes >= costs.whole_bytes,
            allows_whole=allows_whole and rounds == 1,
            can_mix_whole=rounds * cpu_size >= total,
            is_unstable=is_unstable,
        )

    @property
    def has_large_slice(self) -> bool:
        """Whether the next exchange overlaps the computation, and could make the training unstable."""
        return not self.is_fast and STABLE_SLICES * self.span.size > self.span.total

    @property
    def rounds_per_model(self) -> float:
        """In how many rounds the recent slices would cover the model. 0 until there are enough of them."""
        if len(self._mixed) < WINDOW:
            return 0.0
        (first, _), *later = self._mixed
        return (later[-1][0] - first) * self._costs.total / sum(size for _, size in later)

    @property
    def is_narrow(self) -> bool:
        """Whether the bandwidth has limited most of the recent slices, and not the latency or a host."""
        return 2 * sum(self._was_narrow) > len(self._was_narrow)

    @property
    def least_seconds(self) -> float:
        """How long the quantized model would take at the best bandwidth that the link has ever had."""
        return self._costs.whole_bytes * self._costs.quantized_bytes / (self.link.best_bandwidth or math.inf)

    def count_mixed(self, round: int) -> None:
        """Record that `span` was mixed in this round. Call this before `advance`."""
        self._mixed.append((round, self.span.size))
        part = self.span.size / self.span.total
        self.quantized_passes += part if self.is_quantized else -part * self.quantized_passes
        self._was_narrow.append(self.cause == "link" and self.link.limit == "bandwidth")

    def _capacity(self, step_seconds: float, byte_seconds: float) -> tuple[int, float]:
        """Return how many rounds a slow exchange should last, and how many bytes fit into them, if the host needs this time for each."""
        # Shorter exchanges would mostly measure the delays of the hosts.
        period, link = max(step_seconds, longest_wait(step_seconds)), self.link
        trip = link.delay / period  # in rounds
        # The staleness limits the rounds, but not to less than half of ROUND_TRIPS.
        rounds = max(min(math.ceil(ROUND_TRIPS * trip), self._max_staleness), math.ceil(ROUND_TRIPS / 2 * trip), 1)
        rate = 1 / (1 / link.bandwidth.per_second + byte_seconds) if byte_seconds else link.bandwidth.per_second
        return rounds, ((rounds - SHORT_FRACTION) * period - link.delay) * rate

    def is_valid(self, header: SliceHeader) -> bool:
        """Return whether a neighbour's header fits this peer's model."""
        costs = self._costs
        is_inside = 0 <= header.start <= header.stop <= costs.total and header.start < costs.total
        has_sizes = header.link_size > 0 and header.cpu_size > 0
        return is_inside and has_sizes and header.num_bytes <= header.max_bytes == costs.whole_bytes

    def advance(self, own: SliceHeader, remote: SliceHeader, lost: str = "") -> None:
        """Derive the next slice from the headers of a completed exchange. The result is the same at both ends.

        Args:
            lost: Why nothing was mixed. Only whole models can confirm or repair an outlier.
        """
        costs, total = self._costs, self._costs.total
        self._link_size, self._needs_whole = own.link_size, lost == OUTLIER
        self._declines_quantized |= lost == CORRUPT and own.is_quantized
        link, cpu = max(own.link_size, remote.link_size), min(own.cpu_size, remote.cpu_size)
        self.is_fast = (own.is_short or remote.is_short) and own.can_mix_whole and remote.can_mix_whole
        self.is_unstable = own.is_unstable or remote.is_unstable
        fits_whole = own.allows_whole and remote.allows_whole and min(link, cpu) >= total and not self.is_unstable
        if self.is_fast or self._needs_whole or fits_whole:
            self.span, self.is_quantized, self.is_growing = Span.whole(total), False, False
            return
        plain, quantized = (link, cpu), (link / costs.quantized_bytes, cpu / costs.quantized_work)
        margin = 1.0 if own.is_quantized and remote.is_quantized else MARGIN
        is_allowed = own.allows_quantized and remote.allows_quantized
        self.is_quantized = is_allowed and min(*quantized, total / 2) > margin * min(plain)
        by_link, by_cpu = quantized if self.is_quantized else plain
        best_link, best_cpu = quantized if is_allowed else plain  # the CPU can be why the edge is not quantized
        self.cause = "link" if min(best_link, total / 2) <= best_cpu else "cpu" if own.cpu_size == cpu else "neighbor"
        self.cause = "cpu" if self._is_host_bound and self.cause == "link" else self.cause
        self.is_growing &= by_link < min(by_cpu, total)
        continues = are_equal(own, remote) and 0 < own.stop - own.start < total
        size = min(by_link, by_cpu, total / STABLE_SLICES if self.is_unstable else math.inf)
        offset = self._offset if size < total / 2 else 0
        start = own.stop % total if continues else max(own.start, remote.start) or offset
        self.span = self._slice(start, size)

    def _slice(self, start: int, size: float) -> Span:
        """Return the first of the equal slices, of at most this size, that cover the rest of the model."""
        total = self._costs.total
        if size >= (half := -(-total // 2)):
            return Span(0, half, total) if start < half else Span(half, total, total)
        count = math.ceil((total - start) / math.ceil(size))
        return Span(start, start + math.ceil((total - start) / count), total)


def are_equal(own: SliceHeader, remote: SliceHeader) -> bool:
    """Return whether the two ends of an exchange have sent the same elements in the same format."""
    return (own.start, own.stop, own.is_quantized) == (remote.start, remote.stop, remote.is_quantized)
