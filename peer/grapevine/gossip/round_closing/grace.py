"""`Grace`: lets a peer finish a batch that it computes in one pass, after another peer has closed the round.

Otherwise the whole batch would be carried, and the next one would begin without its update. Among nearly equal peers, all gradients except
the fastest peer's would be stale, which slows down training and makes momentum unstable.

If the models are exchanged during the computation, a peer can lag by most of a round without delaying its neighbours. Otherwise the
others wait for it, so only a peer that keeps pace gets the time. If all its edges are slow, nobody waits. Any peer but a strong
straggler then finishes its batch, and skips the rounds that it has missed.
"""

from collections import deque
from typing import Final

#: The durations of this many recent rounds are compared.
WINDOW: Final = 16
#: A peer keeps pace if its batches take at most this many times as long as those of the fastest peers.
PACE: Final = 1.35
#: The grace as a fraction of a batch's duration.
FRACTION: Final = 0.9
#: If nobody waits for a peer, this replaces both `PACE` and `FRACTION`. A slower peer would mix too rarely.
LAG: Final = 3.0
#: A peer is a straggler once its round takes this many times as long as expected.
STRAGGLING: Final = 1.5


class Grace:
    """Computes for how long a peer may continue its pass. A round has `local_steps` batches."""

    def __init__(self, local_steps: int) -> None:
        self._local_steps = local_steps
        self._own: deque[tuple[float, float]] = deque(maxlen=WINDOW)
        self._fastest: deque[float] = deque(maxlen=WINDOW)

    def observe_own(self, seconds: float, batches: float) -> None:
        """Record for how long this peer has computed in a round, and how many batches it has finished."""
        self._own.append((seconds, batches))

    def observe_fastest(self, seconds: float) -> None:
        """Record how long the first peer needed for a round. 0 means unknown."""
        if seconds > 0:
            self._fastest.append(seconds / self._local_steps)

    def seconds(self, *, delays_others: bool) -> float:
        if not self._fastest or (delays_others and not self._keeps(PACE)):
            return 0.0
        return FRACTION * min(self._fastest)

    def lagging_seconds(self) -> float:
        """Return the grace of a peer for which nobody waits."""
        return LAG * self._usual_batch() if self._fastest and self._keeps(LAG) else 0.0

    def _usual_batch(self) -> float:
        return sorted(self._fastest)[len(self._fastest) // 4]  # the longer rounds include the rest of a carried pass

    def _keeps(self, pace: float) -> bool:
        batch = self._usual_batch()
        return sum(seconds - pace * batch * batches for seconds, batches in self._own) <= 0
