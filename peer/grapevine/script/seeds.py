"""Gives a script that sets no seed the same random numbers on all machines."""

from __future__ import annotations

import random
from collections.abc import Iterator
from contextlib import contextmanager

import numpy
import torch

from grapevine.script.patching import Method, patched


def seed_generators(seed: int) -> None:
    """Give the random generators the same first state on all machines, for scripts that set no seed."""
    torch.manual_seed(seed % 2**63)
    random.seed(seed)
    numpy.random.seed(seed % 2**32)


@contextmanager
def seeded_numpy() -> Iterator[None]:
    """Inside a `with` block, give each new generator of numpy that has no seed one from the global generator, so that it is the same on all
    machines."""

    def replace(make: Method) -> Method:
        return lambda seed=None: make(numpy.random.randint(1 << 31) if seed is None else seed)

    with patched(numpy.random, "default_rng", replace):
        yield
