"""Times complete training steps, sharded and unsharded, and charges any time that sharding loses to the time budget."""

import math
from collections import deque
from typing import Final, Literal, NamedTuple

from grapevine.balancing.medians import median_low
from grapevine.scripts.forward.hooks.profile.budget import TimeBudget
from grapevine.scripts.forward.hooks.profile.call_timer import NUM_TIMINGS
from grapevine.scripts.forward.protocol.messages import StepCost
from grapevine.scripts.forward.protocol.planning import EVALUATION_SHARE
from grapevine.scripts.forward.protocol.retries import REPLICATED_ITERATIONS, SHARDED_ITERATIONS

#: Peers on one host slow each other down. Until it is measured, a step alone is assumed to take this fraction of a replicated one.
CONTENTION: Final = 0.85
#: A peer that would get more threads alone tries that after THREADS_STEP steps, once the budget covers THREADS_COST more steps.
THREADS_STEP: Final = 32
THREADS_COST: Final = 6
#: A step is not measured if checks take more than this fraction of it.
CHECKS: Final = 0.1
#: This many unsharded steps must be measured before they can outweigh the estimate, so that one slow step changes nothing.
WARM_STEPS: Final = 3
#: The speedup estimate is corrected only after this many steps alone were measured.
RELIABLE_STEPS: Final = 5

#: "replicated": other peers on this host computed the same step. "alone": they were idle, or there are none.
StepMode = Literal["sharded", "replicated", "alone"]


class StepTiming(NamedTuple):
    """The timing of one training step.

    Attributes:
        way: Whether the step was sharded, replicated or computed alone.
        seconds: Its duration, including everything that the script did since the previous step.
        estimate: Its estimated duration on the fastest peer alone.
        work: The number of input elements of its outermost forward passes.
        checks: The seconds of its shardability checks.
        is_unusual: Whether it contains forward passes that most steps do not have, such as an evaluation.
        evaluation: The seconds of those unusual forward passes that can be sharded.
    """

    way: StepMode
    seconds: float
    estimate: float
    work: float = 1.0
    checks: float = 0.0
    is_unusual: bool = False
    evaluation: float = 0.0


class _MedianTiming(NamedTuple):
    """The medians of `StepTiming.seconds` and `StepTiming.estimate` per input element, over `num_steps` steps."""

    seconds: float
    estimate: float
    num_steps: int


class StepTimer:
    """Compares sharded with unsharded steps, so that the leader can decide whether sharding is faster overall.

    Attributes:
        budget: The time budget for checks and experiments.
        thread_ratio: The factor by which this peer's thread count grows while the other peers on its host are idle.
        is_warm: Whether unsharded steps were measured after sharded ones.
    """

    def __init__(self, budget: TimeBudget) -> None:
        self.budget = budget
        self.thread_ratio = 1.0
        self._paces: dict[StepMode, _MedianTiming] = {}
        self._recent: deque[StepTiming] = deque(maxlen=NUM_TIMINGS)  # the last measured steps, all in the same mode
        self._last_mode: StepMode | None = None  # the mode of the last step
        self.is_warm = False
        self._num_steps = 0
        self._num_sharded = 0
        self._elapsed = 0.0
        self._evaluation = 0.0

    def add(self, step: StepTiming) -> None:
        """Record a step. The first one in a new mode is not measured, because new shapes are slow and peers catch up."""
        self._num_steps += 1
        if step.way == "sharded":
            self._num_sharded += 1
        self._elapsed += step.seconds
        self._evaluation += step.evaluation
        self._charge_budget(step)
        if step.way == self._last_mode and not step.is_unusual and step.checks <= CHECKS * step.seconds:
            self._measure(step)
        self._last_mode = step.way

    def _charge_budget(self, step: StepTiming) -> None:
        """Charge the time that the step has lost to the budget, or refund what it has saved."""
        if step.way == "alone" or step.is_unusual:
            return
        if pace := self._unsharded_pace():
            self.budget.lose(self._elapsed, step.seconds - step.checks - pace * step.work)

    def _measure(self, step: StepTiming) -> None:
        """Update the medians of the step's mode."""
        if self._recent and self._recent[-1].way != step.way:
            self._recent.clear()
        self._recent.append(step)
        if len(self._recent) + 1 < (SHARDED_ITERATIONS if step.way == "sharded" else REPLICATED_ITERATIONS):
            return
        self._paces[step.way] = _MedianTiming(
            median_low([(each.seconds - each.checks) / each.work for each in self._recent]),
            median_low([each.estimate / each.work for each in self._recent]),
            len(self._recent),
        )
        if step.way != "sharded" and self._num_sharded > 0 and len(self._recent) >= WARM_STEPS:
            self.is_warm = True
        if step.way == "alone":
            self._paces.pop("replicated", None)

    def _unsharded_pace(self) -> float:
        """Return the seconds per input element without sharding, or 0. The estimate caps the slow measurements during warm-up."""
        paces = [pace.seconds for way, pace in self._paces.items() if way != "sharded"]
        if not self.is_warm and "sharded" in self._paces:
            paces.append(self._paces["sharded"].estimate)
        return min(paces, default=0.0)

    def cost(self, *, has_local_peers: bool) -> StepCost:
        """Return the step timings for the leader. `has_local_peers` is whether this host runs other peers."""
        work = self._recent[-1].work if self._recent else 0.0
        replicated = work * self._unsharded_pace()
        sharded = work * self._paces["sharded"].seconds if "sharded" in self._paces else 0.0
        evaluation = self.evaluation_share
        credit = self.budget.credit(self._elapsed)
        # Be optimistic about training alone. If that is wrong, the other peers are idle for a few steps, which measure the true time.
        if has_local_peers and "alone" not in self._paces and evaluation < EVALUATION_SHARE:
            can_try_threads = self._num_steps >= THREADS_STEP and credit >= THREADS_COST * (sharded or math.inf)
            replicated *= CONTENTION / (self.thread_ratio if can_try_threads else 1)
        return StepCost(replicated, sharded, self._num_steps, self._num_sharded, credit, evaluation)

    @property
    def evaluation_share(self) -> float:
        """The fraction of the time in evaluations that can be sharded."""
        return self._evaluation / self._elapsed if self._elapsed else 0.0

    @property
    def overestimate(self) -> float:
        """The seconds per input element by which `StepTiming.estimate` of a sharded step exceeds that of a step alone."""
        sharded = self._paces.get("sharded")
        alone = self._paces.get("alone")
        if sharded is None or alone is None or alone.num_steps < RELIABLE_STEPS:
            return 0.0
        return max(sharded.estimate - alone.estimate, 0.0)
