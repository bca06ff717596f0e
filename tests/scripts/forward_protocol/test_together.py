"""Healthy machines stay together, in virtual time: they divide the same calls, and drift is healed without a line."""

import random
from collections.abc import Callable, Container
from dataclasses import replace

import pytest

from tests.nightly import nightly_except
from tests.scripts.forward_protocol.schedule import LARGE, Fault, Schedule, alone, check, prepare
from tests.scripts.forward_protocol.script import USED, Job, Script
from tests.scripts.forward_protocol.simulation import Simulation

pytestmark = pytest.mark.slow

JOB = Job(steps=30, validate_every=99)
THREE = (1.0, 1.0, 1.0)


def run(schedule: Schedule, slot: int = 0, change: Callable[[Script], object] = id, at: float = 0.01) -> Simulation:
    simulation = prepare(schedule)
    simulation.at(at, lambda: change(simulation.running[slot].script))
    simulation.run(200)
    return simulation


def assert_same_figures(simulation: Simulation) -> None:
    first, *others = (each.script.figures for each in simulation.processes)
    assert all(each == first for each in others)
    assert first != alone(simulation.job).script.figures, "no call was divided"


def drift(script: Script, steps: Container[int], amount: float) -> None:
    """Change the weights and the momentum after these steps."""
    optimizer, step = script.optimizer, script.optimizer.step

    def drifting() -> None:
        step()
        if script.communicator.profiler.steps in steps:
            optimizer.weights[0] += amount
            optimizer.momentum[:USED] += 1

    optimizer.step = drifting  # type: ignore[method-assign]


@pytest.mark.parametrize("seed", nightly_except(range(20), *range(4)))
def test_all_machines_divide_the_same_calls_whenever_a_plan_arrives(seed: int) -> None:
    chance = random.Random(seed)
    slowness = (1.0, 1.0, chance.choice((1.0, 1.3, 2.0)))[: chance.randint(2, 3)]
    faults = [
        Fault(chance.uniform(0.1, 2), "pause script", chance.randrange(2), chance.uniform(0, 0.6)) for _ in range(3)
    ]
    job, delay = replace(JOB, is_noisy=True, validate_every=3), chance.choice((0.0002, 0.005))
    assert_same_figures(run(Schedule(job, slowness, tuple(faults), delay=delay, seed=seed)))


@pytest.mark.parametrize("slot", [0, 2], ids=["leader", "follower"])
def test_a_call_that_one_machine_refuses_is_whole_on_all(slot: int) -> None:
    simulation = run(
        Schedule(replace(JOB, is_noisy=True), THREE), slot, lambda script: setattr(script, "refused", (11, 20))
    )
    assert_same_figures(simulation)
    for process in simulation.processes:
        assert set(range(8, JOB.steps)) - set(process.script.shared_at) == {10, 19}


def test_all_machines_adopt_the_obstacle_that_one_has_found() -> None:
    schedule = Schedule(replace(JOB, is_noisy=True), THREE)
    simulation = run(
        schedule, 1, lambda script: script.communicator.profiler.signatures[0].refuse("it mixes rows"), at=1.5
    )
    assert_same_figures(simulation)
    recipes = [each.communicator.profiler.signatures[0].sharding_spec for each in simulation.processes]
    assert [each and each.obstacle for each in recipes] == ["it mixes rows"] * 3


@pytest.mark.parametrize("size", [USED, LARGE], ids=["small sums", "large sums"])
@pytest.mark.parametrize("slot", [0, 2], ids=["leader", "follower"])
def test_drift_is_healed_again_and_again_without_a_line_or_a_fast_forward(slot: int, size: int) -> None:
    simulation = run(Schedule(replace(JOB, size=size), THREE), slot, lambda script: drift(script, range(8, 27, 3), 1))
    assert not simulation.notices
    for process in simulation.processes:
        check(simulation, process)
        assert process.script.shared_at[-1] == JOB.steps - 1
        assert not process.communicator.status.loaded


def test_drift_of_any_size_is_healed_after_whole_calls() -> None:
    def change(script: Script) -> None:
        script.refused = range(10, 20)
        drift(script, [12], 100)

    simulation = run(Schedule(JOB, THREE), 0, change)
    assert not simulation.notices
    for process in simulation.processes:
        assert process.script.optimizer.weights.equal(alone(JOB).script.optimizer.weights)


def test_other_data_are_named_although_the_machine_has_drifted_before() -> None:
    simulation = prepare(Schedule(replace(JOB, steps=50), THREE))
    simulation.at(0.01, lambda: drift(simulation.running[0].script, [8], 1))
    simulation.at(2.0, lambda: setattr(simulation.running[0].script, "data_offset", 5))
    simulation.run(200)
    line = next(line for line in simulation.notices if "peer 0 has different data" in line)
    assert ["grapevine.clock()" in line, "GPU" in line, "seed" in line] == [True, False, False]
    for process in simulation.processes[1:]:
        check(simulation, process)


@pytest.mark.parametrize("has_other_data", [False, True])
def test_machines_that_share_nothing_are_named_for_their_data_and_not_for_drift(has_other_data: bool) -> None:
    def change(script: Script) -> None:
        script.data_offset = 5 * has_other_data
        drift(script, [30], 100)

    simulation = run(Schedule(replace(JOB, steps=100, forward=0.0005, loading=0.04), (1.0, 1.0)), 1, change, at=0.5)
    assert any("peers 0 and 1 have different model inputs" in line for line in simulation.notices) == has_other_data
    check(simulation, simulation.processes[0])
