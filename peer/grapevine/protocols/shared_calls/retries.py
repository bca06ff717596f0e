"""Decides from measured times whether a kind of call is shared or whole, and when the slower way is tried again.

Only a retry shows that the cause, such as another program or a warm-up, has gone. Each pause is proportional to the time that a retry
loses. The clock is the number of laps, as in `Cost`. step_choice.py makes the same choice for whole steps."""

from __future__ import annotations

import math
from typing import Final

#: Whole calls become shared ones if these take at most this fraction of their time.
MARGIN: Final = 0.9
#: A measurement needs so many laps in a row. The first one is a warm-up.
SHARED_LAPS, WHOLE_LAPS = 4, 2
#: A pause is so many times as long as the loss of a retry, so retries cost about 1 % of a long training.
PAUSE: Final = 128
#: Sharing is retried sooner after it has begun to lose: the first pause is as long as the loss, and grows by this factor.
BACKOFF: Final = 4
#: A lap of a retry counts as losing at least this fraction of a lap, because machines must catch up.
MIN_LOSS: Final = 0.5
#: They get so many times the length of the pause for that.
CATCH_UP: Final = 2


class Retries:
    """The choice for one kind of call. pays: whether shared calls are the faster ones. min_pause: in laps."""

    def __init__(self, min_pause: int = 0) -> None:
        self.pays = True
        self._min_pause = min_pause
        self._backoff = 1
        self._lag = 0.0  # the largest one since sharing has last paid
        self._since: int | None = None  # the beginning of the present pause or retry
        self._retry: tuple[int, float] | None = None  # it ends at so many laps of its way, or at so many laps in all
        self._length = 0  # of the last retry, which is longer than planned if laps are shorter than the way of a plan

    @property
    def is_first_retry(self) -> bool:
        """Whether no retry has ended since sharing has begun to lose."""
        return self._backoff == (1 if self._retry is None else BACKOFF)

    def shares(
        self,
        num_laps: int,
        num_shared: int,
        shared: float,
        whole: float,
        slowest: float,
        lag: float,
        credit: float = math.inf,
    ) -> bool:
        """Return whether the next calls are shared. shared, whole: the seconds of a call; 0: unknown. slowest: those of a whole call on
        the slowest machine. lag: for how long the first shared call would wait. credit: the seconds that a retry of sharing may lose."""
        since = self._since = num_laps if self._since is None else min(self._since, num_laps)
        if (pays := shared <= whole * (1 if self.pays else MARGIN)) != self.pays:
            if not pays and num_laps > since + SHARED_LAPS * self._backoff:  # it has paid for long, so the cause is new
                self._backoff = 1
            self.pays, self._since, self._retry, self._length = pays, num_laps, None, 0
            return pays
        num_tried, length = (num_laps - num_shared, WHOLE_LAPS) if pays else (num_shared, SHARED_LAPS)
        if self._retry is not None:
            # Waiting for machines can use up the credit. After the first shared lap, the measurement is completed.
            is_too_costly = not (pays or credit) and num_tried + length <= self._retry[0]
            if num_tried < self._retry[0] and num_laps < self._retry[1] and not is_too_costly:
                return not pays
            self._length = num_tried - self._retry[0] + length
            self._since, self._retry = num_laps, None
        elif shared and whole:
            self._lag = 0.0 if pays else max(self._lag, lag)
            loss = max((slowest / shared if pays else (shared + self._lag / length) / whole) - 1, MIN_LOSS)
            pause = max(length, self._length) * loss * (PAUSE if pays else self._backoff)
            is_affordable = pays or credit > length * min(max(shared - whole, 0.0), whole)
            if num_laps >= since + max(pause, self._min_pause) and is_affordable:
                self._retry = num_tried + length, num_laps + BACKOFF * length + CATCH_UP * pause
                self._backoff = 1 if pays else min(BACKOFF * self._backoff, PAUSE)
                return not pays
        return pays
