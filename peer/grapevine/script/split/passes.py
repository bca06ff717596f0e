"""Keeps track of how a training script reads its data: which loaders it trains with, and how far each of them is."""

from __future__ import annotations

import os
import traceback
import weakref
from collections import deque
from collections.abc import Callable, Iterator
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import Any, Final, TypedDict
from zlib import crc32

from torch import nn
from torch.utils.data import BatchSampler, DataLoader, IterableDataset, Subset
from torch.utils.data.dataloader import _BaseDataLoaderIter

from grapevine.script.split.random_order import (
    CommonRandom,
    OrderState,
    draws_at_start,
    has_epochs,
    remembers,
    rotate,
    samplers,
)
from grapevine.script.split.streams import StreamBatch

#: The folder of Grapevine's code.
OWN_FOLDER: Final = str(Path(__file__).parents[2]) + os.sep


class Position(TypedDict):
    """Where a pass is, as JSON.

    number: the number of the pass. first: the number of its first batch in the whole training. batch: how many of its batches are used.
    epoch: the epoch of its sampler, and by how much it grows with each pass, if the sampler has a method `set_epoch`. history: earlier
    passes with the same sampler, if it has a random generator of its own: their numbers, and how many batches each has drawn. ignores_mode:
    as in `Source`. start: the random numbers of `OrderState` at its beginning."""

    number: int
    first: int
    batch: int
    start: str
    epoch: tuple[int, int] | None
    history: list[tuple[int, int]]
    ignores_mode: bool


@dataclass
class Source:
    """The loaders that read the same data set in the same way. Many scripts create a new loader for each epoch.

    is_training: an optimizer has made a step with these batches. ignores_mode: its passes begin while the model is still in evaluation
    mode. longest: the size of its largest batch; 0: unknown. epoch, history: as in `Position`. is_behind: the script's own epochs are too
    low, because it started later than the others. places: those of its passes with which an optimizer has made a step."""

    is_training: bool = False
    ignores_mode: bool = False
    longest: int = 0
    epoch: tuple[int, int] | None = None
    is_behind: bool = False
    history: list[tuple[int, int]] = field(default_factory=list)
    latest: Pass | None = None
    places: set[int | None] = field(default_factory=lambda: {None})


class Sources:
    """Finds the source of a loader. A data set that is created again for each epoch keeps its source."""

    def __init__(self) -> None:
        self._all: dict[tuple[object, ...], Source] = {}
        self._old: dict[tuple[object, ...], Source] = {}  # of data sets that no longer exist

    def of(self, loader: DataLoader[Any]) -> Source:
        kind = (loader.batch_size, type(loader.sampler))
        if (found := self._all.get((id(loader.dataset), *kind))) is not None:
            return found
        description = (type(loader.dataset), _num_samples(loader.dataset), *kind)
        for owner in (loader.dataset, loader):  # some data sets have no weak references, for instance a list
            key = (id(owner), *kind)
            if key in self._all:
                break
            with suppress(TypeError):
                weakref.finalize(owner, self._forget, key, description).atexit = False
                self._all[key] = self._old.pop(description, Source())
                break
        return self._all[key]

    def _forget(self, key: tuple[object, ...], description: tuple[object, ...]) -> None:
        source = self._old[description] = self._all.pop(key)
        source.latest, source.history = None, []

    @property
    def longest(self) -> int | None:
        """The size of the largest training batch; 0: unknown, None: there was none."""
        return max((s.longest for s in (*self._all.values(), *self._old.values()) if s.is_training), default=None)


def _num_samples(dataset: Any) -> int | None:
    """Return the length of a data set. A stream is not asked for it, because torch warns if its answer is wrong."""
    with suppress(TypeError, NotImplementedError):
        return None if isinstance(dataset, IterableDataset) else len(dataset)
    return None


@dataclass(slots=True)
class LoaderBatch:
    """A batch that a loop has received, or that a loader has requested.

    index: its number within the pass. num_own: how many of its samples this machine computes. num_samples: of all machines; 0: unknown.
    digest: identifies its samples."""

    origin: Progress
    index: int
    num_own: int
    num_samples: int
    is_divided: bool
    is_evaluation: bool
    digest: int = 0


class Progress:
    """How far the loop is in the batches of one source.

    number: the number of the pass. first: the number of its first batch in the whole training. num_ahead: how many batches a framework
    receives before the loop uses them. length: the number of batches; None: unknown. num_new: how many batches came since the last step.
    steps: how many batches came before each step of this pass. place: identifies the loop of the script that reads it; None: the training
    loop. Scripts also read their training data to evaluate the model, often without `no_grad` and `eval`.
    step_at: the index of a batch with which a step begins. The next steps follow at equal distances."""

    def __init__(self, source: Source, number: int, first: int) -> None:
        self.source, self.number, self.first = source, number, first
        self.num_requested = self.num_received = self.num_ahead = self.num_new = 0
        self.length: int | None = None
        self.start = ""
        self.steps: list[int] = []
        self.has_ended = False
        self.place: int | None = None
        self.step_at = 0

    @property
    def is_training(self) -> bool:
        """Whether an optimizer has made a step with batches of this source, from the same loop."""
        return self.source.is_training and self.place in self.source.places

    @property
    def is_over(self) -> bool:
        """Whether the loop receives no more batches from this pass."""
        return self.has_ended

    @property
    def num_used(self) -> int:
        """How many batches of the pass the loop has used or skipped."""
        return self.num_received - (0 if self.has_ended else self.num_ahead)

    @property
    def position(self) -> Position:
        return Position(
            number=self.number,
            first=self.first,
            batch=self.num_used,
            epoch=self.source.epoch,
            history=[*self.source.history],
            ignores_mode=self.source.ignores_mode,
            start=self.start,
        )

    def move(self, position: Position) -> None:
        """Continue at this position of the same pass."""
        self.first, self.source.ignores_mode = position["first"], position["ignores_mode"]
        self.num_requested = self.num_received = self.step_at = position["batch"]


class Pass(Progress):
    """One iteration over the data of a loader, usually an epoch.

    wanted: batches before this index are skipped. num_foreign: batches before this index belong to the other machines.
    is_rotated: whether the batches have another order than on the other machines. num_counted: how many batches the loop of the script
    has received since it began, also from a pass that this one has replaced."""

    is_rotated = False

    def __init__(
        self, loader: DataLoader[Any], source: Source, number: int, first: int, seed: int, order: OrderState
    ) -> None:
        super().__init__(source, number, first)
        self.start = order.read()
        self.is_stream = isinstance(loader.dataset, IterableDataset)
        self.num_workers = loader.num_workers
        with suppress(TypeError, NotImplementedError):
            self.length = None if self.is_stream else len(loader)
        self.order = (seed, number)
        self.draws_at_start = draws_at_start(loader)
        self._has_equal_batches = type(loader.batch_sampler) is BatchSampler
        only_torch = self.draws_at_start and not self.is_stream
        self.random = CommonRandom(*self.order, only_torch=only_torch, order=None if self.is_stream else order)
        self.iterator: Callable[[], Any] = lambda: None
        self.replacement: Any = None
        self.requested: deque[LoaderBatch] = deque()
        self.num_draws = self.wanted = self.num_foreign = self.num_counted = 0
        self._is_exhausted = False

    @property
    def is_over(self) -> bool:
        """Whether the loop receives no more batches from this pass."""
        return self.has_ended or self.iterator() is None

    @property
    def num_used(self) -> int:
        return super().num_used + max(self.wanted - self.num_received, 0)

    @property
    def is_skipped(self) -> bool:
        """Whether the loop has skipped to the end of the pass, although it had received a batch in advance."""
        return self.length is not None and self.wanted > self.length

    @property
    def surplus(self) -> int:
        """How many batches the loop counts more than the other machines. Negative if it counts fewer."""
        return self.num_counted - max(self.num_received, self.wanted)

    def move(self, position: Position) -> None:
        self.first, self.source.ignores_mode = position["first"], position["ignores_mode"]
        self.wanted, self.step_at = position["batch"] + self.num_ahead, position["batch"]
        self.num_foreign = self.num_requested

    def num_plain(self) -> int:
        """Return how many of the next batches the loader can request without Grapevine, if they are not divided. They have the same size,
        and the sampler needs no random numbers for them."""
        is_plain = self._has_equal_batches and self.draws_at_start and self.replacement is None and not self.is_over
        is_behind = self.num_received < max(self.wanted, self.num_foreign)
        if not is_plain or is_behind or any(batch.num_own < batch.num_samples for batch in self.requested):
            return 0
        return (self.length or 0) - self.num_requested - 1

    def advance_requested(self, indices: Any, dataset: Any) -> None:
        """Turn the oldest batch that worker processes have loaded in advance into the newest one, which has these indices."""
        batch = self.requested.popleft()
        batch.index, batch.digest = batch.index + len(self.requested) + 1, digest_of(indices, dataset)
        self.requested.append(batch)

    def add_plain(self, num_batches: int) -> None:
        """Record that the loader has requested and returned so many of these batches."""
        self.num_draws += num_batches
        self.num_requested += num_batches
        self.num_received += num_batches
        self.num_counted += num_batches

    def rotate(self, iterator: Any, start: float) -> None:
        """Begin at a fraction of the batches, once. iterator: that of the loader."""
        if start and not (self.is_rotated or self.is_stream) and self.source.is_training:
            self.is_rotated = True
            with self.random:
                rotate(iterator, start)

    def draw(self, draw: Callable[[], Any]) -> Any:
        """Return the next indices of the sampler. All machines get the same ones."""
        self.num_draws += not self._is_exhausted
        try:
            if self.draws_at_start and self.num_draws > 1:
                return draw()
            with self.random:
                return draw()
        except StopIteration:
            self._is_exhausted = True
            raise


def place_in_script() -> int:
    """Return a number that identifies the present calls in the code of the user."""
    calls = ((frame.f_code.co_filename, line) for frame, line in traceback.walk_stack(None))
    return hash(tuple(call for call in calls if "-packages" not in call[0] and not call[0].startswith(OWN_FOLDER)))


def follow_epoch(loader: DataLoader[Any], source: Source) -> None:
    """Learn by how much the epoch of the loader's sampler grows with each pass. If this machine started late, set it."""
    owner = next(filter(has_epochs, (*samplers(loader), loader.dataset)), None)
    if owner is None:
        return
    if source.epoch is None:
        source.epoch = (owner.epoch, 1)
    elif source.is_behind:
        source.epoch = (sum(source.epoch), source.epoch[1])
        owner.set_epoch(source.epoch[0])
    else:
        source.epoch = (owner.epoch, owner.epoch - source.epoch[0])


def replay(
    loader: DataLoader[Any], source: Source, history: list[tuple[int, int]], seed: int, order: OrderState
) -> None:
    """Draw the same indices as the passes of `history` that this machine has missed. So a sampler with a random generator of its own
    continues with the same random numbers as on the other machines."""
    for number, num_draws in history[len(source.history) :]:
        current, source.latest = source.latest, None
        if current is None:
            current = Pass(loader, source, number, 0, seed, order)
            indices = _new_indices(loader, current)
        else:
            indices = getattr(current.iterator(), "_sampler_iter", iter(()))
        with suppress(StopIteration):
            while current.num_draws < num_draws:
                current.draw(partial(next, indices))
    source.history = [(number, num_draws) for number, num_draws in history]


def _new_indices(loader: DataLoader[Any], current: Pass) -> Iterator[Any]:
    """Begin a new pass of the sampler as torch does, which also uses the generator of the loader. Start no workers and load no data."""
    with current.random:
        if loader.persistent_workers:
            return iter(loader._index_sampler)
        iterator = _BaseDataLoaderIter(loader)
        if loader.num_workers:
            iterator._reset(loader)
        indices: Iterator[Any] = iterator._sampler_iter
        return indices


def finish(source: Source, loader: DataLoader[Any]) -> None:
    """Add the latest pass of this source to its history, because a new pass begins."""
    if source.latest is not None and remembers(loader):
        source.history.append((source.latest.number, source.latest.num_draws))
    source.latest = None


def attach(current: Pass, iterator: Any, loader: DataLoader[Any]) -> None:
    """Connect a pass with the iterator of torch that reads its batches."""
    iterator.grapevine_pass, current.iterator = current, weakref.ref(iterator)
    # A loader with persistent workers owns its iterator, so a strong reference would keep both of them in memory.
    iterator.grapevine_loader = weakref.ref(loader) if loader.persistent_workers else lambda: loader


def pass_of(iterator: Any) -> Pass | None:
    """Return the pass of an iterator of torch; None: it is not ours."""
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
    while isinstance(
        dataset, Subset
    ):  # the machines may have divided the data into training and test samples differently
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
        """Modules that are in evaluation mode during a step are frozen parts of the model, or teachers. They are no sign of an
        evaluation."""
        if self.is_evaluation:
            self._frozen |= self._evaluated
            self._evaluated.clear()
