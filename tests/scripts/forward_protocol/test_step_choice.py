"""The duration of whole steps decides about sharding. The real timer and planner get the times of an imagined script."""

from collections.abc import Callable, Mapping
from dataclasses import dataclass, field

import pytest

from grapevine.scripts.forward.hooks.profile.budget import TimeBudget
from grapevine.scripts.forward.hooks.profile.step_timer import StepMode, StepTimer, StepTiming
from grapevine.scripts.forward.protocol.messages import CallCost, PeerStatus, ShardingPlan, StepCost
from grapevine.scripts.forward.protocol.planning import PlanHistory, make_plan
from tests.scripts.forward_protocol.test_planning import COST, FAST

#: By its own times, sharding this call pays.
PAYING = COST._replace(sharded_seconds=0.2, is_in_step=True)


@dataclass
class Run:
    """Two processes of one host. A step of the first one alone takes `alone` seconds, and the other times are multiples of that.

    Attributes:
        sharded: Returns the time of a sharded step by its number.
        replicated: The time while the second process computes the same step.
        catching_up: How many missed steps the second process makes up for in one step.
    """

    sharded: Callable[[int], float]
    alone: float = 0.5
    replicated: float = 1.1
    catching_up: float = 8.0
    costs: Mapping[int, CallCost] = field(default_factory=lambda: {1: PAYING, 2: PAYING})
    timer: StepTimer = field(default_factory=lambda: StepTimer(TimeBudget(0.0)))
    ways: list[StepMode] = field(default_factory=list)
    plans: list[ShardingPlan] = field(default_factory=list)

    def lost_seconds(self, num_steps: int) -> float:
        history, plan, lost, missed = PlanHistory(), ShardingPlan(), 0.0, 0.0
        for number in range(num_steps):
            way: StepMode = "sharded" if plan.throughputs else "replicated" if plan.is_worth_sharding else "alone"
            seconds = self.alone * {"sharded": self.sharded(number), "replicated": self.replicated, "alone": 1}[way]
            missed = missed + 1 if way == "alone" else max(missed - self.catching_up, 0)
            # The estimate of a sharded step is too high, as if the outer module's backward pass belonged to the inner ones.
            self.timer.add(StepTiming(way, seconds, 1.3 * self.alone if way == "sharded" else seconds))
            step = self.timer.cost(has_local_peers=True)
            counts = {"num_iterations": step.num_steps, "num_sharded": step.num_sharded}
            costs = {signature_id: cost._replace(**counts) for signature_id, cost in self.costs.items()}  # type: ignore[arg-type]
            first = PeerStatus(costs=costs, step=step)
            statuses = {0: first, 1: first._replace(is_secondary=True)}
            plan = make_plan(statuses, [0, 1] if missed < 3 else [0], FAST, plan, history)
            lost += seconds - self.alone
            self.ways.append(way)
            self.plans.append(plan)
        return lost


@pytest.mark.slow
@pytest.mark.parametrize("alone", [0.05, 0.5, 2.0])
@pytest.mark.parametrize("sharded", [1.12, 1.25])
def test_sharding_ends_if_the_steps_are_longer_although_each_call_seems_to_pay(alone: float, sharded: float) -> None:
    run = Run(lambda _: sharded, alone)
    assert run.lost_seconds(round(120 / alone)) < 0.04 * 120, "with the first measurement"
    assert run.ways.count("alone") > 0.7 * len(run.ways)
    assert run.plans[6] == ShardingPlan({}, {1: "short", 2: "short"}, False)


@pytest.mark.slow
@pytest.mark.parametrize("catching_up", [0.0, 1.0])
def test_a_process_that_catches_up_slowly_costs_no_more_than_the_budget(catching_up: float) -> None:
    run = Run(lambda _: 1.25, replicated=1.8, catching_up=catching_up)
    assert run.lost_seconds(1200) < 0.03 * 600


def test_sharding_that_pays_stays_on() -> None:
    run = Run(lambda _: 0.6)
    run.lost_seconds(400)
    assert "alone" not in run.ways
    assert run.ways.count("sharded") > 0.97 * 400


@pytest.mark.parametrize(("slow", "num_kinds"), [(range(20, 30), 2), (range(6), 1)])
def test_sharding_returns_after_a_disturbance(slow: range, num_kinds: int) -> None:
    run = Run(lambda number: 2.0 if number in slow else 0.6, costs=dict.fromkeys(range(num_kinds), PAYING))
    run.lost_seconds(60)
    assert "alone" in run.ways
    assert set(run.ways[45:]) == {"sharded"}


@pytest.mark.parametrize(("sharded", "way"), [(1.2, "alone"), (0.85, "sharded")])
def test_sharding_must_beat_one_process_with_all_threads(sharded: float, way: StepMode) -> None:
    run = Run(lambda _: sharded, alone=0.2, replicated=1.9)
    run.timer.thread_ratio = 2.0
    run.lost_seconds(100)
    assert "alone" in run.ways[:40]
    assert run.ways[50:].count(way) > 35


def test_the_times_of_the_calls_select_among_them() -> None:
    run = Run(lambda _: 0.6, costs={1: PAYING, 2: PAYING._replace(sharded_seconds=0.6)})
    run.lost_seconds(200)
    assert all(1 in plan.throughputs for plan in run.plans[:100])
    assert sum(2 in plan.throughputs for plan in run.plans) < 20


@pytest.mark.parametrize(
    ("evaluation", "is_local", "is_sharded"), [(0.05, True, False), (0.5, True, True), (0.05, False, True)]
)
def test_further_processes_keep_running_only_for_long_evaluations(
    evaluation: float, is_local: bool, is_sharded: bool
) -> None:
    status = PeerStatus(
        costs={1: PAYING._replace(is_in_step=False)}, step=StepCost(num_steps=50, evaluation=evaluation)
    )
    plan = make_plan(
        {0: status, 1: status._replace(is_secondary=is_local)}, [0, 1], FAST, ShardingPlan(), PlanHistory()
    )
    assert bool(plan.throughputs) == is_sharded
    assert plan.is_worth_sharding == (evaluation == 0.5)


def test_evaluations_and_checks_do_not_count_as_slow_steps() -> None:
    timer = StepTimer(TimeBudget(0.0))
    for step in [StepTiming("sharded", 1.0, 2.0)] * 4 + [
        StepTiming("sharded", 9.0, 9.0, checks=5.0),
        StepTiming("sharded", 9.0, 9.0, is_unusual=True),
    ] * 5:
        timer.add(step)
    assert timer.cost(has_local_peers=False)[:2] == (2.0, 1.0)


def test_one_slow_step_alone_does_not_make_sharding_pay() -> None:
    timer = StepTimer(TimeBudget(0.0))
    for step in [StepTiming("sharded", 1.2, 1.0)] * 4 + [StepTiming("alone", 3.0, 3.0)] * 2:
        timer.add(step)
    assert timer.cost(has_local_peers=True)[:2] == (1.0, 1.2)


def test_steps_alone_correct_the_estimate_of_the_speedup() -> None:
    run = Run(lambda _: 1.25)
    run.lost_seconds(40)
    assert run.timer.overestimate == pytest.approx(0.3 * run.alone)
