"""Scripts with faults in virtual time. `python -m tests.virtual --scripts` tries more seeds."""

from dataclasses import replace

import pytest

from grapevine.channel.events import WeightsLost
from tests.nightly import nightly_except
from tests.scripts.forward_protocol.schedule import (
    LARGE,
    Fault,
    Schedule,
    alone,
    check,
    checksum,
    draw,
    prepare,
    simulate,
)
from tests.scripts.forward_protocol.script import USED, Job
from tests.scripts.forward_protocol.simulation import Simulation

JOB = Job(steps=50)
THREE = (1.0, 1.0, 1.0)
sizes = pytest.mark.parametrize("job", [JOB, replace(JOB, size=LARGE)], ids=["small sums", "large sums"])


def outcomes(simulation: Simulation) -> list[str]:
    return [each.outcome for each in simulation.processes]


@pytest.mark.slow
@pytest.mark.parametrize("seed", nightly_except([*range(20), 33, 85], *range(4), 33, 85))
def test_random_faults_leave_the_weights_and_figures_of_one_machine(seed: int) -> None:
    simulate(draw(seed))


@pytest.mark.slow
def test_a_seed_repeats_its_run() -> None:
    assert checksum(simulate(draw(3))) == checksum(simulate(draw(3)))


@pytest.mark.slow
@sizes
def test_three_machines_are_more_than_twice_as_fast(job: Job) -> None:
    assert simulate(Schedule(job, THREE)).now < alone(job).trained_at / 2


@sizes
@pytest.mark.slow
@pytest.mark.parametrize("kind", ["pause", "pause script"])
@pytest.mark.parametrize("slot", [0, pytest.param(2, marks=pytest.mark.nightly)], ids=["leader", "follower"])
def test_a_pause_costs_the_others_less_than_the_pause(job: Job, kind: str, slot: int) -> None:
    two = simulate(Schedule(job, (1.0, 1.0))).now
    simulation = simulate(Schedule(job, THREE, (Fault(1.5, kind, slot, 2.0),)))
    assert outcomes(simulation) == ["right"] * 3
    assert simulation.processes[1].trained_at < two + 1.0
    assert simulation.processes[slot].script.shared_at[-1] == job.steps - 1


@pytest.mark.slow
@sizes
def test_a_late_machine_fast_forwards_and_takes_part(job: Job) -> None:
    simulation = simulate(Schedule(job, (1.0,), (Fault(3.0, "join", 1),)))
    assert outcomes(simulation) == ["right"] * 2
    assert any("this peer fast-forwarded" in line for line in simulation.notices)
    assert simulation.processes[1].script.shared_at[0] < 30
    assert simulation.processes[1].script.shared_at[-1] == job.steps - 1


@pytest.mark.slow
def test_a_machine_that_is_still_behind_at_the_end_gets_the_final_state() -> None:
    job = replace(JOB, loading=0.05)
    simulation = simulate(Schedule(job, (1.0,), (Fault(alone(job).trained_at - 1, "join", 1),)))
    assert outcomes(simulation) == ["right"] * 2
    assert not simulation.processes[1].script.shared_at


@pytest.mark.slow
def test_finished_machines_wait_for_one_that_may_have_begun_a_fast_forward() -> None:
    """Its script gives up the weights after a reply, and pauses before it tells its daemon."""
    job = Job(steps=20, size=LARGE, loading=0.03, validate_every=99)
    faults = Fault(0.8, "join", 2), Fault(1.1, "pause script", 2, 0.5), Fault(1.62, "pause script", 2, 3.0)
    assert outcomes(simulate(Schedule(job, (1.0, 1.0), faults))) == ["right"] * 3


@pytest.mark.slow
def test_a_fast_forward_ends_with_an_error_if_the_weights_are_lost() -> None:
    simulation = simulate(Schedule(replace(JOB, loading=0.05), (1.0,), (Fault(6, "join", 1), Fault(7.5, "kill", 0))))
    assert outcomes(simulation) == ["killed", str(WeightsLost())]


@pytest.mark.slow
@pytest.mark.parametrize("at", [3.2, 3.5])
def test_a_donor_whose_script_hangs_is_replaced(at: float) -> None:
    faults = Fault(3.0, "join", 2), Fault(at, "pause script", 0, 25.0)
    simulation = simulate(Schedule(replace(JOB, steps=70), (1.0, 1.0), faults))
    assert simulation.processes[2].trained_at < 20
    assert simulation.processes[2].outcome == "right"


@sizes
@pytest.mark.slow
def test_both_sides_of_a_partition_go_on_and_share_calls_again(job: Job) -> None:
    simulation = simulate(Schedule(job, (1.0,) * 4, (Fault(1.0, "partition", 0, 1.5, 0b0011),)))
    assert outcomes(simulation) == ["right"] * 4
    assert all(each.script.shared_at[-1] == job.steps - 1 for each in simulation.processes)


@pytest.mark.slow
def test_a_full_log_does_not_slow_the_cluster() -> None:
    job = replace(JOB, size=1000, result_bytes=2000)
    assert simulate(Schedule(job, THREE, log_bytes=40_000)).now < 1.05 * simulate(Schedule(job, THREE)).now


@pytest.mark.slow
def test_a_machine_that_comes_too_late_for_the_log_trains_alone() -> None:
    simulation = simulate(Schedule(JOB, (1.0,), (Fault(6.0, "join", 1),), log_bytes=20_000))
    assert outcomes(simulation) == ["right"] * 2
    assert any("peer 1 joined too late" in line for line in simulation.notices)


def test_further_processes_rest_if_no_call_is_worth_sharing() -> None:
    simulation = simulate(Schedule(replace(JOB, forward=0.0005), THREE, num_copies=2))
    assert outcomes(simulation) == ["right", "needless", "needless"]


@sizes
@pytest.mark.parametrize("slot", [0, 2], ids=["leader", "follower"])
@pytest.mark.slow
def test_a_machine_with_damaged_weights_is_named_and_copies_the_state(job: Job, slot: int) -> None:
    simulation = prepare(Schedule(job, THREE))
    simulation.at(1.5, lambda: simulation.running[slot].script.optimizer.weights[:USED].add_(1))
    simulation.run(20)
    assert outcomes(simulation) == ["right"] * 3
    assert sum(f"peer {slot} has different weights" in line for line in simulation.notices) == 3
    for process in simulation.processes:
        assert process.script.optimizer.weights.equal(alone(job).script.optimizer.weights)
        assert process.script.shared_at[-1] == job.steps - 1


@pytest.mark.slow
@pytest.mark.parametrize("slot", [0, 2], ids=["leader", "follower"])
def test_a_machine_with_other_data_is_named_and_contributes_nothing(slot: int) -> None:
    simulation = prepare(Schedule(JOB, THREE))
    simulation.at(0.01, lambda: setattr(simulation.running[slot].script, "data_offset", 5))
    simulation.run(20)
    assert sum(f"peer {slot} has different data" in line for line in simulation.notices) == 3
    for process in simulation.processes:
        if process.slot != slot:
            assert process.outcome == "right"
            check(simulation, process)


@pytest.mark.parametrize("slot", [0, 2], ids=["leader", "follower"])
@pytest.mark.slow
def test_the_rows_of_a_machine_that_computes_nan_are_computed_again(slot: int) -> None:
    simulation = prepare(Schedule(JOB, THREE))
    simulation.at(1.5, lambda: setattr(simulation.running[slot].script, "computes_nan", True))
    simulation.run(20)
    assert sum(f"peer {slot} computed NaN" in line for line in simulation.notices) == 3
    assert outcomes(simulation) == ["right"] * 3
    for process in simulation.processes:
        check(simulation, process)


@sizes
@pytest.mark.parametrize(
    "starting",
    [0b1, pytest.param(0b111, marks=pytest.mark.nightly), 0b11010],
    ids=["one", "the same", "one and two new ones"],
)
@pytest.mark.slow
def test_after_all_machines_were_killed_the_training_continues_from_a_checkpoint(job: Job, starting: int) -> None:
    schedule = Schedule(job, THREE, (Fault(3.0, "kill all", 0, 0.05, starting),), checkpoint_seconds=0.3)
    simulation = simulate(schedule)
    resumed = [each for each in simulation.processes[3:] if each.slot == each.machine]
    assert {each.outcome for each in resumed} == {"right"}
    assert simulation.now - 3.0 < alone(job).trained_at / 2
