"""Checks the keys of `Task.loader`, and reads the order of each epoch from its `sampler` or `batch_sampler`.

Each peer iterates its own copy of the sampler, with seeded generators. So all peers get the same order, also after a resume.
"""

import copy
import inspect
import threading
from collections.abc import Mapping
from contextlib import ExitStack
from typing import Any, Final, NamedTuple

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor
from torch.utils.data import (
    BatchSampler,
    DataLoader,
    Dataset,
    IterableDataset,
    RandomSampler,
    SequentialSampler,
    SubsetRandomSampler,
    WeightedRandomSampler,
)

from grapevine.training.devices import CPU, as_task_default
from grapevine.training.seeding import preserved_generators, seeded
from grapevine.training.task import AS_SCRIPT, Task, TaskError, explained, num_samples, suggest
from grapevine_topology.randomness import stable_seed

type Indices = NDArray[np.int64]

#: The keys of `Task.loader` that select samples, which Grapevine does in place of the DataLoader.
SELECTING: Final = ("sampler", "batch_sampler", "shuffle", "batch_size")
#: Short batches are filled with repetitions of their samples. These may be at most this fraction of an epoch, plus one batch.
MAX_FILL: Final = 0.2
#: An epoch may differ in length from the first one by this fraction, plus one batch. It is then cut or filled.
MAX_CHANGE: Final = 0.1
KEPT_BYTES: Final = 64 << 20
OF_TORCH: Final = (RandomSampler, SequentialSampler, SubsetRandomSampler, WeightedRandomSampler)


def check_loader(task: Task) -> None:
    """Raise TaskError if `Task.loader` has a key that a DataLoader lacks."""
    loader: object = task.loader
    if not isinstance(loader, Mapping):
        raise TaskError(
            f"loader of task {task.name!r} must be a dict of arguments for DataLoader, not {type(loader).__name__}."
        )
    known = inspect.signature(DataLoader.__init__).parameters.keys() - {"self", "dataset"}
    for key in (key for key in loader if key not in known):
        raise TaskError(f"loader of task {task.name!r} has the unknown key {key!r}; {suggest(str(key), known)}.")


def sampler_of(task: Task, dataset: Dataset[Any], seed: int) -> SamplerOrder | None:
    """Return the order that `Task.loader` declares, or None if Grapevine shuffles. Raises TaskError."""
    loader, subject = task.loader, f"loader of task {task.name!r}"
    keys = [key for key in ("sampler", "batch_sampler") if loader.get(key) is not None] + ["shuffle"] * bool(
        loader.get("shuffle")
    )
    if len(keys) > 1:
        raise TaskError(f"{subject} has both {keys[0]} and {keys[1]}; keep one of them.")
    if isinstance(dataset, IterableDataset):
        if keys:
            raise TaskError(
                f"{subject} has {keys[0]}, but a stream keeps its own order; leave it out, or use a map-style dataset."
            )
        return None
    if keys and keys != ["shuffle"]:
        return SamplerOrder(
            loader[keys[0]],
            num_samples(dataset),
            seed,
            f"the {keys[0]} of task {task.name!r}",
            keys == ["batch_sampler"],
        )
    if loader.get("shuffle") is False:
        return SamplerOrder(range(num_samples(dataset)), num_samples(dataset), seed, subject, False)
    return None


class SamplerOrder:
    """The epochs of a sampler. Its length is that of the first one. Any thread may use it, and it raises TaskError.

    Args:
        size: The length of the dataset.
        subject: Names the sampler in an error message.

    Attributes:
        batch_size: That of a batch sampler, or 0.
    """

    def __init__(self, sampler: Any, size: int, seed: int, subject: str, has_batches: bool) -> None:
        self.batch_size, self.subject = 0, subject
        self._sampler, self._size, self._seed, self._has_batches = sampler, size, seed, has_batches
        inner = sampler.sampler if type(sampler) is BatchSampler else sampler
        if isinstance(count := getattr(inner, "num_replicas", 1), int) and count > 1:
            raise TaskError(
                f"{subject} selects one of {count} shards, but Grapevine shards the samples itself; leave it out."
            )
        self._is_of_torch = type(inner) in (*OF_TORCH, range)
        self._is_stateless = self._is_of_torch and getattr(inner, "generator", None) is None
        self._settings, self._lock = _settings(sampler), threading.Lock()
        self._first = self._copy(sampler)
        self._current, self._next = self._copy(self._first), 0
        self._epochs: dict[int, Indices] = {}
        self._length = 0
        self._length = self.epoch(0).size

    def __len__(self) -> int:
        return self._length

    def for_peer(self, peer: int) -> SamplerOrder:
        """Return an order with other random numbers, for a peer that reads whole epochs."""
        seed = stable_seed(self._seed, "sampler of peer", peer)
        return SamplerOrder(self._sampler, self._size, seed, self.subject, self._has_batches) if peer else self

    def epoch(self, number: int) -> Indices:
        """Return the indices [batches, batch_size] of an epoch. Without batches, each row has one index."""
        if (found := self._epochs.get(number)) is not None:
            return found
        with ExitStack() as stack, explained(f"{self.subject} failed"):
            if not self._is_of_torch:
                stack.enter_context(preserved_generators())
            stack.enter_context(self._lock)
            if _settings(self._sampler) != self._settings:
                raise TaskError(
                    f"the training changes {self.subject}, but all peers need the same order; compute it in set_epoch(), or {AS_SCRIPT}."
                )
            if number < self._next and not self._is_stateless:
                self._current, self._next = self._copy(self._first), 0
            for each in range(number if self._is_stateless else self._next, number + 1):
                self._epochs[each] = found = self._checked(self._draw(each))
                self._next = each + 1
                while len(self._epochs) > max(KEPT_BYTES // (found.nbytes + 1000), 3):
                    del self._epochs[next(iter(self._epochs))]
        assert found is not None
        return found

    def _copy(self, sampler: Any) -> Any:
        """Copy a sampler without its dataset."""
        shared = [each for part in _parts(sampler) for each in _attributes(part).values() if _is_data(each)]
        with explained(f"{self.subject} can't be copied"):
            return copy.deepcopy(sampler, {id(each): each for each in shared})

    def _draw(self, number: int) -> list[Any]:
        seed, parts = stable_seed(self._seed, "sampler", number), _parts(self._current)
        with ExitStack() as stack:
            if self._is_stateless and hasattr(parts[-1], "generator"):
                parts[-1].generator = torch.Generator().manual_seed(seed)
                stack.enter_context(as_task_default(CPU))  # that of the generator
                if isinstance(weights := getattr(parts[-1], "weights", None), Tensor):
                    parts[-1].weights = weights.cpu()
            if not self._is_of_torch:
                stack.enter_context(seeded(seed, CPU))
            start_epoch(self._current, number)
            return [[*each] for each in self._current] if self._has_batches else [*self._current]

    def _checked(self, drawn: list[Any]) -> Indices:
        if not drawn or (self._has_batches and not all(drawn)):
            raise TaskError(f"{self.subject} yields no sample; it must start again in each epoch.")
        if self._has_batches:
            self.batch_size = size = self.batch_size or max(map(len, drawn))
            if (
                max(map(len, drawn)) > size
                or sum(size - len(each) for each in drawn) > (MAX_FILL * len(drawn) + 1) * size
            ):
                raise TaskError(
                    f"{self.subject} yields batches of different sizes, but the steps of a task have one size; {AS_SCRIPT}."
                )
            drawn = [(each * size)[:size] if len(each) < size else each for each in drawn]
        rows = np.asarray(drawn if self._has_batches else np.asarray(drawn)[:, None])
        if (
            rows.ndim != 2
            or not np.issubdtype(rows.dtype, np.integer)
            or not -self._size <= rows.min() <= rows.max() < self._size
        ):
            raise TaskError(f"{self.subject} must yield indices of the training set, from 0 to {self._size - 1}.")
        if self._length and abs(rows.size - self._length) > MAX_CHANGE * self._length + self.batch_size:
            raise TaskError(
                f"{self.subject} yields {rows.size} samples after {self._length}, but the epochs of a task have one length; {AS_SCRIPT}."
            )
        return rows.astype(np.int64) % self._size


class Sampled(NamedTuple):
    """One peer's part of each epoch of a sampler: every `step`-th row, or else the samples that are `among` its own.

    The first row moves on with each epoch, so that no sample depends on one peer.
    """

    order: SamplerOrder
    first: int = 0
    step: int = 1
    among: Indices | None = None

    def epoch(self, number: int) -> Indices:
        rows = self.order.epoch(number)
        if self.among is not None:
            return rows[np.isin(rows, self.among)]
        return rows[every_nth(len(rows), self.first + number, self.step)].ravel()


def every_nth(length: int, first: int, step: int) -> Indices:
    """Return the rows of one of `step` readers that take turns. All get equally many, so the last ones may begin again."""
    return (first % step + step * np.arange(-(-length // step))) % max(length, 1)


def start_epoch(sampler: Any, number: int) -> None:
    """Call `set_epoch` of a sampler, and of the one that it wraps."""
    for part in _parts(sampler):
        if callable(getattr(part, "set_epoch", None)):
            part.set_epoch(number)


def _parts(sampler: Any) -> list[Any]:
    """Return a sampler, and the one that it wraps."""
    return [sampler] if (inner := getattr(sampler, "sampler", None)) is None else [sampler, inner]


def _attributes(value: object) -> Mapping[str, Any]:
    return getattr(value, "__dict__", {})


def _is_data(value: object) -> bool:
    return isinstance(value, Dataset | Task | torch.nn.Module) or type(value).__module__.startswith("datasets.")


def _settings(sampler: Any) -> list[object]:
    """Return a summary of the numbers in a sampler."""

    def summary(value: Any) -> object:
        if isinstance(value, Tensor | np.ndarray):
            return hash((value.detach().cpu().double().numpy() if isinstance(value, Tensor) else value).tobytes())
        if isinstance(value, list | tuple | set | dict):
            items = value.values() if isinstance(value, dict) else value
            return len(value), hash(tuple(each for each in items if isinstance(each, int | float | str)))
        return repr(value) if isinstance(value, int | float | str | range) else None

    return [summary(sampler), *(summary(each) for part in _parts(sampler) for each in _attributes(part).values())]
