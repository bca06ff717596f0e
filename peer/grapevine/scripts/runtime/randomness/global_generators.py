"""Seeds the global generators of torch, numpy and `random`, except those that the script has seeded itself."""

import random
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from functools import wraps
from typing import Any, Final

import numpy
import torch
from numpy.random.mtrand import get_bit_generator

from grapevine.scripts.runtime.patching import Method, patched, unpatched
from grapevine.system.generators import fill, words_of
from grapevine.system.torch_internals import outside_transforms

#: The upper 16 bits of `torch.initial_seed()` tell where the state comes from, also after the script has saved and restored it.
REPEATABLE, FRESH = 0x6A71, 0x6A72
TAG_SHIFT: Final = 48


def comparable(state: object) -> object:
    """Return the state of any generator in a form that `==` can compare."""
    if isinstance(state, dict | tuple):
        return [*map(comparable, state.values() if isinstance(state, dict) else state)]
    return state.tolist() if isinstance(state, torch.Tensor | numpy.ndarray) else state


class ModuleGenerator:
    """The global generator of `random` or `numpy.random`.

    Attributes:
        is_seeded: Whether the script seeded it.
    """

    def __init__(self, module: Any, getter: str, setter: str) -> None:
        self.seed, self.get_state, self.set_state = (unpatched(module, name) for name in ("seed", getter, setter))
        self.is_seeded = False
        self._module, self._setter, self._before_seed = module, setter, comparable(None)

    @contextmanager
    def watched(self) -> Iterator[None]:
        @wraps(self.seed)
        def seed(*args: Any, **options: Any) -> None:
            if not self.is_seeded:
                self._before_seed = comparable(self.get_state())
            self.seed(*args, **options)
            self.is_seeded = next(iter((*args, *options.values())), None) is not None

        @wraps(self.set_state)
        def set_state(state: Any) -> None:
            self.set_state(state)
            if self.is_seeded:  # libraries set a seed for a moment, and then restore the state
                self.is_seeded = comparable(self.get_state()) != self._before_seed

        with patched(self._module, "seed", lambda _: seed), patched(self._module, self._setter, lambda _: set_state):
            yield


class GlobalGenerators:
    """Manages the global generators that the script has not seeded.

    Args:
        has_run: Whether user code already ran, as with `grapevine.join`. There is then no way to tell whether it seeded `random`, so that
            generator is left unchanged.
    """

    def __init__(self, *, has_run: bool) -> None:
        self.numpy = ModuleGenerator(numpy.random, "get_state", "set_state")
        self.numpy.is_seeded = has_run and get_bit_generator().seed_seq is None
        self._others = [self.numpy] if has_run else [self.numpy, ModuleGenerator(random, "getstate", "setstate")]
        # A seed that torch has taken from the operating system has 64 bits.
        self._system_seed = torch.initial_seed() if torch.initial_seed() >= 2**32 else None

    @contextmanager
    def watched(self) -> Iterator[None]:
        """Notice the seeds that the script sets inside a `with` block."""

        def recording(seed: Callable[[], int]) -> Method:
            def new() -> int:
                self._system_seed = seed()
                return self._system_seed

            return new

        with ExitStack() as stack:
            for module in (torch, torch.random):
                stack.enter_context(patched(module, "seed", recording))
            for each in self._others:
                stack.enter_context(each.watched())
            yield

    @property
    def is_torch_seeded(self) -> bool:
        seed = torch.initial_seed()
        return seed != self._system_seed and seed >> TAG_SHIFT not in (REPEATABLE, FRESH)

    @property
    def is_torch_repeatable(self) -> bool:
        return torch.initial_seed() >> TAG_SHIFT == REPEATABLE

    def seeded_modules(self) -> list[ModuleGenerator]:
        return [each for each in self._others if each.is_seeded]

    def use_key(self, key: str, tag: int) -> None:
        """Derive the whole state of each unseeded generator from a secret key. Accelerators take 64 bits."""
        if not self.is_torch_seeded:
            high, low, shown = words_of(f"{key} seeds", 3)
            torch.manual_seed(high << 32 | low)
            fill(torch.default_generator.manual_seed(tag << TAG_SHIFT | shown), f"{key} torch")
        for each in self._others:
            if not each.is_seeded:
                each.seed(words_of(f"{key} numpy") if each is self.numpy else f"{key} random")

    def use_seed(self, seed: int, *, with_accelerators: bool = False) -> None:
        """Seed each unseeded generator with a public seed."""
        if not self.is_torch_seeded:
            if with_accelerators:
                torch.manual_seed(seed % 2**63)
            torch.default_generator.manual_seed(REPEATABLE << TAG_SHIFT | seed % 2**32)
        for each in self._others:
            if not each.is_seeded:
                each.seed(seed % 2**32 if each is self.numpy else seed)

    def save(self) -> Callable[[], None]:
        """Return a function that restores the CPU generators that are unseeded both now and then."""
        with outside_transforms():
            of_torch = None if self.is_torch_seeded else torch.get_rng_state()
        states = [(each, each.get_state()) for each in self._others if not each.is_seeded]

        def restore() -> None:
            if of_torch is not None and not self.is_torch_seeded:
                torch.set_rng_state(of_torch)
            for each, state in states:
                if not each.is_seeded:
                    each.set_state(state)

        return restore
