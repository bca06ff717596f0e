"""How long a round waits for the vectors of its neighbours, and what interrupts such a wait."""

import math
from collections.abc import Callable, Collection

from grapevine.gossip.actions import Actions, Stopped, WaitForExchanges
from grapevine.gossip.core.algorithm import Algorithm
from grapevine.gossip.core.progress import Progress
from grapevine.gossip.exchange.exchanges import Exchanger, PeerExchange
from grapevine.members.deadlines import DeadlineBounds, NeighborDeadlines


class Waits:
    """Applies the deadlines of one peer, and counts the time that it waits.

    Attributes:
        now: The time at which the driver last resumed the round.
        is_stopping: Set this to cancel the round as soon as possible. The round then raises Stopped.
        is_sum_broken: Whether the all-reduce in progress can't be completed, because a member of the ring was lost.
        shortest: The lower bound of all deadlines, in seconds.
        current: When the current wait began, and a function that returns the awaited peers. None between waits.
        seconds: Seconds of this round spent exchanging vectors.
        batch_seconds: How long this peer computed in its last round with samples.
        waited: The total seconds spent waiting for each neighbour. A wait is attributed to the neighbour whose exchange ended last.
    """

    def __init__(
        self,
        algorithm: Algorithm,
        exchanger: Exchanger,
        bounds: DeadlineBounds,
        round_timeout: float,
        progress: Progress,
        typical_round_seconds: Callable[[], float],
    ) -> None:
        self.now = self.seconds = self.batch_seconds = 0.0
        self.is_stopping = self.is_sum_broken = False
        self.deadlines = NeighborDeadlines(bounds)
        self.shortest = bounds.shortest
        self.current: tuple[float, Callable[[], Collection[int]]] | None = None
        self.waited: dict[int, float] = {}
        self._longest = max(bounds.most, round_timeout)
        self._progress = progress
        self._algorithm = algorithm
        self._exchanger = exchanger
        self._typical_round_seconds = typical_round_seconds

    def check_stop(self) -> None:
        """Raise Stopped if the peer must stop."""
        if self.is_stopping:
            raise Stopped

    def awaited(self, now: float) -> tuple[Collection[int], float]:
        """Return the peers for which the round waits at the moment, and how many seconds this wait has lasted."""
        if self.current is None:
            return (), 0.0
        since, peers = self.current
        return peers(), now - since

    def deadline_seconds(self, peer: int) -> float:
        """Return how many seconds this peer waits for a silent neighbour after it has finished its own computations of the round."""
        if self._algorithm.waits_whole_round_for(peer):
            return self._longest
        # A healthy neighbour may be a batch behind, however long that is.
        return max(self.deadlines.seconds(peer, self._typical_round_seconds()), 2 * self.batch_seconds)

    def deadline(self, exchange: PeerExchange, since: float) -> float:
        """Return when an exchange times out that this peer has needed since that time. A transfer that makes progress never does."""
        stalled_at = exchange.progress_at + self._longest
        if self._algorithm.waits_whole_round_for(exchange.peer):
            since = self._progress.waiting_since(since)
        return max(since + self.deadline_seconds(exchange.peer), stalled_at)

    def for_pending(self) -> Actions[None]:
        """Wait until the pending exchanges have ended. Cancel each at its deadline, and all after a stop or the loss of a ring member."""
        pending, started = self._exchanger.pending, self.now
        self.current = started, pending.keys
        until = started + self.shortest  # most waits end before this time, so they need no deadlines
        has_ended = not (self.is_stopping or self.is_sum_broken) and (yield WaitForExchanges(until))
        while not has_ended:
            reason = "left" if self.is_stopping else "stale" if self.is_sum_broken else "deadline"
            until = math.inf
            self._progress.check_transfers(
                self.now, max((each.progress_at for each in pending.values()), default=-math.inf)
            )
            for _, exchange in sorted(pending.items()):
                deadline = self.deadline(exchange, started)
                if reason != "deadline" or self.now >= deadline:
                    exchange.cancel(reason)
                else:
                    until = min(until, deadline, self._progress.check_at)
            has_ended = yield WaitForExchanges(until)
        self.current = None
        self.check_stop()

    def count(self, last: int, started: float) -> None:
        """Count the time of a wait for vectors.

        Args:
            last: The neighbour whose exchange ended last, or -1.
        """
        seconds = self.now - started
        self.seconds += seconds
        if last >= 0:
            self.waited[last] = self.waited.get(last, 0.0) + seconds
