"""Tests the rules for scripts, in virtual time. A step waits for every machine that sends heartbeats. A script that ends only leaves."""

import pytest
import torch

from grapevine.shared_batch.leading.deadlines import NO_HEARTBEAT_SECONDS
from grapevine.shared_batch.rules import Rules
from grapevine.shared_batch.steps import Steps
from tests.shared_batch.cluster import BATCH, Cluster

SECONDS = 0.005


def scripts(num_machines: int, num_steps: int = 100, exchange_seconds: float = 0.0) -> Cluster:
    return Cluster([SECONDS] * num_machines, num_steps, exchange_seconds=exchange_seconds, stragglers="wait")


def longest_pause(cluster: Cluster, slots: tuple[int, ...], seconds: float) -> float:
    """Run the cluster for so many seconds. Return the longest time in which one of these machines made no step."""
    last, longest, until = dict.fromkeys(slots, (-1, 0.0)), 0.0, cluster.now + seconds
    while cluster.now < until:
        cluster.run(until=cluster.now + 0.01)
        for slot in slots:
            if cluster.machines[slot].step != last[slot][0]:
                last[slot] = cluster.machines[slot].step, cluster.now
            longest = max(longest, cluster.now - last[slot][1])
    return longest


@pytest.mark.slow
@pytest.mark.parametrize("slow", [0, 2])
def test_a_step_waits_for_a_costly_part(slow: int) -> None:
    cluster = scripts(3)
    cluster.run(until=2)
    cluster.machines[slow].seconds *= 500
    cluster.run(until=2.2)
    cluster.machines[slow].seconds /= 500
    cluster.run(until=200)
    cluster.check()
    assert cluster.now > 50
    assert sum(cluster.weights.values()) == 100 * BATCH
    assert [len(machine.models) for machine in cluster.machines.values()] == [100] * 3


@pytest.mark.slow
@pytest.mark.parametrize("exchange_seconds", [0.0, 0.01])
@pytest.mark.parametrize("at", [2.0, 2.03, 2.06, 2.09])
@pytest.mark.parametrize(("frozen", "healthy"), [(0, (1, 2)), (2, (0, 1))])
def test_the_others_go_on_together_if_a_machine_freezes(
    frozen: int, healthy: tuple[int, int], at: float, exchange_seconds: float
) -> None:
    cluster = scripts(3, exchange_seconds=exchange_seconds)
    cluster.run(until=at)
    cluster.pause(frozen, 100.0)
    assert longest_pause(cluster, healthy, 5.0) < NO_HEARTBEAT_SECONDS + 0.2
    assert [len(cluster.machines[slot].models) for slot in healthy] == [cluster.machines[i].step for i in healthy]


def test_a_new_leader_makes_its_first_step_with_the_other_machines() -> None:
    cluster = scripts(3)
    cluster.run(until=2)
    cluster.pause(0, 100.0)
    cluster.run(until=5)
    assert min(cluster.weights.values()) > 0.6 * BATCH


@pytest.mark.slow
@pytest.mark.parametrize("ending", [(0,), (2,), (0, 1), (1, 2)])
def test_a_script_that_ends_early_only_leaves(ending: tuple[int, ...]) -> None:
    cluster = scripts(3)
    for slot in ending:
        cluster.machines[slot].num_steps = 20
    cluster.run(until=3)
    for slot in ending:
        assert not cluster.machines[slot].steps.is_needed
        cluster.kill(slot)
    cluster.run(until=100)
    assert {machine.step for machine in cluster.machines.values() if not machine.is_dead} == {100}


@pytest.mark.slow
def test_the_resting_machines_get_the_model_of_the_last_script() -> None:
    cluster = Cluster([2e-5] * 3, num_steps=2000, latency=5e-3, stragglers="wait")
    cluster.run(until=100)
    first, *others = cluster.machines.values()
    assert all(len(machine.models) < 100 and torch.equal(machine.x, first.x) for machine in others)


@pytest.mark.parametrize(("ending", "other_steps"), [(0, 20), (1, 100)])
def test_a_further_process_ends_with_the_first_one_but_not_the_other_way(ending: int, other_steps: int) -> None:
    cluster = scripts(2)
    cluster.machines[1].steps = Steps(1, 2, rules=Rules(stragglers="wait", is_secondary=True))
    cluster.machines[1].steps.link_up(0, 0.0)
    cluster.machines[ending].num_steps = 20
    cluster.run(until=100)
    assert cluster.is_over
    assert cluster.machines[1 - ending].step == other_steps
