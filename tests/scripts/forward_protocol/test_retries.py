"""Sharing that was slower than whole calls is tried again, soon and cheaply."""

from collections.abc import Callable

import pytest

from grapevine.scripts.forward.protocol.messages import CallCost, PeerStatus, ShardingPlan
from grapevine.scripts.forward.protocol.planning import NetworkEstimate, PlanHistory, make_plan
from tests.scripts.forward_protocol.schedule import Schedule, check, prepare
from tests.scripts.forward_protocol.script import Job, Script
from tests.scripts.forward_protocol.test_planning import COST, FAST, SLOW


@pytest.mark.slow
@pytest.mark.parametrize("factor", [2.2, 4.0])
@pytest.mark.parametrize("first", [2, 20])
def test_calls_are_shared_again_soon_after_five_slow_steps(
    monkeypatch: pytest.MonkeyPatch, first: int, factor: float
) -> None:
    compute, slow = Script.compute, range(first, first + 5)
    monkeypatch.setattr(
        Script,
        "compute",
        lambda self, passes: compute(self, passes * factor ** (self.communicator.profiler.steps in slow)),
    )
    simulation = prepare(Schedule(Job(steps=60, validate_every=99), (1.0, 1.0)))
    simulation.run(200)
    for process in simulation.processes:
        check(simulation, process)
        assert set(range(slow.stop + 8, 60)) <= set(process.script.shared_at)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("slots", "slow", "factor", "loading"),
    [((0, 1), range(21, 30), 6, 0.002), ((1,), range(3), 20, 0.002), ((1,), range(10, 50), 20, 0.18)],
)
def test_a_resting_process_shares_again_after_it_was_slow(
    monkeypatch: pytest.MonkeyPatch, slots: tuple[int, ...], slow: range, factor: int, loading: float
) -> None:
    def compute(self: Script, passes: float, usual: Callable[[Script, float], None] = Script.compute) -> None:
        usual(self, passes * factor ** (self.communicator.slot in slots and self.communicator.profiler.steps in slow))

    monkeypatch.setattr(Script, "compute", compute)
    simulation = prepare(Schedule(Job(steps=200, loading=loading, validate_every=999), (1.0, 1.0), num_copies=1))
    simulation.run(400)
    assert len(set(simulation.processes[1].script.shared_at) - set(range(160))) > 35


@pytest.mark.slow
def test_a_retry_waits_once_for_a_slower_machine_that_is_behind(monkeypatch: pytest.MonkeyPatch) -> None:
    compute = Script.compute
    monkeypatch.setattr(Script, "compute", lambda self, passes: compute(self, passes * (1 if passes in (1, 2) else 3)))
    simulation = prepare(Schedule(Job(steps=200, validate_every=999), (2.0, 1.0)))
    simulation.run(200)
    slow, fast = (set(each.script.shared_at) for each in simulation.processes)
    assert max(slow) > 10
    assert len(fast - slow) <= 1


@pytest.mark.slow
@pytest.mark.parametrize("accumulation", [1, 3])
def test_nobody_waits_for_a_process_that_begins_to_rest(monkeypatch: pytest.MonkeyPatch, accumulation: int) -> None:
    compute = Script.compute
    monkeypatch.setattr(Script, "compute", lambda self, passes: compute(self, passes * (1 if passes in (1, 2) else 9)))
    simulation = prepare(
        Schedule(Job(steps=40, accumulation=accumulation, validate_every=999), (1.0, 1.0), num_copies=1)
    )
    simulation.run(900)
    first, copy = (each.communicator.profiler.breakdown.read()["waiting"] for each in simulation.processes)
    assert first < 2 < copy


@pytest.mark.slow
@pytest.mark.parametrize("slowness", [4.0, 10.0])
def test_the_wait_for_a_straggler_does_not_count_as_the_link(slowness: float) -> None:
    def link_seconds(slowest: float) -> float:
        simulation = prepare(Schedule(Job(steps=12, validate_every=999), (1.0, 1.0, slowest)))
        simulation.run(200)
        return simulation.processes[0].communicator.profiler.breakdown.read()["link results"]

    assert link_seconds(slowness) < 1.5 * link_seconds(1.0)


def shared_calls(cost: CallCost, num_calls: int, network: NetworkEstimate = FAST) -> list[int]:
    """Return which calls two machines share if their measurements never change."""
    history = PlanHistory()
    plan, shared = ShardingPlan(), list[int]()
    for number in range(num_calls):
        status = PeerStatus(costs={1: cost._replace(num_iterations=5 + number, num_sharded=5 + len(shared))})
        plan = make_plan({0: status, 1: status}, [0, 1], network, plan, history)
        shared += [number] * bool(plan.throughputs)
    return shared


def test_retries_that_take_twice_as_long_go_on_but_cost_little() -> None:
    shared = shared_calls(COST._replace(sharded_seconds=0.6), 2400)
    assert shared[0] < 8
    assert shared[-1] > 1800
    assert len(shared) < 0.015 * 2400


def test_whole_calls_are_tried_again_within_one_percent_of_the_time() -> None:
    assert 4 <= 1000 - len(shared_calls(COST._replace(sharded_seconds=0.15), 1000)) <= 10


def test_no_whole_call_is_tried_if_a_machine_lacks_the_memory() -> None:
    assert len(shared_calls(COST._replace(sharded_seconds=0.15, max_rows=60), 1000)) == 1000


@pytest.mark.slow
@pytest.mark.parametrize("delay", [0.002, 0.005])
def test_sharding_ends_if_whole_calls_were_only_slow_at_first(monkeypatch: pytest.MonkeyPatch, delay: float) -> None:
    """As on a GPU that a batch does not fill, a shard takes as long as a whole batch."""
    compute = Script.compute
    monkeypatch.setattr(
        Script, "compute", lambda self, _: compute(self, 1 if self.communicator.profiler.steps > 1 else 9)
    )
    simulation = prepare(Schedule(Job(steps=300, validate_every=999), (1.0, 1.0), delay=delay))
    simulation.run(200)
    shared = set(simulation.processes[0].script.shared_at)
    assert 4 <= len(shared) <= 36


def test_a_link_that_is_known_to_be_too_slow_gets_no_retry() -> None:
    assert not shared_calls(COST, 100, SLOW)
