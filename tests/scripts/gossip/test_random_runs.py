"""Tests seeded random combinations of algorithms, closing policies and data. Each run must end, with the same model on all machines."""

import random
from pathlib import Path

import pytest

from tests.scripts.gossip.runs import check_same_model, run_local
from tests.scripts.machines import Start

#: The usual outer momentum overshoots in so few rounds.
WITH_ROUNDS = (
    "dpsgd",
    "matcha",
    "ring-all-reduce",
    "choco-sgd",
    "sync-sgd",
    "noloco --outer-momentum 0.3",
    "diloco --outer-momentum 0.3",
)


@pytest.mark.processes
@pytest.mark.nightly
@pytest.mark.parametrize("seed", range(40))
def test_a_run_ends_with_one_model(seed: int, machine: Start, tmp_path: Path) -> None:
    chance = random.Random(seed)
    options = f"--algorithm {(algorithm := chance.choice([*WITH_ROUNDS, 'ad-psgd', 'relay']))}"
    if algorithm in WITH_ROUNDS:
        options += f" --closing {chance.choice(['first', 'first', 'barrier', 'deadline', 'quorum'])}"
        options += (
            f" --local-steps {chance.choice([1, 1, 4, 7])} --in-flight {chance.choice(['carry', 'carry', 'drain'])}"
        )
    has_own_data = chance.random() < 0.5
    options += " --partition own" * has_own_data + " --checkpoint saved --checkpoint-every 0.1" * (
        chance.random() < 0.3
    )
    arguments = (
        f"sample={chance.choice([0, 0.0005])} slow={chance.randint(-1, 1)} more={has_own_data * chance.randint(0, 3)}"
    )
    options += " --split loader" * (not has_own_data and chance.random() < 0.5)
    check_same_model(run_local(machine, tmp_path, chance.randint(2, 4), options, arguments), error=0.9)
