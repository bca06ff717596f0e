"""Measures the speedup of a training loop with loader sharding or gossip, finds its bottleneck, and formats the summary."""

import time
from collections import deque
from collections.abc import Iterator, Sequence
from typing import Final, NamedTuple

import numpy as np
from numpy import median

from grapevine.balancing.links import LATENCY, LATENCY_OF_SITES, ROUND_TRIPS, is_latency_bound
from grapevine.balancing.shards import ShardAssignment
from grapevine.balancing.summary import ADVICE_SECONDS, GOOD_EFFICIENCY, is_poor, speedup_messages, steps_message

#: The speedup is the median over at most this many steps. The median ignores the occasional step with an evaluation.
MAX_STEPS: Final = 1000
#: No speedup is reported from fewer steps.
MIN_STEPS: Final = 3
#: Slow peers are the bottleneck if `ShardAssignment.lacking` is at least this, and the speedup is close to the peers' combined speed.
SLOWER: Final = 0.5
#: Communication is the bottleneck if it takes more than this fraction of a step.
WAITING: Final = 0.2
#: A smaller slowdown of the shards, or a smaller fraction of waiting, is not reported as a bottleneck.
MIN_SLOWDOWN: Final = 1.1
MIN_WAITING: Final = 0.1
#: Steps that take longer than this are never reported as too short.
SHORT_SECONDS: Final = 0.1
#: Bandwidth can be the bottleneck only for gradients larger than this.
LARGE_BYTES: Final = 1 << 20
FIX_UNCOMPRESSED: Final = "--compress, a faster link or larger batches"
FIX_COMPRESSED: Final = "a higher --compress-ratio, a faster link or larger batches"
FLAT: Final = "a sample takes {:.1f} times as long in a shard as in a full batch; larger batches may help"
WAITS: Final = "this peer spends {:.0%} of each step waiting for other peers and for communication"


class _Step(NamedTuple):
    """The timing of one step on this peer.

    Attributes:
        computing: The seconds spent computing.
        waiting: The seconds spent waiting for other peers and for communication.
        whole: The seconds that this peer would need for the full batch at the same throughput.
        speed: This peer's throughput as a fraction of the fastest peer's.
        growth: The step's number of samples relative to the first measured step, at least 1.
        uncontended: The fraction of `computing` in which this peer did not wait for a CPU core.
    """

    computing: float
    waiting: float
    whole: float
    speed: float
    growth: float
    uncontended: float


class SpeedupMeter:
    """Estimates the speedup over a single machine from the step times of this peer.

    Args:
        is_whole: Whether every peer computes full batches instead of shards.
        fix: The fix to suggest if communication is the bottleneck.
        counts_samples: Whether additional peers add samples instead of shortening the steps.
        is_site: Whether each peer has its own dataset.

    Attributes:
        num_steps: The number of steps that this peer made, with the cluster or alone.
        num_gone: The number of peers that left.
        num_peers: The largest number of peers that were connected at once.
        num_making_steps: The number of peers that currently train.
        num_missing: The number of samples that were dropped from their batches.
        has_unequal_sites: Whether the sites of a federated run have different amounts of data.
        awaits_slowest: Whether this site keeps the pace of a much slower one, because the sites have different classes.
        has_copied: Whether this peer loaded the state of another peer.
        round_trip: The round-trip time to the farthest peer in seconds, or 0 if it is unknown.
        edge_advice: The message about a slow gossip edge, for which the steps do not wait, or "".
        rate_advice: The message about the learning rate for the global batch, or "".
        whole_seconds: This peer's measured compute times for full batches, scaled to the size of the first step.
    """

    def __init__(
        self,
        *,
        is_whole: bool = False,
        fix: str = FIX_UNCOMPRESSED,
        counts_samples: bool = False,
        is_site: bool = False,
    ) -> None:
        self.fix = fix
        self._latency_message = LATENCY_OF_SITES if is_site else LATENCY
        self.counts_samples = counts_samples
        self.num_steps = 0
        self.num_gone = 0
        self.num_peers = 1
        self.num_making_steps = 1
        self.num_missing = 0.0
        self.has_unequal_sites = self.awaits_slowest = False
        self.is_unshardable = False  # whether the batches turned out to be unshardable
        self.is_whole = is_whole
        self.has_copied = False
        self._own_samples = 0.0
        self._total_samples = 0.0
        self._first_size = 0.0
        self._share = ShardAssignment()
        self._full_batch_seconds = (
            0.0  # the extrapolated full-batch time of the last step in which this peer had samples
        )
        self._num_bytes = 0
        self.round_trip = 0.0
        self.edge_advice = self.rate_advice = ""
        self._steps_per_exchange = 1
        self._steps: deque[_Step] = deque(maxlen=MAX_STEPS)
        self.whole_seconds: deque[float] = deque(maxlen=MAX_STEPS)
        self._uncontended_whole: deque[float] = deque(maxlen=MAX_STEPS)  # the same without waiting for a CPU core
        self._contention = 0.0  # total seconds
        self._first_at = self._last_at = self._changed_at = time.monotonic()
        self._is_report_pending = False
        self._waited = 0.0  # total seconds
        # The compute time of all steps on the fastest peer alone and on this peer, in units of this peer's time for a full batch.
        self._batches_alone = 0.0
        self._batches_own = 0.0

    def use(self, share: ShardAssignment) -> None:
        """Record a new shard assignment."""
        if share.num_peers != self.num_making_steps:
            # The speedup refers to the current set of peers. The last step stands in until they complete their first one.
            self._steps = deque([self._steps[-1]] if self._steps and share.speed else [], MAX_STEPS)
            self._changed_at = time.monotonic()
        self.num_making_steps = share.num_peers
        self._share = share
        num_peers = share.num_peers + len(share.link_seconds)
        if num_peers > self.num_peers:
            self.num_peers = num_peers
            self._changed_at = time.monotonic()
            self._is_report_pending = True

    def add(
        self,
        waiting: float,
        own: float,
        total: float,
        num_bytes: int = 0,
        computing: float | None = None,
        *,
        is_replicated: bool = False,
        size: float = 0.0,
        contention: float = 0.0,
    ) -> None:
        """Record a step whose gradient is complete.

        Args:
            waiting: The seconds that this peer waited for the gradient.
            own: The number of samples that this peer computed.
            total: The number of samples of all peers.
            num_bytes: The size of the gradient.
            computing: The compute time in seconds. By default, all time since the previous step except `waiting`.
            is_replicated: Whether every peer computed the full batch, because its DataLoader had already prefetched it.
            size: The samples of this step on a single machine, or 0 if unknown. It grows if the script accumulates more batches.
            contention: The seconds of the compute time in which this peer waited for a CPU core.
        """
        self.num_steps += 1
        now = time.monotonic()
        if computing is None:
            computing = now - waiting - self._last_at
        self._last_at = now
        if self.num_steps == 1:
            self._first_at = self._last_at  # the first step includes loading the data and the model
            return
        part = self._share.part.size
        if (
            self.is_unshardable and part and own
        ):  # whatever its assigned shard is, this peer has computed the full batch
            part, total = 1.0, own
        self._own_samples += own
        self._total_samples += total
        self._num_bytes = max(self._num_bytes, num_bytes)
        self._waited += waiting
        self._first_size = self._first_size or size
        growth = max(size / self._first_size, 1.0) if size else 1.0
        self._contention += contention
        uncontended = max(1 - contention / computing, 0.0) if computing > 0 else 1.0
        if (part == 1 and not self.counts_samples) or is_replicated:  # otherwise more peers mean a larger batch
            self._uncontended_whole.append(uncontended * computing / growth)
            self.whole_seconds.append(computing / growth)
        if is_replicated:
            return
        if part and own:
            self._full_batch_seconds = computing * self.num_making_steps if self.is_whole else computing / part
        # Ignore the steps in which a straggler catches up, because they are shorter than those of the cluster.
        if self._full_batch_seconds and self._share.speed and (own or not part):
            speed = 1.0 if self.is_whole else self._share.speed
            self._steps.append(_Step(computing, waiting, self._full_batch_seconds, speed, growth, uncontended))
            if own < total:
                self._batches_alone += growth * self._share.speed
                self._batches_own += growth * own / total

    def add_wait(self, waiting: float, num_steps: int, num_bytes: int) -> None:
        """Spread an additional wait, for example for model averaging, over the last `num_steps` steps."""
        self._last_at = self._last_at + waiting
        self._num_bytes = max(self._num_bytes, num_bytes)
        self._waited += waiting
        self._steps_per_exchange = max(num_steps, 1)
        for i in range(-min(num_steps, len(self._steps)), 0):
            self._steps[i] = self._steps[i]._replace(waiting=self._steps[i].waiting + waiting / num_steps)

    @property
    def gain(self) -> float:
        """The median speedup of a step over the fastest peer alone.

        A shard can take almost as long as a full batch, so the extrapolated full-batch time is capped by the measured one.
        """
        if not self._steps:
            return 1.0
        computing, waiting, whole, speed, growth, _ = (np.array(column) for column in zip(*self._steps, strict=True))
        limit = median(self.whole_seconds) if self.whole_seconds and not self.is_whole else np.inf
        return float(median(np.minimum(whole, limit * growth) * speed / np.maximum(computing + waiting, 1e-9)))

    @property
    def overall_speedup(self) -> float:
        """The speedup from the first step to the last, including evaluations, pauses and steps with an earlier set of peers."""
        seconds = self._last_at - self._first_at
        if self.is_whole or not self._steps or seconds <= 0:
            return self.gain
        saved = self._saved([step.whole / step.growth for step in self._steps], self.whole_seconds)
        return max(seconds + saved, 0.0) / seconds

    def _saved(self, extrapolated: Sequence[float], measured: Sequence[float]) -> float:
        """Return the seconds that sharding has saved, given the times for a full batch from shards and from full batches."""
        whole = float(median(extrapolated))
        alone = min(whole, float(median(measured))) if measured else whole
        return self._batches_alone * alone - self._batches_own * whole - self._waited

    @property
    def saved_seconds(self) -> float | None:
        """The seconds saved compared with an idle single machine. None if unknown, or if a single machine would make different steps."""
        is_different = self.is_whole or self.counts_samples or self.has_unequal_sites or self.has_copied
        if is_different or self.num_peers == 1 or len(self._steps) < MIN_STEPS:
            return None
        extrapolated = [step.uncontended * step.whole / step.growth for step in self._steps]
        return self._saved(extrapolated, self._uncontended_whole) - self._contention

    @property
    def has_shared(self) -> bool:
        """Whether other peers computed some of the samples of this peer's steps."""
        return self._own_samples < self._total_samples

    def summary(self) -> Iterator[str]:
        """Yield the messages for the end of the training: the steps, any dropped samples, the speedup and the bottleneck."""
        seconds = self._last_at - self._first_at
        steps = steps_message(self.num_steps, seconds, self.num_peers, self._own_samples, self._total_samples)
        copied = "; it skipped other steps by copying another peer's model" if self.has_copied else ""
        yield steps + copied
        if self.num_missing:
            missing = self.num_missing / (self.num_missing + self._total_samples)
            yield (
                f"{self.num_missing:.0f} samples ({missing:.1%}) were dropped because a peer was late, so the result differs from "
                "that of one machine"
            )
        yield from self._speedup_messages(self.overall_speedup)
        if self.rate_advice:
            yield self.rate_advice

    def news(self) -> Iterator[str]:
        """Yield the speedup messages once after peers joined, as soon as the measurement is reliable."""
        if self._is_report_pending and self._last_at - self._changed_at > ADVICE_SECONDS:
            self._is_report_pending = False
            yield from self._speedup_messages(self.gain)

    def _speedup_messages(self, gain: float) -> Iterator[str]:
        # A site with little data mostly follows the other sites, so its speedup would be meaningless.
        if self.num_peers > 1 and len(self._steps) >= MIN_STEPS and not self.has_unequal_sites:
            counts_samples = self.is_whole or self.counts_samples
            yield from speedup_messages(gain, self.num_peers, self.reason(), counts_samples=counts_samples)
        if self.edge_advice:
            yield self.edge_advice

    def reason(self) -> str:
        """Return a message with the bottleneck, or an empty string if the speedup is good."""
        return self.limit()[1]

    def limit(self) -> tuple[str, str]:
        """Return the bottleneck's key in `script_status.BOTTLENECKS` and its message, or two empty strings if there is none."""
        if self.num_peers == 1 or not self._steps or not is_poor(self.gain, self.num_peers):
            return "", ""
        if self.has_unequal_sites:
            return "slower", "the sites have different amounts of data, and the largest one sets the pace"
        if self.awaits_slowest:
            return "slower", "the sites have different classes, so the slowest one sets the pace"
        if any(self._share.link_seconds):
            return "gradients", slow_link_message(min(filter(None, self._share.link_seconds)), self.fix)
        if self.is_unshardable:
            return "whole", "the batches can't be sharded, so every peer computes full batches"
        if self.num_gone:
            return "late", f"{self.num_gone} of the peers left"
        possible = self.num_peers - self._share.lacking
        if self._share.lacking >= SLOWER and self.gain >= GOOD_EFFICIENCY * possible:
            return (
                "slower",
                f"some peers are slower: the combined throughput is only {possible:.1f} times that of the fastest peer",
            )
        computing, waiting = median([step[:2] for step in self._steps], axis=0)
        num_idle = self.num_peers - self.num_making_steps
        if self.edge_advice:
            return self._remaining_bottleneck(computing, waiting)
        if self._is_latency_bound(computing, waiting):
            return "latency", self._latency_message.format(round_trip=1000 * self.round_trip)
        if waiting > WAITING * (computing + waiting) and self._num_bytes > LARGE_BYTES:
            size = f"{self._num_bytes / 1e6:.0f} MB"
            return (
                "gradients",
                f"exchanging {size} takes {waiting:.2f} s of each step; use {self.fix}",
            )
        if num_idle and computing > SHORT_SECONDS:
            return "late", f"only {self.num_making_steps} of the peers computed the last step"
        if computing <= SHORT_SECONDS and (num_idle or waiting > WAITING * (computing + waiting)):
            return "short", f"the steps are too short ({1000 * (computing + waiting):.0f} ms); use larger batches"
        return self._remaining_bottleneck(computing, waiting)

    def _remaining_bottleneck(self, computing: float, waiting: float) -> tuple[str, str]:
        """Return inefficient shards or waiting as the bottleneck, whichever costs more. Return empty strings if both are small."""
        if self.whole_seconds and not self.is_whole:
            sharded = median([step.whole / step.growth for step in self._steps])
            slowdown = sharded / max(median(self.whole_seconds), 1e-9)
            if slowdown >= MIN_SLOWDOWN and computing * (1 - 1 / slowdown) > waiting:
                return "flat", FLAT.format(slowdown)
        fraction = waiting / max(computing + waiting, 1e-9)
        return ("waiting", WAITS.format(fraction)) if fraction >= MIN_WAITING else ("", "")

    def _is_latency_bound(self, computing: float, waiting: float) -> bool:
        """Return whether network latency explains the waiting time, or why some peers are idle."""
        # Each peer adds a hop to a ring. Hops are counted only for small vectors, for which bandwidth can't be the cause.
        hops = self.num_peers - 1 if self._num_bytes <= LARGE_BYTES else 1
        if waiting > WAITING * (computing + waiting):
            return is_latency_bound(waiting * self._steps_per_exchange, self.round_trip, ROUND_TRIPS * hops)
        return self.num_making_steps < self.num_peers and is_latency_bound(computing, self.round_trip)


def slow_link_fix(ratio: float) -> str:
    """Return the fix to suggest for a slow link. `ratio` is the compression ratio, or 0 without `--compress`."""
    return FIX_COMPRESSED if ratio else FIX_UNCOMPRESSED


def slow_link_message(link_seconds: float, fix: str) -> str:
    """Return the message for a peer that is idle because its link needs `link_seconds` to transfer the gradients."""
    return f"a link needs {link_seconds:.1f} s to transfer the gradients, which is longer than a step; use {fix}"
