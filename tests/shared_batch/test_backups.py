"""Tests that a task with common data loses no row, in virtual time. All machines must get the model of one machine."""

import random

import pytest
import torch

from tests.nightly import nightly_except
from tests.shared_batch.cluster import BATCH, Cluster, gradient_of_rows

SECONDS = 0.002


def check_model(cluster: Cluster, num_steps: int) -> None:
    """Check that each machine had the model of one machine before each of its steps, and at the end."""
    alone = [torch.zeros(3)]
    for step in range(num_steps):
        alone.append(alone[-1] - 0.1 * gradient_of_rows(alone[-1], step, range(BATCH)))
    assert cluster.is_over
    cluster.check()
    for machine in cluster.machines.values():
        assert machine.is_dead or machine.step == num_steps
        states = [*((origin.step, x) for origin, x in machine.models.items()), (machine.step, machine.x)]
        assert [step for step, x in states if abs(x[0].item() - alone[step][0].item()) > 1e-5] == []


@pytest.mark.slow
@pytest.mark.parametrize("exchange_seconds", [pytest.param(0.0, marks=pytest.mark.nightly), 0.002])
@pytest.mark.parametrize("paused", [0, 3])
def test_a_pause_costs_only_the_work_of_the_paused_machine(paused: int, exchange_seconds: float) -> None:
    def duration(pause: float) -> float:
        cluster = Cluster([SECONDS] * 4, 300, exchange_seconds=exchange_seconds, stragglers="redo")
        cluster.run(until=2)
        cluster.pause(paused, pause)
        cluster.run(until=60)
        check_model(cluster, 300)
        return cluster.now

    assert duration(5.0) - duration(0.0) < 5 / 4 + 0.8


@pytest.mark.slow
@pytest.mark.parametrize("factor", [2, 10, 100])
@pytest.mark.parametrize("num_machines", [2, 4])
def test_a_machine_that_becomes_slower_loses_no_row(num_machines: int, factor: int) -> None:
    cluster = Cluster([SECONDS] * num_machines, 200, stragglers="redo")
    cluster.run(until=1)
    cluster.machines[1].seconds *= factor
    cluster.run(until=100)
    check_model(cluster, 200)
    assert cluster.now < 200 * BATCH * SECONDS / (num_machines - 1) + 0.5


def test_a_much_slower_machine_does_not_take_over_the_rows_of_one_that_is_a_little_late() -> None:
    cluster = Cluster([20 * SECONDS, SECONDS], 50, stragglers="redo")
    cluster.run(until=4)
    before = cluster.machines[0].samples
    cluster.pause(1, 0.3)
    cluster.run(until=100)
    check_model(cluster, 50)
    assert cluster.machines[0].samples - before <= 3 * 30
    assert cluster.machines[1].samples + cluster.machines[0].samples == 50 * BATCH


# With seed 136, a request crosses a repeated gradient. With 267, the others miss that the leader resigns.
@pytest.mark.slow
@pytest.mark.parametrize("seed", nightly_except([*range(20), 136, 267], *range(4), 136, 267))
def test_random_faults_do_not_change_the_model(seed: int) -> None:
    draw = random.Random(seed)
    count, latency = draw.randint(2, 5), draw.choice((1e-4, 1e-3, 0.02))
    speeds = [SECONDS * draw.choice((1, 1, 2, 8)) for _ in range(count)]
    cluster = Cluster(speeds, 150, seed, latency, draw.random() < 0.7, draw.choice((0.0, 0.01)), stragglers="redo")
    while cluster.machines[0].step < 80 and cluster.now < 8:
        cluster.run(until=cluster.now + draw.uniform(0.0, draw.choice((0.05, 0.7))))
        slot = draw.randrange(count)
        machine = cluster.machines[slot]
        if any(each.steps.has_ended or each.has_ended for each in cluster.machines.values()):
            break
        match draw.choice(("kill", "pause", "pause", "cut", "restart", "speed")):
            case "kill" if sum(not each.is_dead for each in cluster.machines.values()) > 1:
                cluster.kill(slot)
            case "pause":
                cluster.pause(slot, draw.uniform(0.01, draw.choice((0.2, 3.0))))
            case "cut":
                cluster.disconnect(slot, (slot + 1) % count, draw.uniform(0.01, 2.0))
            case "restart" if machine.is_dead:
                cluster.add(slot, SECONDS)
            case "speed":
                machine.seconds = SECONDS * draw.choice((1, 3, 20))
    cluster.run(until=600)
    check_model(cluster, 150)
