"""Chooses between sharding and replicating from measured times, and occasionally retries the slower mode.

Only a retry reveals that the cause of a slowdown, such as another program or a warm-up, is gone. The pause between retries is proportional
to the time that a retry loses. Pauses are counted in iterations: training steps, or forward passes of an evaluation. step_choice.py applies
the same policy to entire steps.
"""

import math
from typing import Final

#: Sharding replaces replication if it takes at most this fraction of the time.
MARGIN: Final = 0.9
#: The consecutive iterations that are needed to time each mode. The first one is a warm-up.
SHARDED_ITERATIONS, REPLICATED_ITERATIONS = 4, 2
#: A pause is this multiple of the time that a retry loses, so retries cost about 1 % of a long run.
PAUSE: Final = 128
#: Sharding is retried sooner if it only just became slower: the first pause equals the time lost, and then grows by this factor.
BACKOFF: Final = 4
#: Each iteration of a retry is assumed to lose at least this fraction of an iteration, because peers must catch up.
MIN_LOSS: Final = 0.5
#: A retry allows this multiple of the pause for catching up.
CATCH_UP: Final = 2


class RetryPolicy:
    """Chooses between sharding and replicating for one call signature, or for entire steps.

    Args:
        min_pause: The minimum number of iterations between retries.

    Attributes:
        pays: Whether sharding is currently the faster mode.
    """

    def __init__(self, min_pause: int = 0) -> None:
        self.pays = True
        self._min_pause = min_pause
        self._backoff = 1
        self._lag = 0.0  # the maximum since sharding was last the faster mode
        self._since: int | None = None  # the iteration at which the current pause or retry began
        # The running retry ends when either count is reached: (iterations in the retried mode, iterations in total).
        self._retry: tuple[int, float] | None = None
        # The iterations of the last retry. It overshoots if a new plan takes longer to arrive than an iteration lasts.
        self._length = 0

    @property
    def is_first_retry(self) -> bool:
        """Whether no retry was completed since sharding became the slower mode."""
        return self._backoff == (1 if self._retry is None else BACKOFF)

    def should_shard(
        self,
        num_iterations: int,
        num_sharded: int,
        sharded_seconds: float,
        replicated_seconds: float,
        slowest: float,
        lag: float,
        credit: float = math.inf,
    ) -> bool:
        """Update the policy with new measurements, and return whether to shard the next passes.

        Args:
            num_iterations: The number of iterations so far.
            num_sharded: How many of them were sharded.
            sharded_seconds: The duration of a sharded pass; 0 if unknown.
            replicated_seconds: The duration of a replicated pass; 0 if unknown.
            slowest: The duration of a replicated pass on the slowest peer.
            lag: How long the first sharded pass would wait for peers to catch up.
            credit: The seconds that a retry of sharding may lose.
        """
        since = self._since = num_iterations if self._since is None else min(self._since, num_iterations)
        pays = sharded_seconds <= replicated_seconds * (1 if self.pays else MARGIN)
        if pays != self.pays:
            # If sharding was faster for a long time, the slowdown has a new cause.
            if not pays and num_iterations > since + SHARDED_ITERATIONS * self._backoff:
                self._backoff = 1
            self.pays = pays
            self._since = num_iterations
            self._retry = None
            self._length = 0
            return pays
        num_tried = num_iterations - num_sharded if pays else num_sharded  # iterations in the slower mode
        length = REPLICATED_ITERATIONS if pays else SHARDED_ITERATIONS
        if self._retry is not None:
            target, deadline = self._retry
            # Waiting for peers can use up the credit. Once an iteration was sharded, the measurement is completed anyway.
            has_started = num_tried + length > target
            is_too_costly = not (pays or credit or has_started)
            if num_tried < target and num_iterations < deadline and not is_too_costly:
                return not pays
            self._length = num_tried - target + length
            self._since = num_iterations
            self._retry = None
        elif sharded_seconds and replicated_seconds:
            self._lag = 0.0 if pays else max(self._lag, lag)
            slowdown = (
                slowest / sharded_seconds if pays else (sharded_seconds + self._lag / length) / replicated_seconds
            )
            loss = max(slowdown - 1, MIN_LOSS)
            pause = max(length, self._length) * loss * (PAUSE if pays else self._backoff)
            is_affordable = pays or credit > length * min(
                max(sharded_seconds - replicated_seconds, 0.0), replicated_seconds
            )
            if num_iterations >= since + max(pause, self._min_pause) and is_affordable:
                self._retry = num_tried + length, num_iterations + BACKOFF * length + CATCH_UP * pause
                self._backoff = 1 if pays else min(BACKOFF * self._backoff, PAUSE)
                return not pays
        return pays
