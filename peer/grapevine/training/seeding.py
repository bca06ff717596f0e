"""Seeds the global generators of `random`, numpy and torch for the code of a task."""

import random
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any, NamedTuple

import numpy as np
import torch

from grapevine.system.generators import SECRET_BIT, seed_cpu_generators
from grapevine.system.torch_internals import custom_backend_name
from grapevine.training.devices import is_accelerator, seed_accelerator
from grapevine_topology.randomness import stable_seed

#: The random generators are global in a process, and several peers may share a process, as in tests.
_GENERATORS = threading.RLock()


class _States(NamedTuple):
    python: Any
    numpy: Any
    torch: Any

    @classmethod
    def current(cls) -> _States:
        return cls(random.getstate(), np.random.get_state(), torch.get_rng_state())

    def restore(self) -> None:
        random.setstate(self.python)
        np.random.set_state(self.numpy)
        torch.set_rng_state(self.torch)


@contextmanager
def seeded(seed: int, device: torch.device) -> Iterator[None]:
    """Seed the global generators and that of this device for a forward pass, for instance for dropout.

    The seed of a chunk depends on the run, the peer and the position in its data. So the simulator draws the same numbers as the daemon,
    and so does a chunk that is computed again. Generators that the task creates itself are not seeded."""
    with _GENERATORS:
        seed_cpu_generators(seed)
        if is_accelerator(device):
            seed_accelerator(device, seed)
        yield


@contextmanager
def preserved_generators() -> Iterator[None]:
    """Restore the global generators at the end of a `with` block."""
    with _GENERATORS:
        before = _States.current()
        try:
            yield
        finally:
            before.restore()


def seed_accelerators(seed: int) -> None:
    """Seed the generators of all accelerators, for code that may create tensors on any of them. This initializes no GPU."""
    # torch.manual_seed would queue a lazy call, with a stack trace, for each backend that this build does not support.
    is_built = torch.backends.cuda.is_built() or torch.backends.mps.is_built()  # type: ignore[no-untyped-call]
    if is_built or torch.version.xpu is not None or hasattr(torch, custom_backend_name()):
        with preserved_generators():
            torch.manual_seed(seed)


def release_generators() -> None:
    """Make the generators usable again after a thread was abandoned inside `seeded`."""
    global _GENERATORS
    _GENERATORS = threading.RLock()


class SetupRandomness:
    """One sequence of random numbers for the parts of a task's setup, as after a seed at the top of a script.

    A new seed for each part would give generated training and test sets the same samples. For the same reason, the sequence differs from
    that of `Task.model`. Accelerators get another seed for each part, because reading their state would initialize them.
    """

    def __init__(self, seed: int, *, is_secret: bool = False) -> None:
        with preserved_generators():
            seed_cpu_generators(stable_seed(seed, "setup") | SECRET_BIT * is_secret)
            self._states = _States.current()
        self._seed, self._num_parts = seed, 0

    @contextmanager
    def resumed(self) -> Iterator[None]:
        """Continue the sequence inside a `with` block."""
        with preserved_generators():
            self._states.restore()
            self._num_parts += 1
            seed_accelerators(stable_seed(self._seed, f"setup {self._num_parts}"))
            yield
            self._states = _States.current()
