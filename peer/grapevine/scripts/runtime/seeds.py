"""Gives a script that sets no seed the same random numbers on all peers."""

import hashlib
import random
import sys
from collections import defaultdict
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager
from functools import partial, wraps
from itertools import count
from multiprocessing.process import BaseProcess
from types import FrameType
from typing import Any

import numpy
import torch

from grapevine.scripts.runtime.global_hooks import BEFORE_FORK, IN_FORKED_CHILD, hooked
from grapevine.scripts.runtime.patching import Method, patched
from grapevine.system.user_code import origin_of

_Patches = Callable[[], AbstractContextManager[None]]
#: Keeps the patches of a child process until it ends.
_inherited_patches = ExitStack()


def seed_generators(seed: int) -> None:
    """Give the random generators the same first state on all peers, for scripts that set no seed."""
    torch.manual_seed(seed % 2**63)
    random.seed(seed)
    numpy.random.seed(seed % 2**32)


@contextmanager
def seeded_numpy() -> Iterator[None]:
    """Inside a `with` block, seed new unseeded numpy generators from the global one, so that they match on all peers."""

    def replace(make: Method) -> Method:
        return lambda seed=None: make(numpy.random.randint(1 << 31) if seed is None else seed)

    with patched(numpy.random, "default_rng", replace), _inherited(lambda: seeded_numpy):
        yield


def common_entropy(seed: int) -> AbstractContextManager[None]:
    """Inside a `with` block, generators that would take a seed from the operating system get one that is the same on all peers.

    No other generator advances. `secrets`, `uuid`, `os.urandom` and the `random.Random` of libraries stay unpredictable."""
    return _entropy_of_process([seed])


@contextmanager
def _entropy_of_process(lineage: list[int]) -> Iterator[None]:
    entropy = _Entropy(lineage)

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
        stack.enter_context(hooked(BEFORE_FORK, entropy.new_child))
        stack.enter_context(hooked(IN_FORKED_CHILD, entropy.enter_child))
        stack.enter_context(patched(random, "seed", for_python))
        stack.enter_context(patched(random.Random, "seed", for_instance))
        for module in (torch, torch.random):
            stack.enter_context(patched(module, "seed", lambda _: seed_torch))
        if hasattr(numpy.random.bit_generator, "randbits"):  # the only source of entropy in numpy, but not a public one
            stack.enter_context(patched(numpy.random.bit_generator, "randbits", lambda _: entropy.bits))
        stack.enter_context(_inherited(lambda: partial(_entropy_of_process, entropy.new_child())))
        yield


@contextmanager
def _inherited(for_child: Callable[[], _Patches]) -> Iterator[None]:
    """Inside a `with` block, pass patches on to `multiprocessing` children that are not forked from this process.

    By default, these include DataLoader workers.

    Args:
        for_child: Called for each child. Its result is pickled.
    """

    def replace(start: Method) -> Method:
        @wraps(start)
        def new(process: BaseProcess) -> Any:
            if type(process).__module__.startswith("multiprocessing."):  # the workers of joblib need not import torch
                vars(process).setdefault("grapevine_patches", []).append(_Inheritance(for_child))
            return start(process)

        return new

    with patched(BaseProcess, "start", replace):
        yield


class _Inheritance:
    """Applies patches in the process that unpickles it."""

    def __init__(self, for_child: Callable[[], _Patches]) -> None:
        self._for_child = for_child

    def __reduce__(self) -> tuple[Any, ...]:
        return _inherit, (self._for_child(),)


def _inherit(patches: _Patches) -> None:
    _inherited_patches.enter_context(patches())


class _Entropy:
    """Derives seeds from the run's seed.

    Each calling function has its own sequence, so code that runs on only one peer does not shift other seeds. So does each child process;
    otherwise DataLoader workers would repeat their random numbers in every epoch.
    """

    def __init__(self, lineage: list[int]) -> None:
        self._lineage = [*lineage, 0]  # the seed, and the number of children of each process down to this one
        self._counts: defaultdict[str, Iterator[int]] = defaultdict(count)

    def enter_child(self) -> None:
        self._lineage.append(0)

    def new_child(self) -> list[int]:
        """Count a child process, and return its lineage."""
        self._lineage[-1] += 1
        return [*self._lineage]

    def bits(self, size: int) -> int:
        frame = _caller()
        place = f"{frame.f_globals.get('__name__')} {frame.f_code.co_qualname}"
        key = f"{self._lineage[:-1]} {place} {next(self._counts[place])}"
        return int.from_bytes(hashlib.shake_128(key.encode()).digest(size // 8 + 1)) % (1 << size)


def _caller() -> FrameType:
    """Return the frame that needs a seed."""
    frame = sys._getframe()
    while frame.f_back is not None and frame.f_globals.get("__name__") in (__name__, patched.__module__, "random"):
        frame = frame.f_back
    return frame


def _is_library(frame: FrameType) -> bool:
    """Return whether the caller is a library, which may need unique names from `random.Random()`, as `tempfile` and `datasets` do."""
    package = str(frame.f_globals.get("__name__")).partition(".")[0]
    is_installed = origin_of(frame.f_code.co_filename) == "package"
    is_cache = frame.f_globals.get("__name__") == "datasets.fingerprint"  # also in an editable installation
    return package != "__main__" and (is_installed or is_cache or package in sys.stdlib_module_names)
