"""Gives a script that sets no seed the same random numbers on all machines."""

from __future__ import annotations

import hashlib
import os
import random
import sys
from collections import defaultdict
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from itertools import count
from types import FrameType
from typing import Any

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


@contextmanager
def common_entropy(seed: int) -> Iterator[None]:
    """Inside a `with` block, generators that would take a seed from the operating system get one that is the same on all machines.

    No other generator advances. `secrets`, `uuid`, `os.urandom` and the `random.Random` of libraries stay unpredictable."""
    entropy = _Entropy(seed)

    def for_python(old: Method) -> Method:
        return lambda a=None, version=2: old(own_seed(a), version)

    def for_instance(old: Method) -> Method:
        return lambda self, a=None, version=2: old(self, own_seed(a), version)

    def own_seed(given: Any) -> Any:
        return entropy.bits(128) if given is None and not _is_library(_caller()) else given

    def seed_torch() -> int:
        torch.manual_seed(number := entropy.bits(63))
        return number

    with ExitStack() as stack:
        stack.enter_context(patched(random, "seed", for_python))
        stack.enter_context(patched(random.Random, "seed", for_instance))
        for module in (torch, torch.random):
            stack.enter_context(patched(module, "seed", lambda _: seed_torch))
        if hasattr(numpy.random.bit_generator, "randbits"):  # the only source of entropy in numpy, but not a public one
            stack.enter_context(patched(numpy.random.bit_generator, "randbits", lambda _: entropy.bits))
        yield


class _Entropy:
    """Derives seeds from that of the run. Each calling function has its own sequence, so code that only one machine runs shifts no other
    seeds. Each forked process has its own too, or the workers of a DataLoader would repeat their numbers in each epoch."""

    def __init__(self, seed: int) -> None:
        self._lineage = [seed, 0]  # then, for each process from the first to this one, the number of its forks
        self._counts: defaultdict[str, Iterator[int]] = defaultdict(count)
        if hasattr(os, "register_at_fork"):
            os.register_at_fork(before=self._count_fork, after_in_child=lambda: self._lineage.append(0))

    def _count_fork(self) -> None:
        self._lineage[-1] += 1

    def bits(self, size: int) -> int:
        frame = _caller()
        place = f"{frame.f_globals.get('__name__')} {frame.f_code.co_qualname}"
        key = f"{self._lineage[:-1]} {place} {next(self._counts[place])}"
        return int.from_bytes(hashlib.shake_128(key.encode()).digest(size // 8 + 1)) % (1 << size)


def _caller() -> FrameType:
    """Return the frame that needs a seed."""
    frame = sys._getframe()
    while frame.f_back is not None and frame.f_globals.get("__name__") in (__name__, "random"):
        frame = frame.f_back
    return frame


def _is_library(frame: FrameType) -> bool:
    """Libraries draw names that must be unique from `random.Random()`: `tempfile` those of files, and `datasets` the keys of its cache."""
    package = str(frame.f_globals.get("__name__")).partition(".")[0]
    is_installed = any(folder in frame.f_code.co_filename for folder in ("site-packages", "dist-packages"))
    is_cache = frame.f_globals.get("__name__") == "datasets.fingerprint"  # also in an editable installation
    return package != "__main__" and (is_installed or is_cache or package in sys.stdlib_module_names)
