"""Each peer screens its own update before any algorithm sees it. This guards against mistakes, not against a peer that lies.

A peer publishes the size of its recent updates, and compares each new one with those of some other peers, its witnesses (quarantine.py).
It withholds an outlier, and in quarantine all updates. To the algorithm, it is then a straggler without samples. So the peers need no
agreement, the graph stays connected, and the peer's model remains an average of healthy ones.

Parameters and buffers have separate sizes, because BatchNorm hides unnormalized inputs from the gradients. So do the gradients of a
task's local steps, because Adam hides their scale from the update.
"""

from __future__ import annotations

import math
from collections import deque
from statistics import median_low
from typing import Final

import torch
from torch import Tensor

from grapevine.members.anomaly import Anomaly
from grapevine.members.records import State
from grapevine.protocols.gossip.algorithm import Algorithm
from grapevine.protocols.gossip.coordination import Coordination
from grapevine.protocols.gossip.effects import Accumulated
from grapevine.protocols.gossip.quarantine import MULTIPLE, WINDOW, Quarantine

MAX_WITNESSES: Final = 8
#: A peer publishes its sizes again when one has changed by this factor.
CHANGE: Final = 1.5
#: Smaller changes of the model, relative to its norm, count as this size. At the start of a warm-up, their ratios mean nothing.
NEGLIGIBLE: Final = 1e-4
#: A first update of up to this fraction of the model's norm does not wait for the witnesses.
HARMLESS: Final = 0.25
#: The norm of a sum of n gradients or steps grows between sqrt(n), if they are noise, and n. Sizes are divided by this power of n.
GROWTH: Final = 0.75

#: The sizes of an update of the parameters, of the buffers, and of a local gradient. Empty if they are unknown.
Sizes = tuple[float, ...]


class Witnesses:
    """Exchanges the sizes in the membership records. In a large cluster, they need to reach only the neighbours."""

    def __init__(self, coordination: Coordination) -> None:
        self._coordination = coordination

    def sizes(self) -> dict[int, Sizes]:
        return {j: member.update_sizes for j in self._peers() if (member := self._coordination.members.get(j))}

    def publish(self, sizes: Sizes, now: float, *, at_once: bool) -> None:
        self._coordination.publish_sizes(sizes, now, is_urgent=at_once and not self._are_neighbors())
        if at_once:
            self._coordination.dissemination.send_own(now)

    def _are_neighbors(self) -> bool:
        return len(self._coordination.links) > 1 and len(self._coordination.connected()) > MAX_WITNESSES

    def _peers(self) -> list[int]:
        own = self._coordination
        peers = (j for j in sorted(own.links if self._are_neighbors() else own.connected()) if j not in own.idle)
        return [j for j in peers if (m := own.members.get(j)) is None or m.state is not State.STARTING][:MAX_WITNESSES]


class Screening:
    """Judges the updates of one peer. For each one, call `measure`, `publish`, and `admits` as soon as `is_in_doubt` is false."""

    def __init__(self, algorithm: Algorithm, witnesses: Witnesses) -> None:
        self.witnesses = witnesses
        self._state = state = algorithm.state
        self.is_enabled = algorithm.screens_updates and state.quarantines and state.params.numel() > 0
        self._algorithm = algorithm
        self._judges = Quarantine("update"), Quarantine("buffers"), Quarantine("gradient")
        self._recent: deque[Sizes] = deque(maxlen=WINDOW)
        self._published: Sizes = (0.0, 0.0, 0.0)
        self._peaks = self._published
        self._norms: Sizes = ()  # of the model's parameters and buffers at the first update
        self._is_first_and_large = self._was_outlier = False

    @property
    def verdict(self) -> Anomaly | None:
        """The verdict on this peer, including that of the algorithm. A quarantine comes before a dispute."""
        update, buffers, gradient = (judge.verdicts.get(self._state.peer) for judge in self._judges)
        buffers = buffers and buffers._replace(ratio=buffers.ratio**2)
        verdicts = [each for each in (self._algorithm.anomaly, update, buffers, gradient) if each is not None]
        return max(verdicts, key=lambda each: each.is_quarantined, default=None)

    def measure(self, done: Accumulated) -> None:
        """Compute the sizes of an update with samples, as if it had one full batch."""
        state, is_first = self._state, not self._norms
        norms = self._norms = self._norms or self._norms_of(state.params)
        batches = done.num_chunks if state.has_script else done.num_samples / state.batch_size
        if done.displacement is None:
            params, buffers = (norm / state.batch_size / batches**GROWTH for norm in self._norms_of(done.grad_sum))
            # Adam takes a small step with a huge gradient, but its state does not recover.
            harm, params = params * max(state.base_learning_rate, 0.1), params * self._learning_rate()
        else:
            divisor = done.weight * max(batches**GROWTH, math.sqrt(batches))  # Adam's step is full after any batch
            harm, buffers = self._norms_of(done.displacement)
            params, buffers = max(harm / divisor, NEGLIGIBLE * norms[0]), buffers / divisor
        self._is_first_and_large = is_first and (harm > HARMLESS * norms[0] or buffers > norms[1])
        gradient = done.gradient_norm / min(batches, 1.0) ** GROWTH
        # Variances grow with the square of the inputs.
        self._recent.append((params, math.sqrt(max(buffers, NEGLIGIBLE * norms[1])), gradient))

    def publish(self, now: float) -> None:
        """Publish the largest recent sizes. Only a new peak can't wait for the next heartbeat, and a run has few of them."""
        sizes = tuple(map(max, zip(*self._recent, strict=True)))
        if _exceeds(sizes, self._published) or _exceeds(self._published, sizes):
            if is_peak := _exceeds(sizes, self._peaks):
                self._peaks = tuple(map(max, sizes, self._peaks))
            self._published = sizes
            self.witnesses.publish(sizes, now, at_once=is_peak)

    def is_in_doubt(self) -> bool:
        """Return whether to wait for newer sizes of the witnesses: at the start, or if a schedule may have raised all of them."""
        own = self._recent[-1]
        large = [kind for kind, judge in enumerate(self._judges) if own[kind] >= judge.limit]
        if self._was_outlier or not (large or self._is_first_and_large):
            return False
        others = self.witnesses.sizes()
        known = [own, *filter(None, others.values())]
        if self._is_first_and_large:
            return len(others) > 1 and 2 * len(known) <= len(others) + 1
        return any(own[kind] >= MULTIPLE * median_low(each[kind] for each in known) for kind in large)

    def admits(self, round: int) -> bool:
        """Update the verdict, and return whether the algorithm may use the update."""
        peer, own, others = self._state.peer, self._recent[-1], self.witnesses.sizes()
        is_admitted = True
        for kind, judge in enumerate(self._judges):
            if judge.is_quarantined(peer) or (others and own[kind]):
                sizes = {j: each[kind] if each else 0.0 for j, each in others.items()}
                is_admitted &= peer not in judge.observe(round, {**sizes, peer: own[kind]})
                for j in others:  # each judges itself
                    judge.clear(j)
        self._was_outlier = any(judge.is_suspect(peer) for judge in self._judges) or not is_admitted
        return is_admitted and not ((verdict := self.verdict) and verdict.is_quarantined)

    def _learning_rate(self) -> float:
        """Return the rate with which this peer applies its gradient, without warm-up and decay, or 1 if a parameter server does so."""
        algorithm, state, clock = self._algorithm, self._state, self._state.samples_clock
        if algorithm.has_parameter_server:
            return 1.0
        if algorithm.has_rounds and not algorithm.sums_gradients:  # the clock of the step is known
            clock += state.num_peers * state.batch_size
        return state.base_learning_rate * (max(state.learning_rate_factor(clock), 1.0) if clock else 1.0)

    def _norms_of(self, vector: Tensor) -> Sizes:
        p = self._state.num_parameters
        return (_norm(vector), 0.0) if p == len(vector) else (_norm(vector[:p]), _norm(vector[p:]))


def withheld(done: Accumulated) -> Accumulated:
    """Zero an update in place, and return it without its samples."""
    (done.grad_sum if done.displacement is None else done.displacement).zero_()
    return done.without_samples()


def _norm(vector: Tensor) -> float:
    squares = float(torch.dot(vector, vector))
    return math.inf if math.isnan(squares) else math.sqrt(squares)


def _exceeds(sizes: Sizes, others: Sizes) -> bool:
    return any(size > CHANGE * other for size, other in zip(sizes, others, strict=True))
