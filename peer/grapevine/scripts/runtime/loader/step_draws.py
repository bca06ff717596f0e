"""Gives the peers different batches in a loop that draws them from a global generator, without a DataLoader.

The global generators stay equal on all peers, so these agree on each split of the data. A peer replaces only the result of a call that
the last step has made too, from the same place. So a draw that goes unnoticed costs only speed.
"""

import random
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from functools import partial, wraps
from typing import Any, Final
from zlib import crc32

import numpy
import torch

from grapevine.scripts.runtime.loader.passes import place_in_script
from grapevine.scripts.runtime.patching import Method, patched, unpatched
from grapevine.scripts.runtime.randomness.global_generators import comparable
from grapevine.training.devices import generator_state, seed_accelerator

DRAWS: Final = {
    torch: "randint randperm multinomial rand randn",
    numpy.random: "randint choice permutation random rand randn uniform normal",
    random: "randint randrange choice choices sample",
}


class StepDraws:
    """Replaces the draws that recur in each step.

    Attributes:
        peer: The id of this peer. Peer 0 keeps all draws.
    """

    def __init__(self) -> None:
        self.peer = self._count = self._seed = 0
        self._derived = -1  # the seed that `next_step` has given to torch
        self._last: dict[int, int] = {}  # the generator's state after the first draw of each place, in the last step
        self._current: dict[int, int] = {}
        self._numpy = numpy.random.RandomState(0)

    def next_step(self, accelerators: Sequence[torch.device]) -> None:
        """Make the generators equal again. Different batches can use different amounts of random numbers."""
        if torch.initial_seed() != self._derived:
            self._seed = torch.initial_seed()
        self._last, self._current, self._count = self._current, {}, self._count + 1
        self._derived = seed = crc32(f"{self._seed} {self._count}".encode())
        torch.default_generator.manual_seed(seed)
        for device in accelerators:
            seed_accelerator(device, seed)
        random.seed(seed)
        numpy.random.seed(seed)

    def forget(self) -> None:
        """Let all draws be common until they recur, because the loop has ended."""
        self._last, self._current = {}, {}

    @property
    def is_used(self) -> bool:
        """Whether the last step has drawn random numbers."""
        return bool(self._last)

    @contextmanager
    def active(self) -> Iterator[None]:
        with ExitStack() as patches:
            for module, names in DRAWS.items():
                for name in names.split():
                    patches.enter_context(patched(module, name, partial(self._replacing, module, name)))
            yield

    def _replacing(self, module: Any, name: str, draw: Method) -> Method:
        @wraps(draw)
        def new(*args: Any, **options: Any) -> Any:
            if name == "choices":  # its weights may be an iterator, which both calls read
                args, options = tuple(map(_reusable, args)), {key: _reusable(each) for key, each in options.items()}
            result = draw(*args, **options)
            if torch.compiler.is_compiling() or options.get("generator") is not None:
                return result
            if module is torch and (type(result) is not torch.Tensor or result.is_meta):
                return result
            if (place := place_in_script()) not in self._current:
                self._current[place] = _state_of(module, result)
            if not self.peer or self._current[place] == self._last.get(place, self._current[place]):
                return result
            # The own numbers follow from the common ones, so a script that sets a seed twice gets the same ones twice.
            seed = crc32(f"{_state_of(module, result)} {self.peer}".encode())
            if module is torch:
                return draw(*args, **options | {"generator": torch.Generator(result.device).manual_seed(seed)})
            if module is random:
                return getattr(random.Random(seed), name)(*args, **options)
            self._numpy.seed(seed)
            return getattr(self._numpy, name)(*args, **options)

        return new


def _reusable(value: Any) -> Any:
    return list(value) if isinstance(value, Iterator) else value


def _state_of(module: Any, result: Any) -> int:
    """Return a checksum of the global generator that has drawn this result."""
    if module is random:
        return hash(random.getstate()[1])
    if module is torch:
        state = torch.get_rng_state() if result.is_cpu else generator_state(result.device)
        return crc32(unpatched(torch.Tensor, "numpy")(state))  # a patched read would be recorded and replayed
    return crc32(repr(comparable(numpy.random.get_state(legacy=False))).encode())
