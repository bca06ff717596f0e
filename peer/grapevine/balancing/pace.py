"""Measures the steps of a training loop, and describes them at the end of the training."""

from __future__ import annotations

import time
from collections import deque
from collections.abc import Iterator
from typing import Final, NamedTuple

import numpy as np
from numpy import median

from grapevine.balancing.links import LATENCY, ROUND_TRIPS, is_latency_bound
from grapevine.balancing.shards import Share
from grapevine.balancing.verdict import GOOD, NEWS_SECONDS, gain_sentences, is_poor, steps_sentence

#: The speed is that of so many steps at most. Medians ignore those with an evaluation.
MAX_STEPS: Final = 1000
#: No sentence names a speed that comes from fewer steps.
MIN_STEPS: Final = 3
#: The reason is slow machines if `Share.lacking` is at least this, and the gain is close to the sum of all speeds.
SLOWER: Final = 0.5
#: The reason is the exchange of gradients if it takes more than this fraction of a step.
WAITING: Final = 0.2
#: A smaller slowdown of the shards, or a smaller fraction of waiting, explains nothing.
MIN_SLOWDOWN: Final = 1.1
MIN_WAITING: Final = 0.1
#: Steps that take longer are not too short for several machines.
SHORT_SECONDS: Final = 0.1
#: A larger gradient needs a fast link.
LARGE_BYTES: Final = 1 << 20
FOR_LARGE: Final = "--compress, a faster link or larger batches"
FOR_COMPRESSED: Final = "a higher --compress-ratio, a faster link or larger batches"
FLAT: Final = "a sample takes {:.1f} times as long in a shard as in a full batch; larger batches may help"
WAITS: Final = "this peer spends {:.0%} of each step waiting for other peers and for communication"


class _Step(NamedTuple):
    """computing, waiting: seconds. whole: how long this machine would need for all samples at this rate. speed: as in `Share`.
    growth: how many times as many samples it has as the first measured step; at least 1."""

    computing: float
    waiting: float
    whole: float
    speed: float
    growth: float


class Pace:
    """The speed of the steps of this machine.

    num_steps: how many steps it has made with the cluster or alone. num_machines: the largest number of machines that were connected.
    num_making_steps: how many of them make the steps now. num_gone: how many of them have left.
    num_missing: how many samples of the batches were left out. is_whole: whether each machine computes whole batches.
    whole_seconds: how long this machine has needed for whole steps of the first size.
    has_copied: whether it has loaded the state of another machine.
    round_trip: the seconds to the farthest machine and back; 0: unknown."""

    def __init__(self, *, is_whole: bool = False, cure: str = FOR_LARGE, counts_samples: bool = False) -> None:
        """cure: what the user can do if the exchanges take too long. counts_samples: more machines give more samples, not shorter steps."""
        self.cure, self._counts_samples = cure, counts_samples
        self.num_steps = self.num_gone = 0
        self.num_machines = self.num_making_steps = 1
        self.num_missing, self.has_unequal_sites = 0.0, False
        self.is_undivided = False  # whether it has turned out that the batches can't be divided
        self.is_whole, self.has_copied = is_whole, False
        self._own = self._all = 0.0  # samples
        self._first_size = 0.0
        self._share = Share()
        self._whole = 0.0  # as in `_Step`, of the last step with samples
        self._num_bytes = 0
        self.round_trip = 0.0
        self._steps_per_exchange = 1
        self._steps: deque[_Step] = deque(maxlen=MAX_STEPS)
        self.whole_seconds: deque[float] = deque(maxlen=MAX_STEPS)
        self._first_at = self._last_at = self._changed_at = time.monotonic()
        self._has_news = False
        # Of all steps so far: the seconds of waiting, and the computation of the fastest machine alone and of this one, in its batches.
        self._waited = self._batches_alone = self._batches_own = 0.0

    def use(self, share: Share) -> None:
        """Record that the parts have changed."""
        if share.num_machines != self.num_making_steps:
            # The gain is that of the present team. Until its first step, the last one counts.
            self._steps = deque([self._steps[-1]] if self._steps and share.speed else [], MAX_STEPS)
            self._changed_at = time.monotonic()
        self.num_making_steps, self._share = share.num_machines, share
        if (num_machines := share.num_machines + len(share.link_seconds)) > self.num_machines:
            self.num_machines, self._changed_at, self._has_news = num_machines, time.monotonic(), True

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
    ) -> None:
        """Record that a gradient is complete. waiting: how many seconds this machine has waited for it. own, total: the samples of this
        machine and of all. num_bytes: the size of the gradient. computing: seconds; None: all the other time since the last one.
        is_replicated: all machines have computed the whole batch, because their loaders had requested it in advance.
        size: the samples of this step on a single machine; 0: unknown. It grows if the script accumulates more batches."""
        self.num_steps += 1
        now = time.monotonic()
        computing, self._last_at = now - waiting - self._last_at if computing is None else computing, now
        if self.num_steps == 1:
            self._first_at = self._last_at  # the script has loaded its data and its model before
            return
        self._own, self._all, self._num_bytes = self._own + own, self._all + total, max(self._num_bytes, num_bytes)
        part = self._share.part.size
        self._waited += waiting
        self._first_size = self._first_size or size
        growth = max(size / self._first_size, 1.0) if size else 1.0
        if part == 1 or is_replicated:
            self.whole_seconds.append(computing / growth)
        if is_replicated:
            return
        if part and own:
            self._whole = computing * self.num_making_steps if self.is_whole else computing / part
        # A late machine catches up with steps that are shorter than those of the cluster.
        if self._whole and self._share.speed and (own or not part):
            self._steps.append(
                _Step(computing, waiting, self._whole, 1.0 if self.is_whole else self._share.speed, growth)
            )
            if own < total:
                self._batches_alone += growth * self._share.speed
                self._batches_own += growth * own / total

    def add_wait(self, waiting: float, num_steps: int, num_bytes: int) -> None:
        """Record that this machine has also waited so many seconds for its last steps, for instance for the mean of the models."""
        self._last_at, self._num_bytes = self._last_at + waiting, max(self._num_bytes, num_bytes)
        self._waited += waiting
        self._steps_per_exchange = max(num_steps, 1)
        for i in range(-min(num_steps, len(self._steps)), 0):
            self._steps[i] = self._steps[i]._replace(waiting=self._steps[i].waiting + waiting / num_steps)

    @property
    def gain(self) -> float:
        """How many times as fast as the fastest machine alone the cluster is.

        A part can take almost as long as a whole batch, so the measured time for whole batches is the limit."""
        if not self._steps:
            return 1.0
        computing, waiting, whole, speed, growth = (np.array(column) for column in zip(*self._steps, strict=True))
        limit = median(self.whole_seconds) if self.whole_seconds and not self.is_whole else np.inf
        return float(median(np.minimum(whole, limit * growth) * speed / np.maximum(computing + waiting, 1e-9)))

    @property
    def whole_gain(self) -> float:
        """Like `gain`, but for the time from the first step to the last: with evaluations, pauses, and the steps of earlier teams."""
        seconds = self._last_at - self._first_at
        if self.is_whole or not self._steps or seconds <= 0:
            return self.gain
        whole = float(median([step.whole / step.growth for step in self._steps]))
        alone = min(whole, float(median(self.whole_seconds))) if self.whole_seconds else whole
        return max(seconds - self._waited + self._batches_alone * alone - self._batches_own * whole, 0.0) / seconds

    @property
    def saved_seconds(self) -> float | None:
        """How much sooner than alone the steps have ended. None if one machine would have made other steps."""
        is_different = self.is_whole or self._counts_samples or self.has_unequal_sites or self.has_copied
        if is_different or self.num_machines == 1 or len(self._steps) < MIN_STEPS:
            return None
        return (self.whole_gain - 1) * (self._last_at - self._first_at)

    @property
    def has_shared(self) -> bool:
        """Whether other machines have computed samples of this one's steps."""
        return self._own < self._all

    def summary(self) -> Iterator[str]:
        """Yield sentences about the steps, and why the machines are not faster."""
        seconds = self._last_at - self._first_at
        steps = steps_sentence(self.num_steps, seconds, self.num_machines, self._own, self._all)
        copied = "; it skipped other steps by copying another peer's model" if self.has_copied else ""
        yield steps + copied
        if self.num_missing:
            missing = self.num_missing / (self.num_missing + self._all)
            yield (
                f"{self.num_missing:.0f} samples ({missing:.1%}) were dropped because a peer was late, so the result differs from "
                "that of one machine"
            )
        yield from self._sentences(self.whole_gain)

    def news(self) -> Iterator[str]:
        """Yield sentences about the gain, once when its measurement has become reliable."""
        if self._has_news and self._last_at - self._changed_at > NEWS_SECONDS:
            self._has_news = False
            yield from self._sentences(self.gain)

    def _sentences(self, gain: float) -> Iterator[str]:
        # A small site mostly follows the others, so a speedup would say nothing.
        if self.num_machines > 1 and len(self._steps) >= MIN_STEPS and not self.has_unequal_sites:
            counts_samples = self.is_whole or self._counts_samples
            yield from gain_sentences(gain, self.num_machines, self.reason(), counts_samples=counts_samples)

    def reason(self) -> str:
        """Return why the machines are not much faster together than one of them. Empty if they are."""
        return self.limit()[1]

    def limit(self) -> tuple[str, str]:
        """Return (the key in `script_status.LIMITS`, the sentence) for `reason`."""
        if self.num_machines == 1 or not self._steps or not is_poor(self.gain, self.num_machines):
            return "", ""
        if self.has_unequal_sites:
            return "slower", "the sites have different amounts of data, and the largest one sets the pace"
        if any(self._share.link_seconds):
            return "gradients", too_slow(min(filter(None, self._share.link_seconds)), self.cure)
        if self.is_undivided:
            return "whole", "the batches can't be sharded, so every peer computes full batches"
        if self.num_gone:
            return "late", f"{self.num_gone} of the peers left"
        possible = self.num_machines - self._share.lacking
        if self._share.lacking >= SLOWER and self.gain >= GOOD * possible:
            return (
                "slower",
                f"some peers are slower: the combined throughput is only {possible:.1f} times that of the fastest peer",
            )
        computing, waiting = median([step[:2] for step in self._steps], axis=0)
        num_idle = self.num_machines - self.num_making_steps
        if self._is_latency_bound(computing, waiting):
            return "latency", LATENCY.format(round_trip=1000 * self.round_trip)
        if waiting > WAITING * (computing + waiting) and self._num_bytes > LARGE_BYTES:
            size = f"{self._num_bytes / 1e6:.0f} MB"
            return (
                "gradients",
                f"exchanging {size} takes {waiting:.2f} s of each step; use {self.cure}",
            )
        if num_idle and computing > SHORT_SECONDS:
            return "late", f"only {self.num_making_steps} of the peers computed the last step"
        if computing <= SHORT_SECONDS and (num_idle or waiting > WAITING * (computing + waiting)):
            return "short", f"the steps are too short ({1000 * (computing + waiting):.0f} ms); use larger batches"
        return self._larger_loss(computing, waiting)

    def _larger_loss(self, computing: float, waiting: float) -> tuple[str, str]:
        """Return the limit for inefficient shards or for waiting, whichever costs a step more time. Empty if neither was measured."""
        if self.whole_seconds and not self.is_whole:
            sharded = median([step.whole / step.growth for step in self._steps])
            slowdown = sharded / max(median(self.whole_seconds), 1e-9)
            if slowdown >= MIN_SLOWDOWN and computing * (1 - 1 / slowdown) > waiting:
                return "flat", FLAT.format(slowdown)
        fraction = waiting / max(computing + waiting, 1e-9)
        return ("waiting", WAITS.format(fraction)) if fraction >= MIN_WAITING else ("", "")

    def _is_latency_bound(self, computing: float, waiting: float) -> bool:
        # A ring has more hops with each machine. They only count for small vectors, whose bytes can't be the cause.
        hops = self.num_machines - 1 if self._num_bytes <= LARGE_BYTES else 1
        if waiting > WAITING * (computing + waiting):
            return is_latency_bound(waiting * self._steps_per_exchange, self.round_trip, ROUND_TRIPS * hops)
        return self.num_making_steps < self.num_machines and is_latency_bound(computing, self.round_trip)


def cure_for(ratio: float) -> str:
    """Return the advice for a slow link. ratio: of `--compress`, or 0."""
    return FOR_COMPRESSED if ratio else FOR_LARGE


def too_slow(link_seconds: float, cure: str) -> str:
    """Return the reason why a machine rests whose link needs so long for a gradient."""
    return f"a link needs {link_seconds:.1f} s to transfer the gradients, which is longer than a step; use {cure}"
