"""Sharing that was slower than whole calls is tried again, soon and cheaply."""

from __future__ import annotations

import pytest

from grapevine.calls.messages import Cost, Plan, Status
from grapevine.calls.planning import History, Network, make_plan
from tests.calls.schedule import Schedule, check, prepare
from tests.calls.script import Job, Script
from tests.calls.test_planning import COST, FAST, SLOW


@pytest.mark.slow
@pytest.mark.parametrize("factor", [2.2, 4.0])
@pytest.mark.parametrize("first", [2, 20])
def test_calls_are_shared_again_soon_after_five_slow_steps(
    monkeypatch: pytest.MonkeyPatch, first: int, factor: float
) -> None:
    compute, slow = Script.compute, range(first, first + 5)
    monkeypatch.setattr(
        Script, "compute", lambda self, passes: compute(self, passes * factor ** (self.exchanges.gain.steps in slow))
    )
    simulation = prepare(Schedule(Job(steps=60, validate_every=99), (1.0, 1.0)))
    simulation.run(200)
    for process in simulation.processes:
        check(simulation, process)
        assert set(range(slow.stop + 8, 60)) <= set(process.script.shared_at)


def shared_calls(cost: Cost, num_calls: int, network: Network = FAST) -> list[int]:
    """Return which calls two machines share if their measurements never change."""
    history: History = {}
    plan, shared = Plan(), list[int]()
    for number in range(num_calls):
        status = Status(costs={1: cost._replace(num_calls=5 + number, num_shared=5 + len(shared))})
        plan = make_plan({0: status, 1: status}, [0, 1], network, plan, history)
        shared += [number] * bool(plan.teams)
    return shared


@pytest.mark.parametrize("cost", [COST._replace(shard_rate=0.25), COST._replace(sum_seconds=0.45)])
def test_retries_that_take_twice_as_long_go_on_but_cost_little(cost: Cost) -> None:
    shared = shared_calls(cost, 1600)
    assert shared[0] < 8
    assert shared[-1] > 1000
    assert len(shared) < 0.015 * 1600


def test_a_retry_covers_whole_steps_of_accumulated_calls() -> None:
    assert len(shared_calls(COST._replace(sum_seconds=0.45, calls_per_sum=10.0), 150)) == 40


def test_a_link_that_is_known_to_be_too_slow_gets_no_retry() -> None:
    assert not shared_calls(COST, 100, SLOW)
