"""Estimates how long a step of the fastest peer alone would take, from its times for two sizes of its shard.

A pass has a fixed cost, as on a GPU that a shard does not fill. The throughput of a shard then understates that of a whole batch, and the
peers would keep exchanging gradients although one alone is faster. The trial makes the shard of that peer smaller, and the others divide
the rest. A whole batch might not fit into its memory, and would make it look like a straggler. If the estimate is too low, `Team` notices
that, and the idle peers return.
"""

from collections.abc import Mapping, Sequence
from statistics import median
from typing import Final

from grapevine.shared_batch.leading.team import GAIN
from grapevine.shared_batch.messages import Gradient

#: Each size is measured in this many steps. The first step with the smaller shard is an additional one, because a new size is slower.
TRIAL_STEPS: Final = 3
#: The speed of the peer is multiplied by this factor while its shard is planned.
SMALLER: Final = 1 / 3

type Gradients = Mapping[int, Gradient]


class ShardTrial:
    """Gives one peer a smaller shard for a few steps. A leader does this at most once, and only if the exchanges take much of the time.

    Attributes:
        peer: The peer whose next shard must be smaller, or None.
    """

    def __init__(self) -> None:
        self.peer: int | None = None
        self._usual: list[tuple[Gradients, float]] = []  # with the duration of the step without its exchange
        self._smaller: list[Gradients] = []

    def speeds_to_plan(self, speeds: Mapping[int, float]) -> dict[int, float]:
        return {peer: speed * SMALLER if peer == self.peer else speed for peer, speed in speeds.items()}

    def add_usual(self, gradients: Gradients, seconds: float, exchanging: float, fastest: int) -> None:
        """Record a step with balanced shards, which may begin the trial."""
        if self._smaller or seconds <= GAIN * (seconds - exchanging):
            self._usual.clear()
            return
        self._usual.append((gradients, max(seconds - exchanging, 0.0)))
        if len(self._usual) == TRIAL_STEPS:
            self.peer = fastest

    def add_smaller(self, gradients: Gradients) -> dict[int, float]:
        """Record a step of the trial. After the last one, return the estimate by peer, unless the shard has not become smaller."""
        assert self.peer is not None
        self._smaller.append(gradients)
        if len(self._smaller) <= TRIAL_STEPS:
            return {}
        peer, self.peer = self.peer, None
        steps, durations = zip(*self._usual, strict=True)
        samples, seconds = _typical_pass(steps, peer)
        fewer_samples, fewer_seconds = _typical_pass(self._smaller[1:], peer)
        if not 0 < fewer_samples < samples:
            return {}
        per_sample = max(seconds - fewer_seconds, 0.0) / (samples - fewer_samples)
        batch_size = median(sum(each.samples for each in step.values()) for step in steps)
        return {peer: max(median(durations), seconds) + per_sample * (batch_size - samples)}


def _typical_pass(steps: Sequence[Gradients], peer: int) -> tuple[float, float]:
    """Return the median samples and seconds of a peer, or zeros if it has missed a step."""
    if not all(peer in step for step in steps):
        return 0.0, 0.0
    return median(step[peer].samples for step in steps), median(step[peer].seconds for step in steps)
