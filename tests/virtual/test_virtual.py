"""Tests that peers recover from random faults, in virtual time. `python -m tests.virtual --seed SEED` repeats a failed run."""

from __future__ import annotations

import pytest

from tests.virtual.cluster import simulate
from tests.virtual.schedule import draw

#: Seeds that take little time. `make explore` runs new ones, and CI runs as many as possible in a minute.
SEEDS = (1, 5)


@pytest.mark.slow
@pytest.mark.parametrize("seed", SEEDS)
def test_peers_recover_from_faults(seed: int) -> None:
    simulate(draw(seed))


@pytest.mark.slow
def test_a_seed_gives_the_same_run_twice() -> None:
    assert simulate(draw(2)) == simulate(draw(2))


def test_a_ring_recovers_from_faults() -> None:
    simulate(draw(1000, "ring-all-reduce"))


@pytest.mark.slow
@pytest.mark.parametrize("seed", [2001, 2002])
def test_peers_that_all_reduce_large_gradients_keep_the_model_of_one_machine(
    seed: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("grapevine.daemon.shared_batches.driver.SMALL_BYTES", 0)
    monkeypatch.setattr("grapevine.daemon.task_steps.LOCAL_BYTES", 0)
    simulate(draw(seed, "shared-batch"))
