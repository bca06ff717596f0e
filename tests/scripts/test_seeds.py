"""Generators without a seed get the same one on all machines, and nothing else changes."""

import random
import secrets
import tempfile
import uuid
from collections.abc import Callable

import numpy as np
import pytest
import torch
from torch.utils.data import DataLoader, TensorDataset

from grapevine.launch.forking import forkserver
from grapevine.scripts.runtime.seeds import common_entropy, seed_generators, seeded_numpy


def after(seed: Callable[[], object], draw: Callable[[], float]) -> float:
    seed()
    return draw()


UNSEEDED: dict[str, Callable[[], object]] = {
    "RandomState": lambda: np.random.RandomState().rand(),
    "PCG64": lambda: np.random.PCG64().random_raw(),
    "Philox": lambda: np.random.Philox().random_raw(),
    "SeedSequence": lambda: np.random.SeedSequence().entropy,
    "Random": lambda: random.Random().random(),
    "random.seed": lambda: after(random.seed, random.random),
    "numpy.seed": lambda: after(np.random.seed, np.random.rand),
    "torch.seed": lambda: after(torch.seed, lambda: torch.rand(1).item()),
}
UNIQUE: dict[str, Callable[[], object]] = {
    "secrets": lambda: secrets.randbits(64),
    "uuid": uuid.uuid4,
    "SystemRandom": lambda: random.SystemRandom().random(),
    "tempfile": lambda: next(vars(tempfile)["_RandomNameSequence"]()),
    "library": lambda: eval(compile("random.Random().random()", "site-packages/cache.py", "eval")),
}


def twice(draw: Callable[[], object], seed: int = 1) -> list[object]:
    seed_generators(0)
    with common_entropy(seed):
        return [draw(), draw()]


@pytest.mark.parametrize("draw", UNSEEDED.values(), ids=list(UNSEEDED))
def test_seeds_are_equal_on_all_machines_and_differ_between_generators_and_runs(draw: Callable[[], object]) -> None:
    assert twice(draw) == twice(draw)
    assert len({*twice(draw), *twice(draw, 2), draw()}) == 5


@pytest.mark.parametrize("draw", UNIQUE.values(), ids=list(UNIQUE))
def test_secrets_and_names_stay_unique(draw: Callable[[], object]) -> None:
    assert len({*twice(draw), *twice(draw)}) == 4


def test_seeded_numbers_stay_the_same() -> None:
    def draw() -> list[float]:
        seed_generators(0)
        np.random.RandomState(), random.Random()
        own = [random.Random(0).random(), np.random.RandomState(0).rand(), np.random.default_rng().random()]
        return [*own, random.random(), np.random.rand(), torch.rand(1).item()]

    with seeded_numpy():
        assert twice(draw) == [draw()] * 2


def test_a_generator_that_only_one_machine_makes_shifts_no_others() -> None:
    with common_entropy(1):
        np.random.RandomState()
        drawn = UNSEEDED["RandomState"]()
    assert drawn == twice(UNSEEDED["RandomState"])[0]


def unseeded_numbers(_: object) -> tuple[object, ...]:
    return np.random.default_rng().random(), *(draw() for draw in UNSEEDED.values())


@pytest.mark.slow
@pytest.mark.processes
@pytest.mark.filterwarnings("ignore:.*(fork|worker processes)")
def test_workers_from_a_fork_server_have_the_numbers_of_forked_ones() -> None:
    forkserver.context()  # otherwise the loader would start a fork server without torch, which all later tests would use

    def epochs(start: str) -> list[object]:
        data = TensorDataset(torch.zeros(1))
        loader = DataLoader(data, num_workers=1, collate_fn=unseeded_numbers, multiprocessing_context=start)
        seed_generators(0)
        with seeded_numpy(), common_entropy(1):
            return [*loader, *loader]

    assert epochs("forkserver") == epochs("fork")


@pytest.mark.slow
@pytest.mark.processes
@pytest.mark.filterwarnings("ignore:.*(fork|worker processes)")
def test_each_worker_has_new_numbers_in_each_epoch() -> None:
    data, draw = TensorDataset(torch.zeros(2)), UNSEEDED["RandomState"]
    loader = DataLoader(data, num_workers=2, collate_fn=lambda _: draw(), multiprocessing_context="fork")

    def epochs() -> list[object]:
        with common_entropy(1):
            return [*loader, *loader]

    assert len(set(numbers := epochs())) == 4
    assert numbers == epochs()
