"""`SampleClock`: counts the samples of all peers of a gossip algorithm, in which no message has their sum.

Each peer extrapolates the count of every peer from its last `Tally`, and at first assumes full rounds. A peer floods a new tally only if
this extrapolation of its own count is off, or after a change of the members. The peers take turns, so a link carries at most TURNS tallies
per round in a cluster of any size.

A tally takes effect one round after it was sent, also at its sender. So all peers that receive it within a round have the same clock.

A tally also has the `Pace` of its sender, from which all peers compute the weights of the run (run_weights.py).
"""

from collections import deque
from collections.abc import Mapping
from typing import Final, NamedTuple

from grapevine.gossip.core.coordination import Coordination
from grapevine.gossip.core.run_weights import MIN_MASS, Pace
from grapevine.members.digest import MAX_COUNT
from grapevine.members.records import Tally

#: This many peers may send a tally in each round.
TURNS: Final = 4
#: The relative error of an extrapolated count that causes a new tally. With a barrier, any error does.
TOLERANCE: Final = 0.01
#: So does a change of its rate by this fraction of a full round. Late in a run, the count would take long to show it.
RATE_TOLERANCE: Final = 0.125
#: A peer's rate is a running mean over about this many rounds.
RATE_ROUNDS: Final = 32
#: Rates are multiples of the inverse of this power of two, so their sums do not depend on the order of arrival.
RESOLUTION: Final = 1024
UNMEASURED: Final = Pace(0.0)


class _Count(NamedTuple):
    """The samples of one slot after k rounds, as `intercept + rate * k`.

    Attributes:
        first_round: The round in which the slot's current process began.
        earlier: The samples to add to that process's tallies, such as those of its predecessors.
    """

    first_round: float
    earlier: float
    intercept: float
    rate: float

    def after(self, rounds: int) -> float:
        return self.intercept + self.rate * rounds


class SampleClock:
    """One peer's count of the cluster's samples. Memory: a few numbers for each peer that has sent a tally.

    Args:
        num_peers: The value of `--peers`.
        full_round: The samples of one peer in a full round.
        own_round: Those of this peer, if it has a larger batch.
    """

    def __init__(self, coordination: Coordination, num_peers: int, full_round: int, own_round: int = 0) -> None:
        self._own_round = max(own_round, full_round)
        self._coordination, self._num_peers, self._full_round = coordination, num_peers, full_round
        self._is_exact = coordination.closing.needs_every_message
        self._origin = -1  # the round from which the cluster counts
        self._intercept = self._rate = 0.0  # of the sum over all slots
        self._counts: dict[int, _Count] = {}
        self._num_training = num_peers - len(coordination.idle)  # the slots whose rate is not 0
        self._newest: dict[int, tuple[int, int]] = {}
        self._waiting: dict[int, deque[Tally]] = {}
        self._final = (0, 0)  # the rounds and the clock with which a neighbour has reached its limit
        self._checked: object = None  # the connected peers at the last search for absent ones
        self._own: Tally | None = None
        self._sent: Tally | None = None  # what the others assume about this peer
        self._num_changes = 0
        self._absent: set[int] = set()
        self._quarantined: set[int] = set()
        self._applied: dict[int, Tally] = {}
        self._paces: Mapping[int, Pace] | None = None
        coordination.on_tally = self.receive

    def begin_round(self, round: int, clock: int) -> None:
        """In the first round of this process, begin to count from this sample clock."""
        if self._own is not None:
            return
        self._own = Tally(self._coordination.peer, round, round, 0, self._own_round)
        if self._origin < 0:
            self._origin = round
            self._sent = None if self._coordination.is_late else self._own._replace(rate=self._full_round)
            self._rate = self._full_round * (self._num_peers - len(self._coordination.idle))
            self._intercept = clock - self._rate * round

    def after(self, round: int) -> int:
        """Return the samples of the cluster at the end of this round."""
        rounds, clock = self._final
        return max(int(self._intercept + self._rate * (round + 1)), clock if round + 1 >= rounds else 0)

    @property
    def mean_samples(self) -> float:
        """The samples of an average peer in a round, among those that train. 0 means unknown."""
        rate = self._rate
        if self._own is not None and self._own_round > self._full_round:  # its first tally takes two rounds
            rate = max(rate, self._own.rate)
        return rate / self._num_training if self._num_training > 0 else 0.0

    def paces(self) -> Mapping[int, Pace]:
        """Return the pace of each running peer. The result is the same object until a pace changes.

        The samples of a quarantined peer do not count, or a fast one would outweigh the healthy peers.
        """
        members = self._coordination.members
        quarantined = {slot for slot, held in members.held.items() if held.member.is_quarantined}
        if self._paces is None or quarantined != self._quarantined:
            slots = {*range(self._num_peers), *self._counts, self._coordination.peer} - self._absent
            rates = {slot: 0.0 if slot in quarantined else self._count_of(slot).rate for slot in slots}
            self._paces = {slot: _pace(rate, self._applied.get(slot)) for slot, rate in rates.items()}
            self._quarantined = quarantined
        return self._paces

    def close_round(self, round: int) -> None:
        """Apply the tallies of earlier rounds, and stop the counts of absent peers."""
        for slot, waiting in list(self._waiting.items()):
            while waiting and waiting[0].rounds <= round:
                self._apply(waiting.popleft())
            if not waiting:
                del self._waiting[slot]
        coordination = self._coordination
        if coordination.is_undisturbed or (connected := coordination.connected()) is self._checked:
            return
        self._checked = connected
        awaited = connected.difference(coordination.suspects) if self._is_exact else connected
        self._absent.clear()
        self._paces = None
        for slot in {*range(self._num_peers), *self._counts} - {coordination.peer}:
            member = coordination.members.get(slot)
            if member is not None and member.has_left:
                if member.round > round:
                    self._checked = None  # it still took part in this round
                    continue
            elif slot in awaited and coordination.members.takes_part(slot, round):
                continue
            count = self._count_of(slot)
            rounds = round + coordination.closed.has_closed(slot, round)
            self._set(slot, count._replace(intercept=count.after(rounds), rate=0.0))
            self._absent.add(slot)

    def end_round(self, num_samples: int, pace: Pace = UNMEASURED) -> None:
        """Add this peer's samples of the current round, and send a tally if one is due. `pace` lacks its `samples`."""
        coordination, own, sent = self._coordination, self._own, self._sent
        assert own is not None
        rounds = coordination.round + 1
        window = 1 if self._is_exact else min(rounds - own.first_round, RATE_ROUNDS)
        rate = own.rate + (num_samples - own.rate) / window
        own = self._own = Tally(own.peer, own.first_round, rounds, own.samples + num_samples, rate, 0, *pace[1:])
        if sent is not None:
            error = abs(sent.samples + sent.rate * (rounds - sent.rounds) - own.samples)
            is_off = error > (0 if self._is_exact else TOLERANCE * own.samples)
            is_off |= abs(rate - sent.rate) > RATE_TOLERANCE * self._full_round
            is_off |= pace.differs_from(_pace(sent.rate, sent))
            has_turn = (own.peer + rounds * TURNS) % coordination.members.num_slots < TURNS
            if not (has_turn and (is_off or self._num_changes != coordination.num_changes)):
                return
        is_skipping = not num_samples and coordination.ahead > 0
        self._sent = own._replace(rate=0.0 if is_skipping else round(rate * RESOLUTION) / RESOLUTION)
        self._num_changes = coordination.num_changes
        self.receive(own.peer, self._sent)

    def finish(self, clock: int) -> None:
        """Send the neighbours the clock with which this peer ends. Otherwise one with a lower estimate would train on alone."""
        assert self._own is not None
        self._coordination.forward_tally(self._own._replace(final_clock=clock), self._own.peer)

    def receive(self, sender: int, tally: Tally) -> None:
        """Store and forward a tally if it is new."""
        if tally.final_clock:
            if tally.final_clock > self._final[1]:
                self._final = tally.rounds, tally.final_clock
        elif (version := (tally.first_round, tally.rounds)) > self._newest.get(tally.peer, (-1, -1)):
            self._newest[tally.peer] = version
            waiting = self._waiting.setdefault(tally.peer, deque())
            if len(waiting) > 2:  # the oldest ones stay, or a peer that is always behind would apply none
                waiting.pop()
            waiting.append(tally)
            self._coordination.forward_tally(tally, sender)

    def _count_of(self, slot: int) -> _Count:
        rate = self._full_round if slot < self._num_peers and slot not in self._coordination.idle else 0
        return self._counts.get(slot) or _Count(self._origin, 0.0, -rate * self._origin, rate)

    def _apply(self, tally: Tally) -> None:
        count, intercept = self._count_of(tally.peer), tally.samples - tally.rate * tally.rounds
        earlier = count.earlier
        if tally.first_round != count.first_round:
            if tally.first_round < self._origin:  # the initial clock contains its samples up to the origin
                earlier = -intercept - tally.rate * self._origin
            else:
                earlier = count.after(tally.first_round)
        self._applied[tally.peer] = tally
        self._absent.discard(tally.peer)
        if not count.rate:
            self._checked = None  # it may still be absent
        self._set(tally.peer, _Count(tally.first_round, earlier, earlier + intercept, tally.rate))

    def _set(self, slot: int, count: _Count) -> None:
        before, self._counts[slot] = self._count_of(slot), count
        self._paces = None
        self._intercept += count.intercept - before.intercept
        self._rate += count.rate - before.rate
        self._num_training += (count.rate > 0) - (before.rate > 0)

    def to_share(self) -> list[float]:
        """Return the counts for a joining peer. The list is empty before the first round."""
        counts = [number for slot, count in self._counts.items() for number in (slot, *count)]
        return [] if self._origin < 0 else [self._origin, self._intercept, self._rate, *counts]

    def inherit(self, shared: object) -> None:
        """Continue with the result of another peer's `to_share`. Without a valid one, `begin_round` counts from the sample clock."""
        self._paces = None
        self._origin, self._counts, self._num_training = -1, {}, self._num_peers - len(self._coordination.idle)
        if not isinstance(shared, list) or len(shared) % 5 != 3:
            return
        if all(isinstance(number, int | float) and abs(number) <= MAX_COUNT for number in shared) and shared[0] >= 0:
            self._origin, self._intercept, self._rate = int(shared[0]), shared[1], shared[2]
            counts = {int(shared[i]): _Count(*shared[i + 1 : i + 5]) for i in range(3, len(shared), 5)}
            self._num_training += sum(
                (each.rate > 0) - (self._count_of(slot).rate > 0) for slot, each in counts.items()
            )
            self._counts = counts


def _pace(rate: float, tally: Tally | None) -> Pace:
    if tally is None:
        return Pace(rate)
    # No worth is below MIN_MASS. So with a longer delay, one peer could lower the learning rate of the run to 0.
    return Pace(rate, tally.steps, min(tally.delay, 1 / MIN_MASS), tally.mixing, tally.shortening)
