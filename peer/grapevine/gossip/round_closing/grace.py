"""`Grace`: lets a peer finish a batch that it computes in one pass, after another peer has closed the round.

Otherwise the whole batch would be carried, and the next one would begin without its update. Among nearly equal peers, all gradients except
the fastest peer's would be stale, which slows down training and makes momentum unstable.

If the models are exchanged during the computation, a peer can lag by most of a round without delaying its neighbours. Otherwise the
others wait for it, so only a peer that keeps pace gets the time.
"""

from __future__ import annotations

from collections import deque
from typing import Final

#: The durations of this many recent rounds are compared.
WINDOW: Final = 16
#: A peer keeps pace if its batches take at most this many times as long as those of the fastest peers.
PACE: Final = 1.35
#: The grace as a fraction of a batch's duration.
FRACTION: Final = 0.9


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
        if not self._fastest:
            return 0.0
        batch = sorted(self._fastest)[len(self._fastest) // 4]  # the longer rounds include the rest of a carried pass
        if delays_others and sum(seconds - PACE * batch * batches for seconds, batches in self._own) > 0:
            return 0.0
        return FRACTION * min(self._fastest)
