"""Times whole steps, sharded and replicated, and charges the time that sharding loses to the budget."""

from __future__ import annotations

import math
from collections import deque
from typing import Final, Literal, NamedTuple, TypeAlias

from grapevine.balancing.medians import median_low
from grapevine.protocols.shared_calls.messages import StepCost
from grapevine.protocols.shared_calls.planning import EVALUATION_SHARE
from grapevine.protocols.shared_calls.retries import SHARED_LAPS, WHOLE_LAPS
from grapevine.script.shared_calls.profile.budget import TimeBudget
from grapevine.script.shared_calls.profile.laps import NUM_LAPS

#: The processes of a host slow each other down. Until that is measured, a step alone counts as this fraction of a replicated one.
CONTENTION: Final = 0.85
#: A process that would get more threads alone tries that after this many steps, as soon as the budget covers a few more.
THREADS_STEP: Final = 32
THREADS_COST: Final = 6
#: A step is not measured if checks take more than this fraction of it.
CHECKS: Final = 0.1
#: This many unsharded steps must be measured before they can outweigh the estimate, so that one slow step changes nothing.
WARM_STEPS: Final = 3
#: The speedup is corrected by a measurement of at least this many steps.
RELIABLE_STEPS: Final = 5

#: "replicated": other processes of this host have computed the same step. "alone": they were idle, or there are none.
Way: TypeAlias = Literal["sharded", "replicated", "alone"]


class Step(NamedTuple):
    """One step.

    Attributes:
        seconds: Its duration, including everything that the script has done since the step before.
        estimate: Its calculated duration on the fastest peer alone.
        work: The number of input elements of its outermost calls.
        checks: The seconds of its shardability checks.
        is_unusual: Whether it contains calls that most steps do not have.
        evaluation: The seconds of those among them that can be sharded.
    """

    way: Way
    seconds: float
    estimate: float
    work: float = 1.0
    checks: float = 0.0
    is_unusual: bool = False
    evaluation: float = 0.0


class _Pace(NamedTuple):
    """The medians of `Step.seconds` and `Step.estimate` for a unit of work."""

    seconds: float
    estimate: float
    num_steps: int


class StepTimer:
    """Measures the fields of `StepCost`.

    Attributes:
        budget: The time budget for checks and experiments.
        thread_ratio: This process gets this many times as many threads while the others of its host are idle.
    """

    def __init__(self, budget: TimeBudget) -> None:
        self.budget = budget
        self.thread_ratio = 1.0
        self._paces: dict[Way, _Pace] = {}
        self._run: deque[Step] = deque(maxlen=NUM_LAPS)  # the last measured steps, all of one way
        self._way: Way | None = None  # of the last step
        self._is_warm = False  # whether unsharded steps were measured after sharded ones
        self._num_steps = self._num_sharded = 0
        self._elapsed = self._evaluation = 0.0

    def add(self, step: Step) -> None:
        """Record a step. The first one of another way is not measured, because new shapes are slow and peers catch up."""
        self._num_steps += 1
        self._num_sharded += step.way == "sharded"
        self._elapsed += step.seconds
        self._evaluation += step.evaluation
        self._pay(step)
        if step.way == self._way and not step.is_unusual and step.checks <= CHECKS * step.seconds:
            self._measure(step)
        self._way = step.way

    def _pay(self, step: Step) -> None:
        """Charge the time that the step has lost to the budget, or refund what it has saved."""
        if step.way != "alone" and not step.is_unusual and (pace := self._unsharded_pace()):
            self.budget.lose(self._elapsed, step.seconds - step.checks - pace * step.work)

    def _measure(self, step: Step) -> None:
        if self._run and self._run[-1].way != step.way:
            self._run.clear()
        self._run.append(step)
        if len(self._run) + 1 < (SHARED_LAPS if step.way == "sharded" else WHOLE_LAPS):
            return
        self._paces[step.way] = _Pace(
            median_low((each.seconds - each.checks) / each.work for each in self._run),
            median_low(each.estimate / each.work for each in self._run),
            len(self._run),
        )
        self._is_warm |= step.way != "sharded" and self._num_sharded > 0 and len(self._run) >= WARM_STEPS
        if step.way == "alone":
            self._paces.pop("replicated", None)

    def _unsharded_pace(self) -> float:
        """Return the seconds for a unit of work without sharding, or 0. The first steps are slow, so the estimate limits them."""
        paces = [pace.seconds for way, pace in self._paces.items() if way != "sharded"]
        if not self._is_warm and "sharded" in self._paces:
            paces.append(self._paces["sharded"].estimate)
        return min(paces, default=0.0)

    def cost(self, *, has_company: bool) -> StepCost:
        """Return the measurements. has_company: whether this host has other processes."""
        work = self._run[-1].work if self._run else 0.0
        replicated = work * self._unsharded_pace()
        sharded = work * self._paces["sharded"].seconds if "sharded" in self._paces else 0.0
        evaluation = self.evaluation_share
        credit = self.budget.credit(self._elapsed)
        # If this hope is wrong, the other processes are idle for a few steps, which measure the true duration.
        if has_company and "alone" not in self._paces and evaluation < EVALUATION_SHARE:
            can_try_threads = self._num_steps >= THREADS_STEP and credit >= THREADS_COST * (sharded or math.inf)
            replicated *= CONTENTION / (self.thread_ratio if can_try_threads else 1)
        return StepCost(replicated, sharded, self._num_steps, self._num_sharded, credit, evaluation)

    @property
    def evaluation_share(self) -> float:
        """The fraction of the time in evaluations that can be sharded."""
        return self._evaluation / self._elapsed if self._elapsed else 0.0

    @property
    def overestimate(self) -> float:
        """By how many seconds `Step.estimate` of a sharded step exceeds that of a step alone, for a unit of work."""
        sharded, alone = self._paces.get("sharded"), self._paces.get("alone")
        if sharded is None or alone is None or alone.num_steps < RELIABLE_STEPS:
            return 0.0
        return max(sharded.estimate - alone.estimate, 0.0)
