"""Removes CPU contention from the estimated single-machine time of sharded passes.

The processes of a host can wait for each other's cores, which a plain run does not. The sharding plan needs the real durations, so only
the speedup of the whole command uses this correction.
"""

from collections import deque

from grapevine.balancing.medians import median_low
from grapevine.scripts.forward.hooks.profile.signatures import NUM_RATES


class UncontendedPasses:
    """The durations of the passes of one call signature, without the time in which they waited for a CPU core.

    Attributes:
        replicated: The seconds per input element of the recent replicated forward passes.
        forward: The total seconds of this peer's sharded forward passes.
        work: The number of their input elements.
        extrapolated: The seconds of all its sharded passes, extrapolated linearly to full batches on the fastest peer.
        estimated: The estimate for the same passes that includes contention.
    """

    def __init__(self) -> None:
        self.replicated: deque[float] = deque(maxlen=NUM_RATES)
        self.forward = self.work = self.extrapolated = self.estimated = 0.0

    @property
    def overestimate(self) -> float:
        """The seconds by which `estimated` is too long. A full batch is assumed to be at least as efficient as a shard."""
        efficiency = median_low(self.replicated) * self.work / self.forward if self.replicated and self.forward else 1.0
        return self.estimated - self.extrapolated * min(efficiency, 1.0)
