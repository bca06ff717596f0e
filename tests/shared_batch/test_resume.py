"""Tests that scripts continue from the newest checkpoint of any peer, in virtual time."""

import pytest
import torch

from grapevine.shared_batch.messages import Origin
from tests.shared_batch.cluster import BATCH, Cluster, Machine

pytestmark = pytest.mark.slow


def resume(machine: Machine, step: int) -> None:
    if step:
        machine.checkpoint, machine.step, machine.x = Origin(step, 7), step, torch.full((3,), float(step))


def finish(cluster: Cluster) -> None:
    cluster.run(100)
    cluster.check()
    for machine in cluster.machines.values():
        assert machine.step == 100
        assert torch.equal(machine.x, cluster.machines[0].x)


@pytest.mark.parametrize("steps", [(50, 50, 50), (0, 50, 40), (40, 0, 50), (50, 40, 0)], ids=str)
def test_peers_start_from_the_newest_checkpoint(steps: tuple[int, ...]) -> None:
    cluster = Cluster([1e-3] * 3, 100, stragglers="wait", can_rest=False)
    for slot, step in enumerate(steps):
        resume(cluster.machines[slot], step)
    finish(cluster)
    assert cluster.weights == dict.fromkeys(range(50, 100), BATCH)
    assert cluster.num_copies == sum(step < 50 for step in steps)


@pytest.mark.parametrize("exchange_seconds", [0.0, 0.01])
@pytest.mark.parametrize("step", [3, 60])
def test_the_checkpoint_of_a_late_peer_counts_only_if_it_is_ahead(step: int, exchange_seconds: float) -> None:
    cluster = Cluster([1e-3] * 2, 100, stragglers="wait", can_rest=False, exchange_seconds=exchange_seconds)
    cluster.run(0.5)
    resume(late := cluster.add(2, 1e-3), step)
    finish(cluster)
    assert (late.checkpoint in late.models) == (step == 60) == (59 not in cluster.weights)
    assert all(cluster.weights[each] == BATCH for each in range(60, 100))
