"""Records which loaders a script trains with, and how many batches each of them has requested and returned."""

import dis
import sys
import traceback
import weakref
from collections import deque
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass, field
from inspect import CO_GENERATOR
from typing import Any
from zlib import crc32

from torch import nn
from torch.utils.data import BatchSampler, DataLoader, IterableDataset, Subset

from grapevine.scripts.runtime.loader.random_order import CommonRandom, OrderState, draws_at_start, is_shuffled
from grapevine.scripts.runtime.loader.streams import StreamBatch
from grapevine.system.user_code import OWN_FOLDER, is_user_code


@dataclass
class Source:
    """The loaders that read the same dataset in the same way. Many scripts create a new loader for each epoch.

    Attributes:
        is_training: Whether an optimizer has stepped on these batches.
        ignores_mode: Whether its passes begin while the model is still in evaluation mode.
        longest: The size of its largest batch, or 0 if unknown.
        places: The call sites of the passes that were used for training.
        is_cycled: Whether `itertools.cycle` repeats its batches. None before its first step.
    """

    is_training: bool = False
    ignores_mode: bool = False
    longest: int = 0
    places: set[int | None] = field(default_factory=lambda: {None})
    is_cycled: bool | None = None


class Sources:
    """Finds the source of a loader. A dataset that is created again for each epoch keeps its source."""

    def __init__(self) -> None:
        self._all: dict[tuple[object, ...], Source] = {}
        self._old: dict[tuple[object, ...], Source] = {}  # of datasets that no longer exist

    def of(self, loader: DataLoader[Any]) -> Source:
        kind = (loader.batch_size, type(loader.sampler))
        if (found := self._all.get((id(loader.dataset), *kind))) is not None:
            return found
        description = (type(loader.dataset), _num_samples(loader.dataset), *kind)
        for owner in (loader.dataset, loader):  # some datasets have no weak references, for instance a list
            key = (id(owner), *kind)
            if key in self._all:
                break
            with suppress(TypeError):
                weakref.finalize(owner, self._forget, key, description).atexit = False
                self._all[key] = self._old.pop(description, Source())
                break
        return self._all[key]

    def _forget(self, key: tuple[object, ...], description: tuple[object, ...]) -> None:
        self._old[description] = self._all.pop(key)

    @property
    def longest(self) -> int | None:
        """The size of the largest training batch; 0 if it is unknown, and None if there was no batch."""
        return max((s.longest for s in (*self._all.values(), *self._old.values()) if s.is_training), default=None)


def _num_samples(dataset: Any) -> int | None:
    """Return the length of a dataset. A stream is not asked for it, because torch warns if its answer is wrong."""
    with suppress(TypeError, NotImplementedError):
        return None if isinstance(dataset, IterableDataset) else len(dataset)
    return None


def _poisson_sampler(loader: DataLoader[Any]) -> Any:
    """Return the sampler that draws Poisson batches, or None. Opacus can split them into micro-batches with a second sampler."""
    for each in (loader.batch_sampler, getattr(loader.batch_sampler, "sampler", None)):
        if isinstance(rate := getattr(each, "sample_rate", None), float) and rate <= 1 and hasattr(each, "__len__"):
            return each
    return None


def _expected_size(loader: DataLoader[Any], num_batches: int | None) -> float:
    """Return the mean size of the batches if their sampler has no fixed one, as with Poisson sampling. Otherwise return 0."""
    sampler, num_samples = loader.batch_sampler, _num_samples(loader.dataset)
    if sampler is None or not num_samples or type(sampler) is BatchSampler:
        return 0.0
    if (poisson := _poisson_sampler(loader)) is not None:
        return float(poisson.sample_rate * num_samples)
    return float(getattr(sampler, "batch_size", None) or num_samples / (num_batches or 1))


@dataclass(slots=True)
class LoaderBatch:
    """A batch that a loop has received, or that a loader has requested.

    Attributes:
        index: Its index within the pass.
        num_own: The size of this peer's shard.
        num_samples: The global batch size, or 0 if unknown.
        digest: Identifies its samples.
    """

    origin: Progress
    index: int
    num_own: int
    num_samples: int
    is_divided: bool
    is_evaluation: bool
    digest: int = 0


class Progress:
    """The loop's progress through the batches of one source.

    Attributes:
        number: The index of the pass.
        first: The index of its first batch within the entire run.
        num_ahead: The number of batches that a framework prefetches.
        length: The number of batches, or None if unknown.
        num_new: The number of batches since the last step.
        steps: The number of batches before each step of this pass.
        place: Identifies the loop that reads it, or None for the training loop. Scripts also evaluate on their training data, often without
            `no_grad` and `eval`.
        step_at: The index of a batch that begins a step. Later steps follow at equal intervals.
        is_looped: Whether a `for` statement reads it. With `next`, the script usually counts steps instead of epochs.
    """

    def __init__(self, source: Source, number: int, first: int) -> None:
        self.source, self.number, self.first = source, number, first
        self.num_requested = self.num_received = self.num_ahead = self.num_new = 0
        self.length: int | None = None
        self.steps: list[int] = []
        self.has_ended = self.is_looped = False
        self.place: int | None = None
        self.step_at = 0
        self.expected_size = 0.0
        self.num_poisson_batches = 0

    @property
    def is_training(self) -> bool:
        """Whether an optimizer has taken a step with batches of this source, from the same loop."""
        return self.source.is_training and self.place in self.source.places

    @property
    def is_over(self) -> bool:
        """Whether the loop receives no more batches from this pass."""
        return self.has_ended

    @property
    def num_used(self) -> int:
        """How many batches of the pass the loop has used."""
        return self.num_received - (0 if self.has_ended else self.num_ahead)


class Pass(Progress):
    """One iteration over the data of a loader, usually an epoch.

    Attributes:
        is_own: Whether it has got this peer's order, or its random numbers.
        is_shuffled: Whether the script has asked for a random order.
        order_at_start: The samplers' RNG state before the pass.
    """

    is_own = False

    def __init__(
        self, loader: DataLoader[Any], source: Source, number: int, first: int, seed: int | None, order: OrderState
    ) -> None:
        super().__init__(source, number, first)
        self.is_stream = isinstance(loader.dataset, IterableDataset)
        self.num_workers = loader.num_workers
        with suppress(TypeError, NotImplementedError):
            self.length = None if self.is_stream else len(loader)
        self.expected_size = _expected_size(loader, self.length)
        if (poisson := _poisson_sampler(loader)) is not None:
            self.num_poisson_batches = len(poisson)
        self.order: tuple[int | None, ...] = (seed, number)
        self.is_shuffled = is_shuffled(loader)
        self.order_at_start = order.state
        self.draws_at_start = draws_at_start(loader)
        only_torch = self.draws_at_start and not self.is_stream
        self.random = CommonRandom(*self.order, only_torch=only_torch, order=None if self.is_stream else order)
        self.iterator: Callable[[], Any] = lambda: None
        self.requested: deque[LoaderBatch] = deque()
        self.num_draws = 0

    @property
    def is_over(self) -> bool:
        """Whether the loop receives no more batches from this pass."""
        return self.has_ended or self.iterator() is None

    def use_own_random(self, peer: int) -> None:
        """Let the sampler or the stream draw other random numbers than on the other peers. A fixed order stays as it is."""
        self.is_own, self.order = True, (*self.order, peer)
        self.random = CommonRandom(*self.order)

    def draw(self, draw: Callable[[], Any]) -> Any:
        """Return the next indices of the sampler. All peers get the same ones."""
        self.num_draws += 1
        if self.draws_at_start and self.num_draws > 1:
            return draw()
        with self.random:
            return draw()


def is_in_for_statement() -> bool:
    """Return whether a `for` statement reads the current batch, perhaps through generators such as that of tqdm."""
    for frame, _ in traceback.walk_stack(sys._getframe()):
        code = frame.f_code
        if not (code.co_filename.startswith(OWN_FOLDER) or code.co_flags & CO_GENERATOR or code.co_name == "__next__"):
            return dis.opname[code.co_code[frame.f_lasti]] == "FOR_ITER"
    return False


def place_in_script() -> int:
    """Return a number that identifies the current call stack in the user's code."""
    calls = ((frame.f_code.co_filename, line) for frame, line in traceback.walk_stack(None))
    return hash(tuple(call for call in calls if is_user_code(call[0])))


def attach(current: Pass, iterator: Any) -> None:
    """Connect a pass with the iterator of torch that reads its batches."""
    iterator.grapevine_pass, current.iterator = current, weakref.ref(iterator)


def pass_of(iterator: Any) -> Pass | None:
    """Return the pass that is attached to a DataLoader iterator, or None."""
    return getattr(iterator, "grapevine_pass", None)


def read_batch(current: Pass, read: Callable[[], Any]) -> tuple[LoaderBatch, Any]:
    """Return the next batch of a loader, and its data."""
    try:
        data = read()
    except StopIteration:
        current.has_ended = True
        raise
    except Exception:
        if current.requested:
            current.requested.popleft()  # the script may continue with the next batch
        raise
    if isinstance(data, StreamBatch):
        digest = crc32(f"{current.num_workers} {current.number} {data.batch}".encode())
        return LoaderBatch(
            current, data.batch, data.num_own, data.num_samples, data.is_divided, False, digest
        ), data.data
    return current.requested.popleft(), data


def digest_of(indices: Any, dataset: Any) -> int:
    """Return a number that identifies a batch by its length, its first and its last sample."""
    ends = [indices[0], indices[-1]] if len(indices) else []
    while isinstance(dataset, Subset):  # the peers may have different train/test splits
        ends, dataset = [int(dataset.indices[end]) for end in ends], dataset.dataset
    return crc32(f"{len(indices)} {ends}".encode())


class Modes:
    """Detects whether the trained model is in evaluation mode."""

    def __init__(self) -> None:
        self._evaluated: weakref.WeakSet[nn.Module] = weakref.WeakSet()
        self._frozen: weakref.WeakSet[nn.Module] = weakref.WeakSet()

    def set(self, module: nn.Module, mode: bool) -> None:
        if mode:
            self._evaluated.discard(module)
        elif module not in self._frozen:
            self._evaluated.add(module)

    @property
    def is_evaluation(self) -> bool:
        return len(self._evaluated) > 0

    def on_step(self) -> None:
        """Ignore the modules that are in eval mode during an optimizer step from now on. They are frozen layers or teachers."""
        if self.is_evaluation:
            self._frozen |= self._evaluated
            self._evaluated.clear()
