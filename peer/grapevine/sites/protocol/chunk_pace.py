"""Decides how many chunks a step of `Gossip.chunks` has, so that a slow site keeps the pace of the fastest one.

A round can span many steps, and a message can take longer than a step. So no message ends a step. Each site publishes how long it needs
for a step with all chunks, and a slow site fits its steps into the shortest of these times. That time never depends on what a site has
left out, so the sites can't drive each other towards ever shorter steps.

A site that leaves out chunks must not get ahead. The fastest site would jump to its step, and lose whole batches.

If the sites have different classes, a slow one would leave its classes underrepresented. So all chunks run, and the sites keep the longest
of these times instead. It includes no wait, so they can't drive each other towards ever longer steps either.
"""

import math
from collections import deque
from collections.abc import Mapping
from typing import Final, NamedTuple

from grapevine.balancing.medians import median_low
from grapevine.gossip.round_closing.grace import LAG, PACE, STRAGGLING
from grapevine.members.loop_progress import LoopProgress
from grapevine.sites.channel.gossip import Pacemaker
from grapevine.sites.protocol.classes import have_different_classes

#: The times are medians of this many steps, so that a validation or a compilation does not change them.
RECENT: Final = 9
#: They count as unknown before this many steps.
MIN_MEASURED: Final = 3
#: No step of another site counts as shorter than this.
MIN_SECONDS: Final = 1e-6
#: A site extends a step to at most this many seconds.
MAX_AWAITED: Final = 300.0


class Pacemakers:
    """Finds the `Pacemaker` among the other sites that are training right now."""

    def __init__(self) -> None:
        self._seen: dict[int, Pacemaker] = {}

    def find(
        self, own: LoopProgress, others: Mapping[int, LoopProgress], now: float, record_seconds: float
    ) -> Pacemaker | None:
        """Return the fastest one, or the slowest if the classes differ. `record_seconds` is the interval of their records."""
        before, self._seen = self._seen, {}
        training = {j: each for j, each in others.items() if each.num_left == own.num_left and not each.is_skipping}
        for j, each in training.items():
            if each.step_seconds:
                at = before[j].at if j in before and before[j].step == each.steps else now
                self._seen[j] = Pacemaker(max(each.step_seconds, MIN_SECONDS), each.steps, at)
        moving = (each for each in self._seen.values() if now - each.at <= 2 * record_seconds + LAG * each.seconds)
        if not have_different_classes([own, *training.values()]):
            return min(moving, default=None)
        slowest = max(moving, default=None)
        return slowest and slowest._replace(seconds=min(slowest.seconds, MAX_AWAITED), is_awaited=True)


class _Step(NamedTuple):
    """The seconds of a step outside its chunks, those that all its chunks would take, and the fraction of them that it has finished."""

    rest: float
    chunks: float
    share: float


class ChunkPace:
    """Measures the steps of one site, and plans the next one."""

    def __init__(self) -> None:
        self._recent: deque[_Step] = deque(maxlen=RECENT)
        self._in_chunks = self._in_all_chunks = 0.0
        self._pace = self._until_due = math.inf

    @property
    def step_seconds(self) -> float:
        """The usual duration of a step with all chunks; 0 if it is unknown."""
        is_known = len(self._recent) >= MIN_MEASURED
        return median_low(each.rest + each.chunks for each in self._recent) if is_known else 0.0

    @property
    def usual_share(self) -> float:
        return sum(each.share for each in self._recent) / len(self._recent) if self._recent else 1.0

    @property
    def is_slow(self) -> bool:
        return self.step_seconds > PACE * self._pace

    def begin_step(self, step: int, pacemaker: Pacemaker | None, now: float) -> None:
        """Plan the step that follows `step` completed ones."""
        self._pace = self._until_due = math.inf
        if pacemaker is not None and not pacemaker.is_awaited and self.step_seconds:
            self._pace = pacemaker.seconds
            self._until_due = pacemaker.at + (step + 1 - pacemaker.step) * pacemaker.seconds - now

    def num_chunks(self, total: int) -> int:
        """Return how many of the `total` chunks of a loop fit into this step. Several loops in a step get the same fraction."""
        if not self.is_slow or not (chunk := median_low(each.chunks for each in self._recent) / total):
            return total
        rest = median_low(each.rest for each in self._recent)
        # If not even one chunk fits, the site misses steps anyway, and fills their time.
        num_spanned = max(math.ceil((rest + chunk) / self._pace - (PACE - 1)), 1)
        seconds = max(num_spanned * self._pace, self._until_due)
        return min(max(round((seconds - rest) / chunk), 1), total)

    def is_overdue(self, num_planned: int, total: int, seconds: float) -> bool:
        """Return whether a loop that has run for `seconds` takes much longer than both its plan and a step of the fastest site."""
        if self._pace == math.inf:
            return False
        planned = median_low(each.chunks for each in self._recent) * num_planned / total
        return seconds > STRAGGLING * max(planned, self._pace, self._until_due)

    def add_loop(self, seconds: float, fraction: float) -> None:
        """Record a loop that has run this fraction of its chunks."""
        self._in_chunks += seconds
        self._in_all_chunks += seconds / fraction

    def end_step(self, seconds: float, share: float) -> None:
        """Record a step, without the time for which it has waited for other sites."""
        self._recent.append(_Step(max(seconds - self._in_chunks, 0.0), self._in_all_chunks, share))
        self._in_chunks = self._in_all_chunks = 0.0
