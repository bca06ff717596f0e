"""Each peer screens its own update before any algorithm sees it. This guards against mistakes, not against a peer that lies.

A peer publishes the size of its recent updates, and compares each new one with those of some other peers, its witnesses (quarantine.py).
It shortens a large update to what its loss justifies (shortening.py). It scales an outlier down to the usual size, and defers the remainder
(deferral.py). So the peers need no agreement, and the algorithms need no support for it. An optimizer that takes local steps has seen the
large gradients, so it is reset when a quarantine ends.

Parameters and buffers have separate sizes, because BatchNorm hides unnormalized inputs from the gradients. So do the gradients of a
task's local steps, because Adam hides their scale from the update. An outlier does not change the buffers: running statistics are
estimates and not sums, so a deferred change would only distort them.
"""

import math
from collections import deque
from statistics import median_low
from typing import Final

from torch import Tensor

from grapevine.gossip.core.algorithm import Algorithm
from grapevine.gossip.core.coordination import Coordination
from grapevine.gossip.core.effects import Accumulated
from grapevine.gossip.robustness.deferral import Deferral, Treatment, norm
from grapevine.gossip.robustness.quarantine import (
    MIN_SHARE,
    MULTIPLE,
    SMALL_GRADIENT,
    WARNING_MULTIPLE,
    WINDOW,
    Quarantine,
)
from grapevine.gossip.robustness.shortening import Shortening
from grapevine.members.anomaly import Anomaly, Screened
from grapevine.members.records import State

MAX_WITNESSES: Final = 8
#: A peer publishes its sizes again when one has changed by this factor.
CHANGE: Final = 1.5
#: Smaller changes of the model, relative to its norm, count as this size. At the start of a warm-up, their ratios mean nothing.
NEGLIGIBLE: Final = 1e-4
#: Likewise for the buffers, which may be frozen at first.
NEGLIGIBLE_FOR_BUFFERS: Final = 1e-2
#: Until the sizes of the witnesses are known, only an update of up to this fraction of the model's norm is used.
HARMLESS: Final = 0.25
#: A learning rate is wrong above this multiple of the witnesses'. No data explain such updates, so their limit is the warning level.
WRONG_RATE: Final = 2.0
#: The norm of a sum of n gradients or steps grows between sqrt(n), if they are noise, and n. Sizes are divided by this power of n.
GROWTH: Final = 0.75

#: The sizes of an update of the parameters, of the buffers, and of a local gradient, followed by the learning rate with which the peer
#: has yet to apply the update, or with which its script has done so. Empty if they are unknown.
Sizes = tuple[float, ...]
RATE: Final = 3


class Witnesses:
    """Exchanges the sizes in the membership records. In a large cluster, they need to reach only the neighbours."""

    def __init__(self, coordination: Coordination) -> None:
        self._coordination = coordination

    def sizes(self) -> dict[int, Sizes]:
        return {j: member.update_sizes for j in self._peers() if (member := self._coordination.members.get(j))}

    @property
    def own_steps(self) -> int:
        """How many steps this peer's script has taken; 0 for a task."""
        return self._coordination.members.own.loop.steps

    def behind(self, steps: int) -> list[int]:
        """Return the witnesses whose scripts have not published the size of a batch after this many steps."""
        loops = {j: member.loop for j in self._peers() if (member := self._coordination.members.get(j))}
        return [j for j, loop in loops.items() if loop.steps < steps + loop.stride]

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
    """Judges the updates of one peer. For each one, call `measure`, `publish`, `justify`, `judge` and `apply`, in this order."""

    def __init__(self, algorithm: Algorithm, witnesses: Witnesses) -> None:
        self.witnesses = witnesses
        self._state = state = algorithm.state
        self.is_enabled = algorithm.screens_updates and state.quarantines and state.params.numel() > 0
        self._algorithm = algorithm
        self._judges = Quarantine("update"), Quarantine("buffers"), Quarantine("gradient")
        # A script reports Adam's first moments, in which one spike lasts for many rounds. So they decide only `is_usual_gradient`.
        self._binding = self._judges if state.controls_optimizer else self._judges[:2]
        self.deferral = Deferral()
        self._recent: deque[Sizes] = deque(maxlen=WINDOW)
        self._published: Sizes = (0.0, 0.0, 0.0, 0.0)
        self._peaks: tuple[float, ...] = self._published
        self._norms: Sizes = ()  # of the model's parameters and buffers at the first update
        self._early_and_large: list[int] = []
        self._norm = 0.0  # of the last update of the parameters
        self._shortening, self._share = Shortening(), math.inf  # the share of the last update that its loss justifies
        self._is_adaptive = False
        self._was_outlier = False
        self._outlier_steps = 0  # the script's steps when the outliers began; 0 if they began with its first update

    @property
    def verdict(self) -> Anomaly | None:
        """The verdict on this peer, including that of the algorithm. A quarantine comes before a dispute."""
        update, buffers, gradient = (judge.verdicts.get(self._state.peer) for judge in self._judges)
        buffers = buffers and buffers._replace(ratio=buffers.ratio**2)
        gradient = gradient if self._state.controls_optimizer else None
        verdicts = [each for each in (self._algorithm.anomaly, update, buffers, gradient) if each is not None]
        return max(verdicts, key=lambda each: each.is_quarantined, default=None)

    @property
    def screened(self) -> Screened:
        """What was withheld. If the algorithm also screens the gradients from which the updates result, the graver statistics count."""
        return max(self.deferral.screened, self._algorithm.screened)

    @property
    def history(self) -> list[float]:
        """The largest usual sizes of the run. Without them, a late or resumed peer would know only those of a converged model."""
        return [judge.history[1] for judge in self._judges]

    def inherit(self, history: object) -> None:
        """Adopt the valid entries of the `history` in a snapshot."""
        for judge, peak in zip(self._judges, history if isinstance(history, list) else (), strict=False):
            if isinstance(peak, float) and 0 < peak < math.inf:
                judge.inherit(0.0, peak)

    def measure(self, done: Accumulated) -> None:
        """Record the sizes of an update with samples."""
        sizes, self._early_and_large, self._norm = self._sizes_of(done)
        self._recent.append(sizes)
        self._shortening.add(done.losses if done.displacement is not None else (done.loss_sum / done.num_samples,))

    def needs_justification(self) -> bool:
        """Return whether to call `justify` before `judge`. At first, the usual size is known only from the witnesses."""
        self._share, judge, size = math.inf, self._judges[0], self._recent[-1][0]
        return judge.is_questioned(size, self._state.peer) if judge.reference else bool(self.witnesses.sizes())

    def justify(self, done: Accumulated) -> None:
        """Compare the last update with its loss."""
        state, size = self._state, self._recent[-1][0]
        descent = state.descent if state.controls_optimizer else done.descent
        self._is_adaptive = descent.is_adaptive
        if done.displacement is not None:
            if descent.rate and done.learning_rate:
                descent = descent._replace(rate=done.learning_rate)
            self._share = self._shortening.of_steps(descent, self._norm / done.weight)
            return
        others = [each[0] for each in self.witnesses.sizes().values() if each and each[0]]
        excess = size / (self._judges[0].reference or median_low([size, *others]))
        parts = [done.grad_sum[: state.num_parameters]]
        self._share = self._shortening.of_gradient(descent, parts, self._norm, 1 / done.num_samples, excess)

    def is_usual(self, done: Accumulated) -> bool:
        """Return whether an unfinished update is within the current limits. It does not count towards a verdict."""
        if not self.is_enabled or (
            (verdict := self.verdict) and not verdict.is_quarantined
        ):  # disputed updates are used
            return True
        peer = self._state.peer
        return all(
            size < judge.limit_of(peer) for size, judge in zip(self._sizes_of(done)[0], self._binding, strict=False)
        )

    def is_usual_gradient(self, norm: float) -> bool:
        """Return whether a local gradient is below a known warning level, and this peer is under no suspicion."""
        judge, peer = self._judges[2], self._state.peer
        is_trusted = not (self.verdict or judge.is_suspect(peer) or judge.is_quarantined(peer))
        return not self.is_enabled or (is_trusted and norm < judge.warning_level < math.inf)

    def _sizes_of(self, done: Accumulated) -> tuple[Sizes, list[int], float]:
        """Return the sizes of an update as if it had one full batch, the kinds that are large and have no limit yet, and its norm."""
        state = self._state
        norms = self._norms = self._norms or self._norms_of(state.params)
        batches, divisor = self._batches(done), self._divisor(done)
        own_rate = 0.0 if state.controls_optimizer else done.learning_rate
        length, buffers = self._norms_of(done.grad_sum if done.displacement is None else done.displacement)
        params, buffers = length / divisor, buffers / divisor
        if done.displacement is None:
            own_rate = self._learning_rate()
            # Adam takes a small step with a huge gradient, but its state does not recover.
            harm, params = (
                params * max(state.base_learning_rate, 0.1),
                max(params, SMALL_GRADIENT) * own_rate,
            )
        else:
            rate = state.base_learning_rate if state.controls_optimizer else done.learning_rate
            harm, params = length, max(params, NEGLIGIBLE * norms[0], SMALL_GRADIENT * rate)
        gradient = done.gradient_norm and max(done.gradient_norm / min(batches, 1.0) ** GROWTH, SMALL_GRADIENT)
        are_large = (harm > HARMLESS * norms[0], buffers > norms[1]) if len(self._recent) < WINDOW else ()
        early = [kind for kind, is_large in enumerate(are_large) if is_large and not self._judges[kind].reference]
        if buffers or self._recent:  # the first forward pass of a script precedes its first round
            buffers = max(buffers, NEGLIGIBLE_FOR_BUFFERS * norms[1])
        return (params, math.sqrt(buffers), gradient, own_rate), early, length  # variances grow with squared inputs

    def _batches(self, done: Accumulated) -> float:
        return done.num_samples / self._state.batch_size if self._state.knows_batch_size else done.num_chunks

    def _divisor(self, done: Accumulated) -> float:
        """Return the expected ratio between the norm of an update, and that of the mean gradient or the step of one full batch."""
        growth = math.pow(batches := self._batches(done), GROWTH)
        if done.displacement is None:
            return self._state.batch_size * growth
        return done.weight * max(growth, math.sqrt(batches))  # Adam's step is full after any batch

    def publish(self, now: float) -> None:
        """Publish the largest recent sizes. Only a new peak can't wait for the next heartbeat, and a run has few of them."""
        sizes = tuple(map(max, zip(*self._recent, strict=True)))
        if _exceeds(sizes, self._published) or _exceeds(self._published, sizes):
            if is_peak := _exceeds(sizes, self._peaks):
                self._peaks = tuple(map(max, sizes, self._peaks, strict=False))
            self._published = sizes
            self.witnesses.publish(sizes, now, at_once=is_peak)

    def is_in_doubt(self) -> bool:
        """Return whether to wait for newer sizes of the witnesses: at the start, or if a schedule may have raised all of them."""
        own = self._recent[-1]
        if own[0] >= self._judges[0].warning_level:
            self._compare_rates(self.witnesses.sizes())
        kinds = [kind for kind, judge in enumerate(self._binding) if not judge.reference or own[kind] >= judge.limit]
        for kind in (kind for kind in kinds if own[kind] and not self._was_outlier):
            others = self.witnesses.sizes().values()
            known = [each[kind] for each in (own, *others) if each and each[kind]]
            is_unknown = len(others) > 1 and 2 * len(known) <= len(others) + 1
            may_be_ahead = len(self._recent) > 1 and own[kind] >= self._judges[kind].multiple * median_low(known)
            if may_be_ahead or (is_unknown and kind in self._early_and_large):
                return True
        return False

    def judge(self, round: int) -> Treatment:
        """Update the verdict and the statistics, and return what to do with the update."""
        treatment, own = self._treatment(round), self._recent[-1]
        excess = max(self._judges[kind].excess(own[kind]) for kind in (0, 2) if kind < len(self._binding))
        self.deferral.count(treatment, self._norm, excess)
        return treatment

    def _treatment(self, round: int) -> Treatment:
        peer, own, others = self._state.peer, self._recent[-1], self.witnesses.sizes()
        if not self._was_outlier and len(self._recent) > 1:
            self._outlier_steps = self.witnesses.own_steps
        behind = self.witnesses.behind(self._outlier_steps + self._state.local_steps) if self._outlier_steps else ()
        is_normal, has_wrong_rate = True, self._compare_rates(others)
        for kind, judge in enumerate(self._judges):
            if judge.is_quarantined(peer) or (others and own[kind]):
                sizes = {j: each[kind] if each else 0.0 for j, each in others.items()}
                outliers = judge.observe(
                    round,
                    {**sizes, peer: own[kind]},
                    behind,
                    None if kind or self._is_adaptive else {peer: self._share},
                )
                is_normal &= peer not in outliers or judge not in self._binding
                for j in others:  # each judges itself
                    judge.clear(j)
        has_no_limit = len(others) > 1 and not all(self._judges[kind].reference for kind in self._early_and_large)
        self._was_outlier = any(judge.is_suspect(peer) for judge in self._binding) or has_no_limit or not is_normal
        if is_normal and not (has_no_limit or self._is_quarantined):
            return "shorten" if self._judges[0].shortening(own[0], self._share, peer) < 1 else "keep"
        # Scaling the gradient does not undo a wrong learning rate: Adam normalizes it, and gradient tracking adds those of other peers.
        cannot_scale = has_no_limit or (has_wrong_rate and self._state.controls_optimizer) or own[0] == math.inf
        return "drop" if cannot_scale else "scale"

    def _compare_rates(self, others: dict[int, Sizes]) -> bool:
        """Return whether the last update has a wrong learning rate, and set its limit accordingly."""
        rates = [each[RATE] for each in others.values() if len(each) > RATE]
        is_wrong = bool(rates) and self._recent[-1][RATE] > WRONG_RATE * median_low(rates)
        self._judges[0].multiple = WARNING_MULTIPLE if is_wrong else MULTIPLE
        return is_wrong

    def apply(self, done: Accumulated, treatment: Treatment) -> Accumulated:
        """Change the update in place, and return it. A dropped one has no samples, like that of a straggler."""
        vector = done.grad_sum if done.displacement is None else done.displacement
        if treatment == "drop":
            vector.zero_()
            return done.without_samples()
        judge, own, p, peer = self._judges[0], self._recent[-1], self._state.num_parameters, self._state.peer
        pending_rate = own[RATE] if done.displacement is None else 0.0
        parts, portion = {0: vector[:p]}, judge.warning_level * self._divisor(done) / (pending_rate or 1.0)
        if treatment == "shorten":
            self.deferral.shorten_(parts.values(), judge.shortening(own[0], self._share, peer), self._norm)
        elif treatment == "scale":
            drops_remainder = self._is_quarantined or self._share < MIN_SHARE
            self.deferral.scale_down_(parts, judge.factor(own[0], peer), portion, drops_remainder=drops_remainder)
            vector[p:].zero_()
        else:
            self.deferral.release_(parts, portion)
        return done

    @property
    def _is_quarantined(self) -> bool:
        return (verdict := self.verdict) is not None and verdict.is_quarantined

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
        return (norm([vector]), 0.0) if p == len(vector) else (norm([vector[:p]]), norm([vector[p:]]))


def _exceeds(sizes: Sizes, others: Sizes) -> bool:
    return any(size > CHANGE * other for size, other in zip(sizes, others, strict=True))
