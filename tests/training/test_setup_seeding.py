"""Tests that the setup of a task draws its random numbers as after one seed at the top of a script."""

import random
import sys
from pathlib import Path

import numpy as np
import pytest
import torch

from grapevine.assembly.training import optimizer_of
from grapevine.options.config import validated
from grapevine.training.devices import CPU
from grapevine.training.model.replica import Replica
from grapevine.training.seeding import seeded

MODULE = "unseeded_task"
SOURCE = """
import random, numpy, torch
from torch.utils.data import random_split
from tests.training.conformance.tasks import Classifier

DRAWS = {}

def draw(part, result=None):
    DRAWS[part] = random.random(), numpy.random.rand(), torch.rand(()).item()
    return result

draw("import")

class Unseeded(Classifier):
    def __init__(self): self.parts = draw("constructor", random_split(super().train_data(), [0.5, 0.5]))
    def model(self): return draw("model") or super().model()
    def train_data(self): return draw("train_data", self.parts[0])
    def test_data(self): return draw("test_data", self.parts[1])
    def optimizer(self, *args): return draw("optimizer", super().optimizer(*args))
"""


@pytest.fixture(autouse=True)
def task_module(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / f"{MODULE}.py").write_text(SOURCE)
    monkeypatch.syspath_prepend(tmp_path)


def draw() -> tuple[float, ...]:
    return random.random(), np.random.rand(), torch.rand(()).item()


def draws_of_peer(seed: int, secret: int | None = None) -> dict[str, tuple[float, ...]]:
    """Return the numbers that each part of the setup draws in a new process."""
    replica = Replica.load(f"{MODULE}:Unseeded", seed, secret).check()
    optimizer_of(validated({"algorithm": "dpsgd"}), replica, replica.model.vector.clone())
    return {**sys.modules.pop(MODULE).DRAWS}


@pytest.mark.parametrize("seed", [0, 1])
def test_all_peers_draw_the_same_numbers_and_no_part_repeats_another(seed: int) -> None:
    first = draws_of_peer(seed)
    draw()
    assert draws_of_peer(seed) == first
    assert [len({*numbers}) for numbers in zip(*first.values(), strict=True)] == [6, 6, 6]


def test_the_seed_changes_everything_after_the_import() -> None:
    first, second = draws_of_peer(0), draws_of_peer(1)
    assert {part for part in first if {*first[part]} & {*second[part]}} == {"import"}


def test_private_sites_have_the_same_model_but_their_own_data() -> None:
    first, second = draws_of_peer(0, secret=1), draws_of_peer(0, secret=2)
    assert {part for part in first if {*first[part]} & {*second[part]}} == {"import", "constructor", "model"}


def test_the_setup_leaves_the_global_generators_unchanged() -> None:
    with seeded(5, CPU):
        expected = draw()
    with seeded(5, CPU):
        draws_of_peer(0)
        assert draw() == expected
