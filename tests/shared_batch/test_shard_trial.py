"""Tests that peers keep sharing the batches of a task only if that is faster, also if a smaller shard saves little time."""

import pytest

from tests.shared_batch.cluster import BATCH, Cluster

STEPS, SAMPLE_SECONDS = 200, 0.001


def trained(num_peers: int, full_samples: int, exchange_seconds: float) -> Cluster:
    """Return a finished run on devices that need `full_samples` to be fully used."""
    cluster = Cluster([SAMPLE_SECONDS] * num_peers, STEPS, exchange_seconds=exchange_seconds)
    cluster.min_samples = full_samples
    cluster.run()
    cluster.check()
    assert [*cluster.weights.values()] == [BATCH] * STEPS
    return cluster


@pytest.mark.parametrize("num_peers", [2, 4, 8])
def test_peers_that_a_shard_does_not_fill_are_hardly_slower_than_one_alone(num_peers: int) -> None:
    cluster = trained(num_peers, full_samples=BATCH, exchange_seconds=0.04)
    assert cluster.now < 1.1 * STEPS * BATCH * SAMPLE_SECONDS


@pytest.mark.parametrize("num_peers", [2, 4, 8])
def test_the_trial_costs_little_if_the_shards_fill_the_devices(num_peers: int) -> None:
    cluster = trained(num_peers, full_samples=1, exchange_seconds=0.02)
    assert cluster.num_copies == num_peers - 1  # only those of the start
    assert cluster.now < 1.03 * STEPS * (BATCH / num_peers * SAMPLE_SECONDS + 0.02)


def test_the_peers_return_for_good_if_the_estimate_was_too_low() -> None:
    """A shard takes as long as a smaller one, but a whole batch takes eight times as long."""
    cluster = trained(8, full_samples=BATCH // 8, exchange_seconds=0.02)
    assert cluster.num_copies == 2 * 7
    assert cluster.now < 1.15 * STEPS * (BATCH / 8 * SAMPLE_SECONDS + 0.02)
