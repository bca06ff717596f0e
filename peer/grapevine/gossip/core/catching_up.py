"""A peer whose model is far behind takes from its neighbours, but gives them nothing, until it has caught up.

An average with an old model undoes a part of the training. A model is old after its host was suspended, after a long copy, or if it comes
from a checkpoint.

**Detection.** Each peer tracks the round up to which its own model is current. It is behind as soon as any message shows a far later round.
So the peers that drive the run are never behind. Nor is a straggler that follows their rounds, or keeps mixing. The slower part of a healed
partition is exempt, because it has trained meanwhile.

**Weights.** The peer publishes `gives_from` in its record, which reaches a neighbour before its next vote. Its neighbours then use the
weight 0, and so does the final mean. The peer itself uses the weight 1 for one exchange at a time of each element. Two peers that are
behind do not mix, unless no other peer trains.

**The end.** The peer estimates how much of the old model is left in each element. It always takes at least twice, because its own steps
on the old model are also wrong. It keeps its optimizer state, because a reset would repeat Adam's large first steps without a warm-up.
Instead it takes until the old momentum has decayed.

A script continues at its own step, so its learning-rate schedule stays late. It is behind again once the others lower their rate.
"""

import math
from bisect import bisect_left
from collections import Counter, deque
from collections.abc import Callable, Collection
from dataclasses import dataclass, replace
from statistics import median
from typing import Final

from grapevine.gossip.core.algorithm import PeerState
from grapevine.gossip.core.outliers import Outliers
from grapevine.gossip.round_closing.policies import LEFT_BEHIND
from grapevine.members.records import NEVER, Member, Members, State
from grapevine.options.methods import RobustMixing
from grapevine.wire.slice_header import SliceHeader
from grapevine_topology import RoundPlan
from grapevine_topology.schedule import make_plan

#: A model is far behind if it lacks more than this many steps, rounds, and seconds of training.
FAR_STEPS, FAR_ROUNDS, FAR_SECONDS = 32, 4, 2.0
#: A peer is not behind the peers from which it was separated if it has trained at least this fraction of their rounds.
MIN_PACE: Final = 0.25
#: One exchange with the weight 1 removes about this fraction of the difference between two models. The first passes of a new
#: reference remove little, so its rate is the mean of nine.
EXACT_RATE, REPLICA_RATE, QUANTIZED_RATE = 0.9, 0.6, 0.35
#: A peer has caught up when at most this fraction of the old difference is left in each element.
TOLERANCE: Final = 0.03
#: It takes for at least this many steps, in which its momentum decays.
SETTLING_STEPS: Final = 16
#: A script that has missed steps is behind while its learning rate exceeds this multiple of the furthest script's.
MAX_RATE_RATIO: Final = 2.0


@dataclass(slots=True)
class _Part:
    """The elements from `start` to the next part, how much of their old difference is left, and the last round that replaced them."""

    start: int
    left: float = 1.0
    taken_in: int = -1


class CatchingUp:
    """Decides whether one peer is behind, and chooses the weights of its one-way exchanges.

    Args:
        connected: Returns the other peers that are not lost.
        size: The number of elements in the model.
        rate: `Algorithm.catch_up_rate`. With 0, the peer is never behind.
        drift: By how many rounds the closing policy lets healthy peers differ.

    Attributes:
        gives_from: The first round in which this peer's model counts for others, or NEVER. The owner publishes it.
    """

    def __init__(
        self,
        members: Members,
        connected: Callable[[], Collection[int]],
        outliers: Outliers,
        *,
        size: int,
        rate: float,
        local_steps: int = 1,
        drift: int = 0,
    ) -> None:
        self.gives_from = 0
        self._members, self._connected, self._outliers = members, connected, outliers
        self._size, self._rate, self._local_steps = max(size, 1), rate, local_steps
        self._far = far_rounds(local_steps) + drift
        self._round = -1
        self._newest = 0  # the latest round that any peer is known to have begun
        self._current = 0  # the model is current up to this round
        self._seconds: deque[float] = deque(maxlen=8)  # of recent rounds with training
        self._apart = Counter[int]()  # the rounds trained since the loss of each lost peer
        self._lost_in: dict[int, int] = {}  # the last round in which it was lost
        # These are valid while the peer is behind.
        self._parts: list[_Part] = []
        self._oldest_source = 0  # models that were sent before this round are old too
        self._takes: list[tuple[int, int, int, float]] = []  # of this round: neighbour, start, stop, rate
        self._failed: set[int] = set()  # the neighbours whose last model was not mixed
        self._steps_to_settle = 0
        self._rounds_to_replace = 0.0  # the training that replaces the missed rounds, if their model is lost

    @property
    def is_behind(self) -> bool:
        return self.gives_from == NEVER

    # detection

    def see(self, peer: int, round: int) -> None:
        """Handle a message which shows that a peer has begun this round."""
        if round > self._newest:
            self._newest = round
            if self._apart and self._apart[peer] >= MIN_PACE * (self._apart[peer] + round - self._current):
                self._current = max(self._current, round)
            self._check()

    def forget(self, peer: int) -> None:
        """Handle a new process in the slot of a peer. Its absence was no partition."""
        del self._apart[peer]

    def begin_round(self, round: int) -> None:
        is_first, self._round = self._round < 0, round
        if is_first:
            self._current = round
            self._check()

    def _check(self) -> None:
        missed = self._newest - self._current
        if missed > self._far and self._round >= 0 and missed * median(self._seconds or [math.inf]) > FAR_SECONDS:
            self.fall_behind()

    def fall_behind(self) -> None:
        """Begin to catch up. Also call this after loading the state of a peer that was behind."""
        if self._rate:
            earlier = self._rounds_to_replace if self.is_behind else 0.0
            self._rounds_to_replace = earlier + MIN_PACE * max(self._newest - self._current, self._far)
            self.gives_from, self._current, self._oldest_source = NEVER, self._newest, self._newest - self._far
            self._parts, self._takes, self._steps_to_settle = [_Part(0), _Part(self._size, 0.0)], [], SETTLING_STEPS

    # weights

    def weight(self, peer: int, agreed: float, round: int, remote_round: int, header: SliceHeader | None) -> float:
        """Return this peer's weight for a completed exchange. Call this once, just before the mixing.

        Args:
            agreed: The weight on which both ends have agreed.
            round: The round in which this peer has opened the exchange. `remote_round` is that of the neighbour.
            header: Describes the slice. None stands for the whole model.
        """
        if not self._is_one_way(peer, round, remote_round):
            self._current = max(self._current, min(remote_round, self._newest))
            return agreed
        if not self._is_source(peer, remote_round) or peer in self._failed:
            return 0.0
        if header is None:
            return self._take(peer, round, 0, self._size, self._rate)
        rate = min(self._rate, QUANTIZED_RATE) if header.is_quantized else self._rate
        return self._take(peer, round, header.start, header.stop, rate)

    def plan(self, plan: RoundPlan) -> RoundPlan:
        """Return the plan with one-way weights. This replaces `weight` if all exchanges end with their round."""
        round = plan.round
        weights = {j: 0.0 for j in plan.neighbors if self._is_one_way(j, round, round)}
        if not weights:
            return plan
        if sources := [j for j in weights if self._is_source(j, round)]:
            source = min(sources, key=self._failed.__contains__)
            rate = self._rate / 2 if self._local_steps > 1 else self._rate  # the round may halve the weights
            weights[source] = self._take(source, round, 0, self._size, rate)
        planned = dict(zip(plan.neighbors, plan.weights, strict=True))
        return make_plan(round, plan.peer, planned | weights, plan.active_matchings)

    def _gives(self, peer: int, round: int) -> bool:
        member = self._members.get(peer)
        return member is None or not member.gives_from or round >= member.gives_from

    def _is_source(self, peer: int, round: int) -> bool:
        return self._gives(peer, round) and round >= self._oldest_source and not self._members.is_quarantined(peer)

    def _is_one_way(self, peer: int, round: int, remote_round: int) -> bool:
        """Return whether an exchange has an old model. If so, exempt it from the outlier check, as the other end does."""
        ends = round >= self.gives_from, self._gives(peer, remote_round)
        if is_one_way := not all(ends) and (any(ends) or any(each.state is State.TRAINING for each in self._givers())):
            self._outliers.exempt.add(peer)
        else:
            self._outliers.exempt.discard(peer)
        return is_one_way

    def _givers(self) -> list[Member]:
        """Return the records of the reachable peers that have a current model. Simulated peers may have published none."""
        records = (self._members.get(j) or Member(j, state=State.TRAINING) for j in self._connected())
        return [each for each in records if each.state >= State.TRAINING and not each.is_behind]

    def _take(self, peer: int, round: int, start: int, stop: int, rate: float) -> float:
        """Return the weight for these elements of a current model, from an exchange that this peer has opened in `round`."""
        parts = self._parts_in(start, stop)
        # An exchange adds the difference of the sent models. If another one has removed it since then, it would overshoot.
        if any(each.taken_in >= round for each in parts):
            return 0.0
        if _are_current(parts) and not _are_current(self._parts):  # it could keep blocking a slice that is still needed
            return 0.0
        for each in parts:
            each.taken_in = self._round
        self._takes.append((peer, start, stop, rate))
        return 1.0

    def _parts_in(self, start: int, stop: int) -> list[_Part]:
        return self._parts[self._split_at(start) : self._split_at(stop)]

    def _split_at(self, element: int) -> int:
        at = bisect_left(self._parts, element, key=lambda each: each.start)
        if self._parts[at].start > element:
            self._parts.insert(at, replace(self._parts[at - 1], start=element))
        return at

    # the end of a round

    def end_round(self, completed: Collection[int], lost: Collection[int], seconds: float | None) -> None:
        """Count the round that has ended.

        Args:
            completed: The neighbours whose model has arrived.
            lost: Those with which an exchange was dropped or refused.
            seconds: The duration of the round, or None if this peer has finished no samples in it.
        """
        if not self._rate:
            return
        next_round, has_trained = self._round + 1, seconds is not None
        self._newest = max(self._newest, next_round)
        is_skipping = self._current - next_round > self._far  # its model is ahead of its learning-rate schedule
        if is_skipping or self._newest - next_round < LEFT_BEHIND:
            self._current = self._newest
        elif has_trained:
            self._current = min(self._current + 1, self._newest)
        if seconds is not None:
            self._seconds.append(seconds)
        if self._apart or len(self._members.held) > 1 or self._members.own.broken_links:  # saves simulations much work
            self._count_apart(has_trained)
        takes, self._takes = self._takes, []
        self._failed = self._failed.difference(completed).union(j for j, *_ in takes if j in lost)
        self._failed.update(j for j in completed if j in lost)
        has_old_rate = self.gives_from > 0 and self._has_old_learning_rate()
        if not self.is_behind:
            if has_old_rate:
                self.fall_behind()
            return
        if has_old_rate:
            self._steps_to_settle = SETTLING_STEPS
        elif not is_skipping:
            self._steps_to_settle -= self._local_steps
            for peer, start, stop, rate in takes:
                for each in self._parts_in(start, stop) if peer not in lost else ():
                    each.left *= 1 - rate
        self._rounds_to_replace -= has_trained and not self._givers()
        if self._rounds_to_replace <= 0 or (self._steps_to_settle <= 0 and _are_current(self._parts)):
            self.gives_from = next_round + 1  # a neighbour may have planned the next round already
            self._newest = self._current = next_round

    def _has_old_learning_rate(self) -> bool:
        own = self._members.own.loop
        furthest = max((each.loop for each in self._givers()), key=lambda loop: loop.steps, default=own)
        return furthest.steps > own.steps + FAR_STEPS and own.learning_rate > MAX_RATE_RATIO * furthest.learning_rate

    def _count_apart(self, has_trained: bool) -> None:
        members = self._members
        slots = set(range(members.num_slots) if members.all_train else members.held)
        for j in filter(members.runs, slots.difference(self._connected(), [members.slot])):
            self._apart[j] += has_trained
            self._lost_in[j] = self._round
        # The count outlasts the loss, because a new link is up before the records arrive over it.
        for j in [j for j in self._apart if self._lost_in[j] + self._far < self._round]:
            del self._apart[j]


def far_rounds(local_steps: int) -> int:
    """Return how many rounds a model may lack without being far behind."""
    return max(FAR_STEPS // local_steps, FAR_ROUNDS)


def _are_current(parts: list[_Part]) -> bool:
    return all(each.left <= TOLERANCE for each in parts)


def mixing_rate(state: PeerState) -> float:
    """Return `Algorithm.catch_up_rate` for an algorithm that mixes models in the format of `--wire-dtype`."""
    if isinstance(state.options, RobustMixing) and state.options.clipped_gossip:
        return 0.0  # clipping limits the effect of an old model, and must not trust a single neighbour
    wire = state.wire.name
    return min(REPLICA_RATE * state.consensus_step, wire.fraction) if wire.keeps_replicas else EXACT_RATE
