"""`Allowance`: keeps a peer that runs ahead from starving the peers that wait for a slow link.

A peer that has waited for an exchange opens its next round late, when the CLOSED message of a distant peer may have arrived already. Ending
the round at once would gain nothing, because the link still limits the rate of rounds. So CLOSED messages contain the duration of the
sender's batch, and a late peer may compute for as long. A slow device gets no more time than that, so it delays nobody.

Only waiting earns this extra time. A peer that is late for another reason, or whose link has recovered, catches up with short rounds.
"""

from typing import Final

#: Waits below this fraction of a batch's duration are ignored.
NEGLIGIBLE: Final = 0.02
#: The durations of this many rounds are stored.
MAX_ROUNDS: Final = 64
#: A wait is forgotten by this factor in each round.
DECAY: Final = 0.9


class Allowance:
    """Computes for how long a late peer keeps a round open that other peers have closed.

    Args:
        limit: The value of the attribute while rounds are short.

    Attributes:
        limit: The longest duration, in seconds, to which a round is extended.
    """

    def __init__(self, limit: float) -> None:
        self.limit = self._least_limit = limit
        self._batch_seconds: dict[int, float] = {}  # the shortest known batch of each recent round
        self._wait_seconds = 0.0

    def observe_batch(self, round: int, seconds: float) -> None:
        """Record how long any peer needed for its batch. 0 means unknown."""
        if seconds > 0:
            known = self._batch_seconds
            known[round] = min(seconds, known.get(round, self.limit))
            if len(known) > MAX_ROUNDS:
                del known[next(iter(known))]

    def observe_round(self, seconds: float) -> None:
        """Record for how long a round was open that did not time out."""
        self.limit = max(self._least_limit, DECAY * self.limit, 2 * seconds)

    def observe_wait(self, seconds: float) -> None:
        """Record how long this peer has waited for exchanges in a round."""
        self._wait_seconds = max(seconds, DECAY * self._wait_seconds)

    def extend(self, round: int, opened_at: float, now: float) -> float:
        """Return until when the round stays open. Call this while the closing policy would cut the batch short."""
        batch = self.batch_seconds(round)
        if self._wait_seconds <= NEGLIGIBLE * batch:
            return now
        return opened_at + min(batch * (1 + 1e-6), self.limit)  # rounding must not cost an equal peer its last chunk

    def batch_seconds(self, round: int) -> float:
        """Return the shortest known duration of a batch in this round, or else in the latest one. 0 means unknown."""
        return self._batch_seconds.get(round) or next(reversed(self._batch_seconds.values()), 0.0)
