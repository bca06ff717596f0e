"""`Allowance`: keeps a peer that runs ahead from starving the peers that wait for a slow link.

A peer that has waited for an exchange opens its next round late, when the CLOSED message of a distant peer may have arrived already. Ending
the round at once would gain nothing, because the link still limits the rate of rounds. So CLOSED messages contain the duration of the
sender's batch, and a late peer may compute for as long. A slow device gets no more time than that, so it delays nobody.

With slow transfers, cutting a batch short can cost more samples than it saves time. A peer then also finishes a batch that
is almost done, and computes for as long as the exchanges that overlap its batch usually last.

Only waiting earns this extra time. A peer that is late for another reason, or whose link has recovered, catches up with short rounds.
"""

from __future__ import annotations

import math
from typing import Final

#: Waits and delays below this fraction of a batch's duration are ignored.
NEGLIGIBLE: Final = 0.02
#: One second of waiting earns this many seconds of extra time. The delay lasts for many rounds, and so does the need for extra time.
CREDIT_RATE: Final = 20.0
#: The credit suffices for at most this many batches. The durations of as many rounds are stored.
MAX_ROUNDS: Final = 64
#: A late peer that usually finishes its batch may take this many times as long as the fastest one. Otherwise noise would cost it a chunk.
TOLERANCE: Final = 1.4
#: Such a peer may exceed the fastest one by this fraction of a wait, even if it is not late.
WAIT_FRACTION: Final = 0.15
#: Estimates of waits and exchanges shrink by this factor in each round, unless they are confirmed.
DECAY: Final = 0.9


class Allowance:
    """Computes for how long a late peer keeps a round open that other peers have closed.

    Args:
        limit: The longest duration, in seconds, to which a round is extended.
    """

    def __init__(self, limit: float) -> None:
        self._limit = limit
        self._batch_seconds: dict[int, float] = {}  # the shortest known batch of each recent round
        self._credit = self._wait_seconds = 0.0
        self._overlaps = (0.0, 0.0)  # of the last two rounds
        self._keeps_pace = True
        self._extended_at = math.inf  # when the current round would have ended

    def observe_batch(self, round: int, seconds: float) -> None:
        """Record how long any peer needed for its batch. 0 means unknown."""
        if seconds > 0:
            known = self._batch_seconds
            known[round] = min(seconds, known.get(round, self._limit))
            if len(known) > MAX_ROUNDS:
                del known[next(iter(known))]

    def observe_wait(self, round: int, seconds: float) -> None:
        """Record how long this peer has waited for exchanges in a round."""
        self._wait_seconds = max(seconds, DECAY * self._wait_seconds)
        if seconds > NEGLIGIBLE * (batch := self.batch_seconds(round)):
            self._credit = min(self._credit + CREDIT_RATE * seconds, MAX_ROUNDS * batch)

    def observe_overlap(self, computed: float, waited: float) -> None:
        """Record for how many seconds this peer has computed during its exchanges, and then waited for them."""
        self._overlaps = self._overlaps[1], (computed + waited if waited > NEGLIGIBLE * computed else 0.0)

    def forfeit(self) -> None:
        """Give up half of the credit, because a neighbour has continued without this peer."""
        self._credit /= 2

    def extend(self, round: int, opened_at: float, now: float) -> float:
        """Return until when the round stays open. Call this while the closing policy would cut the batch short."""
        if not self._credit:
            return now
        batch, since = self.batch_seconds(round), min(self._extended_at, now)
        self._extended_at = since
        seconds = DECAY * min(self._overlaps)
        if since - opened_at < (1 - NEGLIGIBLE) * batch:
            seconds = max(seconds, batch * (TOLERANCE if self._keeps_pace else 1.0))
        if self._keeps_pace:
            seconds = max(seconds, batch + WAIT_FRACTION * self._wait_seconds)
        return min(opened_at + min(seconds, self._limit), since + self._credit)

    def end_round(self, now: float, *, is_done: bool) -> None:
        """Charge the extra time of the round to the credit.

        Args:
            is_done: Whether this peer has finished its batch.
        """
        if self._extended_at < now:
            self._credit = max(self._credit - (now - self._extended_at), 0.0)
            self._keeps_pace &= not self._credit  # otherwise it has had its full time
        self._keeps_pace |= is_done
        self._extended_at = math.inf

    def batch_seconds(self, round: int) -> float:
        """Return the shortest known duration of a batch in this round, or else in the latest one. 0 means unknown."""
        return self._batch_seconds.get(round) or next(reversed(self._batch_seconds.values()), 0.0)
