"""A kind of call is a module with similar arguments. This module keeps what is known of each: its recipe and its costs."""

from __future__ import annotations

import math
import time
from collections import defaultdict, deque
from typing import Final

from grapevine.balancing.medians import median
from grapevine.protocols.shared_calls.messages import SMALL_BYTES, Cost, Obstacle
from grapevine.script.shared_calls.profile.doubts import Doubts
from grapevine.script.shared_calls.profile.laps import Laps
from grapevine.script.shared_calls.profile.recipe import ARGUMENTS, MIXES, ONE_ROW, UNCHECKED, Recipe
from grapevine.script.shared_calls.tensors.inventory import ReusableInventory

#: Rates are those of so many last calls.
NUM_RATES: Final = 7
#: The first call is slow, so it only counts if it takes so many seconds.
LONG_SECONDS: Final = 0.02
#: A machine without shards counts as twice as fast after so many seconds, so that it is measured again.
DOUBT_SECONDS: Final = 30.0


class Costs:
    """What the calls of a kind take. Its numbers are sums over all calls so far.

    rows, work: of the largest recent call. trained_bytes: of the gradient. forward, backward: seconds of this machine's shards.
    max_rows: as in `Cost`. whole_backward: the time of the last backward pass of whole calls, in forward passes.
    efficiency: the rate of shards as a fraction of that of whole calls."""

    def __init__(self) -> None:
        self.rows = self.work = self.trained_bytes = self.num_calls = self.num_shared = self.max_rows = 0
        self.num_sums = self.num_exchanges = self.result_bytes = self.gradient_bytes = 0.0
        self.forward = self.backward = 0.0
        self.laps = Laps()
        self.whole_backward = 0.0
        self._whole: deque[float] = deque(maxlen=NUM_RATES)
        self._shards: deque[float] = deque(maxlen=NUM_RATES)
        self._shard_at, self._num_whole = 0.0, 0  # when the last shard has ended, and the whole calls since
        self.efficiency = 1.0
        self._is_measured = False

    def add_call(self, rows: int, work: int) -> None:
        if work >= self.work or not self.num_calls % NUM_RATES:
            self.rows, self.work = rows, work

    def add_whole(self, work: float, seconds: float) -> None:
        self._whole.append(work / max(seconds, 1e-7))
        self._is_measured = len(self._whole) > 1 or seconds > LONG_SECONDS
        self._num_whole += 1
        if self._num_whole >= NUM_RATES:
            self._shards.clear()

    def add_shard(self, work: float, seconds: float) -> None:
        if time.monotonic() > self._shard_at + DOUBT_SECONDS:
            self._shards.clear()
        self._shards.append(work / max(seconds, 1e-7))
        self._shard_at, self.forward = time.monotonic(), self.forward + seconds
        self._num_whole = 0
        if (rate := self.shard_rate) and self.whole_rate:
            self.efficiency = min(rate / self.whole_rate, 1.0)

    @property
    def whole_rate(self) -> float:
        return max(self._whole) if self._is_measured else 0.0

    @property
    def shard_rate(self) -> float:
        """The first shard does not count, because a new shape is slow at first."""
        if len(self._shards) < 3:
            return 0.0
        return median(self._shards) * 2 ** min((time.monotonic() - self._shard_at) // DOUBT_SECONDS, 10)

    @property
    def factor(self) -> float:
        """The time of both passes, in forward passes."""
        return 1 + (self.backward / self.forward if self.backward and self.forward else self.whole_backward)

    @property
    def seconds(self) -> float:
        """The time of both passes of a whole call; 0: unknown. The first ones are slow, so they count as efficient as a shard."""
        whole = self.laps.paces["whole"] or (self.whole_rate and self.factor / self.whole_rate)
        if self.laps.is_warm:
            return self.work * whole
        paces = whole, self.shard_rate and self.factor / self.shard_rate
        return self.work * min(filter(None, paces), default=0.0)

    def _obstacle(self, result_bytes: float) -> Obstacle:
        """Return what has cost the shared calls the most time."""
        accounts, lost = self.laps.shared_accounts, defaultdict[Obstacle, float](float)
        lost["short"], lost["waiting"] = (
            accounts["sharing"] + accounts["shards"] * (1 - self.efficiency),
            accounts["waiting"],
        )
        lost["results" if result_bytes > SMALL_BYTES else "short"] += accounts["link results"]
        lost["gradients" if self.trained_bytes > SMALL_BYTES else "short"] += accounts["link gradients"]
        lost["codec"], lost["again"] = accounts["codec"], accounts["shards again"]
        return max(lost, key=lost.__getitem__)

    def report(self, min_rows: int, steps: int) -> Cost:
        """steps: how many the optimizers have made since the first call. Until it is measured, each one counts as one all-reduce."""
        if count := self.num_shared:
            exchanges, results, gradients = (
                (self.num_exchanges + self.num_sums) / count,
                self.result_bytes / count,
                self.gradient_bytes / count,
            )
        else:
            exchanges, results, gradients = 1.0, self.result_bytes, 0.0
        if self.trained_bytes and not self.num_sums:
            sums = min(max(steps, 1) / max(self.num_calls, 1), 1.0)
            exchanges, gradients = exchanges + sums, sums * self.trained_bytes
        return Cost(
            self.rows,
            min_rows,
            self.shard_rate or self.whole_rate,
            self.seconds,
            self.work * self.laps.paces["shared"],
            exchanges,
            results,
            gradients,
            self.max_rows,
            self.laps.count,
            self.laps.num_shared,
            self._obstacle(results),
        )


class Kind:
    """number: identifies it on all machines. label: names it for the user. recipe: None before the first trial. due: the number of the call
    with the first trial, or with the next one after an obstacle. doubts: they cause the trials of divided calls. is_whole: whether its
    backward pass needs all rows on each machine. whole_seconds: the time of its whole calls. untried_step: that of the first divided call
    since the last trial. draws: as in its first recipe with a form, on which all machines agree.
    is_first: whether it is the first kind of its module, or the first that trains.
    unchecked_seconds: the duration of a forward pass before the first check."""

    def __init__(self, number: int, label: str, first_step: int) -> None:
        self.number = number
        self.label = label
        self.first_step = self.last_step = first_step
        self.costs = Costs()
        self.recipe: Recipe | None = None
        self.due: float = 1
        self.is_first = False
        self.unchecked_seconds = 0.0
        self.doubts = Doubts()
        self.untried_step: int | None = None
        self.draws: bool | None = None
        self._pause = 1  # in calls, after the next obstacle
        self.inventory: ReusableInventory | None = None  # during a fast-forward
        self.was_tried_on_zeros = False  # in a fast-forward
        self.is_whole = False
        self.whole_seconds = 0.0
        self.outer: Kind | None = None  # the outermost module around it that can't be sharded
        self.is_in_step = False  # as in `Cost`
        self._num_steps = 0  # with such a call
        self.compressed = 1.0  # the fraction of its gradient's bytes that would remain if the user added --compress

    def add_call(self, rows: int, work: int, step: int, *, is_training: bool) -> None:
        """Record that a call begins. Without training, it ends the lap of the call before."""
        if step != self.last_step or not is_training:
            self.costs.laps.end()
        self.costs.add_call(rows, work)
        self._num_steps += step != self.last_step
        self.is_in_step = is_training or (self._num_steps > 1 and 2 * self._num_steps > step - self.first_step + 1)
        self.last_step = step

    @property
    def is_unchecked(self) -> bool:
        return self.recipe is None or self.recipe.obstacle == UNCHECKED

    def postpone(self) -> None:
        """Replicate the next calls without the check that is due. The pauses grow, because each request costs a round trip."""
        count = self.costs.num_calls
        self.due = count + 1 + count // 8 if self.is_unchecked else 2 * count
        self.recipe = self.recipe or Recipe(UNCHECKED)

    def learn(self, recipe: Recipe) -> None:
        """Record the result of a trial. An obstacle that can vanish, such as the filling of a cache, is tried again at growing intervals.
        Samples that have depended on each other once can do so again, unseen."""
        self.recipe, self.due = recipe, math.inf
        if recipe.obstacle not in ("", MIXES, ONE_ROW, ARGUMENTS):
            self.due, self._pause = self.costs.num_calls + self._pause, 4 * self._pause
        if self.draws is None and recipe.form is not None:
            self.draws = recipe.draws

    def refuse(self, obstacle: str) -> None:
        """Divide no call until the next trial, because a shard has contradicted the last one."""
        assert self.recipe is not None
        if not self.recipe.obstacle:
            self.learn(self.recipe.refused(obstacle))
