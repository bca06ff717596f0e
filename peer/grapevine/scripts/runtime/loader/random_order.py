"""Gives all peers of a cluster the same random order of their training data.

Dropout and augmentation use random numbers too, and how many depends on a peer's shard of the batch. So the order of the data gets random
numbers of its own. They replace those of the script only while a sampler or a stream draws.
"""

import random
from collections.abc import Callable, Iterator, Sequence
from inspect import getgeneratorlocals
from types import GeneratorType
from typing import Any
from zlib import crc32

import numpy
import torch
from numpy.random.mtrand import get_bit_generator, set_bit_generator
from torch import Tensor
from torch.utils.data import BatchSampler, DataLoader, DistributedSampler, IterableDataset

from grapevine.scripts.system.torch_internals import index_sampler
from grapevine.system.generators import states_outside_torch
from grapevine.training.devices import generator_state, restore_generator, seed_accelerator

#: The samplers of these packages use only the random numbers of torch, and draw all of them before their first batch.
KNOWN_PACKAGES = {"torch", "accelerate", "transformers"}
#: The samplers with which a script asks for a random order. A subclass can have any order.
SHUFFLERS = {
    "RandomSampler",
    "SubsetRandomSampler",
    "WeightedRandomSampler",
    "SeedableRandomSampler",
    "LengthGroupedSampler",
}
#: The iterators over a list, a tuple and a range.
FINISHED = {type(iter([])), type(iter(())), type(iter(range(0)))}


class OrderState:
    """The torch RNG state from which samplers shuffle the data.

    Before sharding starts, all peers run the same steps, so samplers use the script's RNG. Afterwards, peers consume random numbers at
    different rates, so samplers continue on a separate copy. The order still matches that of a single machine if the script uses no other
    random numbers during its steps.
    """

    def __init__(self) -> None:
        self.state: Tensor | None = None

    @property
    def is_separate(self) -> bool:
        return self.state is not None

    def separate(self) -> None:
        """Fork the samplers' RNG state from the script's."""
        self.state = torch.default_generator.get_state()

    def enter(self) -> None:
        assert self.state is not None
        torch.default_generator.set_state(self.state)

    def leave(self) -> None:
        self.state = torch.default_generator.get_state()


class CommonRandom:
    """Replaces the state of the random generators of torch, `random` and numpy inside a `with` block.

    Args:
        seeds: Determine the random numbers, together with the index of the block. If a seed is None, the block has no effect.
        only_torch: Leave `random` and numpy unchanged, which is faster.
        order: Provides torch's state instead of the seeds. The block has no effect until this state is separate from the script's.
    """

    def __init__(self, *seeds: int | None, only_torch: bool = False, order: OrderState | None = None) -> None:
        self._seeds = seeds
        self._only_torch = only_torch
        self._order = order
        self._num_uses = 0
        self._saved: list[tuple[Any, ...]] = []  # `with` blocks can be nested
        self._numpy_generator: Any = None

    def __enter__(self) -> None:
        if None in self._seeds or (self._order is not None and not self._order.is_separate):
            self._saved.append(())
            return
        seed = _mixed(self._seeds, self._num_uses)
        self._num_uses += 1
        others = () if self._only_torch else (random.getstate(), get_bit_generator())
        # An inner block continues with the random numbers of the outer one. Worker processes get their first batches in such a block.
        is_inner = self._order is not None and any(self._saved)
        self._saved.append((None if is_inner else torch.default_generator.get_state(), *others))
        if self._order is None:
            torch.default_generator.manual_seed(seed)
        elif not is_inner:
            self._order.enter()
        if others:
            random.seed(seed)
            # Swapping the generator is much faster than copying its state, but it discards numpy's cached Gaussian sample.
            self._numpy_generator = self._numpy_generator or numpy.random.MT19937(seed)
            set_bit_generator(self._numpy_generator)

    def __exit__(self, *_: object) -> None:
        saved = self._saved.pop()
        if not saved:
            return
        for_torch, *others = saved
        if for_torch is not None:
            if self._order is not None:
                self._order.leave()
            torch.default_generator.set_state(for_torch)
        if others:
            random.setstate(others[0])
            set_bit_generator(others[1])


class StepRandom:
    """Gives each peer its own random numbers while it computes its shards, and all peers the same ones in between.

    The peers therefore agree when the script shuffles or splits its data, evaluates with noise, or creates another model. All these numbers
    derive from the script's last seed, so runs are reproducible.

    Attributes:
        accelerators: Returns the devices whose generators are managed along with the CPU's.
    """

    def __init__(self) -> None:
        self.accelerators: Callable[[], Sequence[torch.device]] = tuple
        self._on_devices: dict[torch.device, Tensor] = {}  # the states of their generators at `enter`
        self._seed = 0
        self._between = -1  # the seed of the last `leave_pass`
        self._num_entered = self._num_left = 0
        self._own = -1  # the seed of the last `enter`
        self._common: Tensor | None = None  # torch's shared RNG state, saved by `enter`; None while it is in use
        self._others: object = None  # the states of `random` and numpy at `enter`

    def enter(self, own_seed: int, *, is_pass: bool = True) -> None:
        """Switch to this peer's own random numbers, for a pass over a loader if `is_pass`, and otherwise for one batch."""
        if self._common is None:
            if torch.initial_seed() not in (self._own, self._between):
                self._seed = torch.initial_seed()
            self._common = torch.default_generator.get_state()
            self._on_devices = {device: generator_state(device) for device in self.accelerators()}
            self._others = states_outside_torch() if is_pass else None
            self._num_entered, self._num_left = self._num_entered + 1, 0
            self._own = _mixed(self._seed, own_seed, "own", self._num_entered)
            self._seed_torch(self._own)

    @property
    def is_own(self) -> bool:
        """Whether the random numbers are still those from `enter`. The script may have set a seed since then."""
        return torch.initial_seed() == self._own

    def leave_batch(self) -> None:
        """Restore the shared RNG state if `enter` was called for a single batch."""
        if self._common is not None and self._others is None:
            torch.default_generator.set_state(self._common)
            for device, state in self._on_devices.items():
                restore_generator(device, state)
            self._common = None

    def leave_pass(self, number: int) -> None:
        """Reseed the RNGs identically on all peers after a pass. `random` and numpy are reseeded only if the pass used one of them."""
        if self._others is not None:
            self._common, self._num_left = None, self._num_left + 1
            seed = self._between = _mixed(self._seed, number, self._num_left)
            self._seed_torch(seed)
            if states_outside_torch() != self._others:
                random.seed(seed)
                numpy.random.seed(seed)

    def diverge(self, own_seed: int, *, makes_own_batches: bool) -> None:
        """Give this peer its own random numbers on the accelerators at once, for instance for dropout.

        Args:
            makes_own_batches: The script draws its batches itself, so the peers should not draw the same ones.
        """
        for device in self.accelerators():
            seed_accelerator(device, _mixed(torch.initial_seed(), own_seed))
        if makes_own_batches:
            count = own_seed % 1_000_003
            torch.rand(count, device="cpu")
            random.seed(random.getrandbits(32) + own_seed)
            numpy.random.random(count)

    def _seed_torch(self, seed: int) -> None:
        torch.default_generator.manual_seed(seed)
        for device in self._on_devices:
            seed_accelerator(device, seed)


def _mixed(*values: object) -> int:
    return crc32(repr(values).encode())


def samplers(loader: DataLoader[Any]) -> Iterator[Any]:
    """Yield the sampler of a loader, and the samplers in it."""
    found: Any = index_sampler(loader)
    while found is not None:
        yield found
        found = getattr(found, "batch_sampler", getattr(found, "sampler", None))


def draws_at_start(loader: DataLoader[Any]) -> bool:
    """Return whether the samplers draw all random numbers before the first batch, and only from torch."""
    return all(type(sampler).__module__.partition(".")[0] in KNOWN_PACKAGES for sampler in samplers(loader))


def is_shuffled(loader: DataLoader[Any]) -> bool:
    """Return whether the script is known to have asked for a random order, so that it can't rely on the position of a batch."""
    if isinstance(loader.dataset, IterableDataset):
        return _shuffles(getattr(loader.dataset, "_ex_iterable", None))
    innermost = [*samplers(loader)][-1]
    is_distributed = type(innermost) is DistributedSampler and innermost.shuffle
    return draws_at_start(loader) and (is_distributed or type(innermost).__name__ in SHUFFLERS)


def _shuffles(stage: object) -> bool:
    """Return whether a stream of the package `datasets` has had a call of `shuffle`."""
    inner = getattr(stage, "ex_iterable", None)
    return type(stage).__name__ == "BufferShuffledExamplesIterable" or (inner is not None and _shuffles(inner))


def has_drawn(indices: Iterator[Any]) -> bool:
    """Return whether a running sampler iterates over precomputed indices, and so draws no more random numbers."""
    if isinstance(indices, GeneratorType) and indices.gi_code is BatchSampler.__iter__.__code__:
        indices = getgeneratorlocals(indices).get("sampler_iter", indices)
    return type(indices) in FINISHED
