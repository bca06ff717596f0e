"""Sets the epoch of a task's stream (an IterableDataset), and reads its first samples without changing the order of the training."""

import copy
import random
from collections import deque
from collections.abc import Iterable, Iterator
from itertools import count, islice
from typing import Any, Final

import numpy as np
import torch
from torch import Tensor
from torch.utils.data import IterableDataset

from grapevine.system.torch_internals import tree_leaves

#: `peek` copies the arrays of a stream up to this size, because the stream may shuffle them in place.
COPIED_BYTES: Final = 64 << 20


def has_epochs(dataset: object) -> bool:
    """Return whether a dataset has the method `set_epoch`."""
    return callable(getattr(dataset, "set_epoch", None))


class Epochs:
    """The epochs of one peer, which reads the next of its shards in each. An unsharded stream is its own only shard.

    Args:
        whole: The stream from which the shards were made. It also gets the epoch, because a shard may be a wrapper that reads it.
        current: The epoch of each stream by its `id`. Simulated peers share it, because they read the same streams in different epochs.
    """

    def __init__(
        self, shards: list[IterableDataset[Any]], whole: IterableDataset[Any], current: dict[int, int]
    ) -> None:
        self.shards, self._current = shards, current
        self._notified: list[list[Any]] = [
            [*filter(has_epochs, [shard] if shard is whole else [whole, shard])] for shard in shards
        ]
        self.are_alike = len(shards) == 1 and not self._notified[0]

    def start(self, epoch: int) -> IterableDataset[Any]:
        """Call `set_epoch`, and return the shard of this epoch."""
        for stream in self._notified[epoch % len(self.shards)]:
            stream.set_epoch(epoch)
            self._current[id(stream)] = epoch
        return self.shards[epoch % len(self.shards)]

    def read(self) -> Iterator[Iterable[Any]]:
        """Return all epochs from the beginning, read in this process."""
        return map(self._samples, count())

    def _samples(self, epoch: int) -> Iterator[Any]:
        keys = [*map(id, self._notified[epoch % len(self.shards)])]
        for sample in self.start(epoch):
            yield sample
            for key in keys:
                if self._current[key] != epoch:
                    self.start(epoch)


def peek(stream: IterableDataset[Any], num_samples: int) -> list[Any]:
    """Return the first samples of a stream's current epoch.

    They come from a copy, because `__iter__` may count epochs, shuffle in place or reset a cursor. The copy shares files, running
    generators and other objects with the stream: `deepcopy` would fail on them, or duplicate the data.
    """
    return list(islice(_detached(stream, {}), num_samples))


def is_slice(shard: IterableDataset[Any], whole: IterableDataset[Any], first: int, step: int) -> bool:
    """Return whether a shard wraps the whole stream, and begins with every `step`-th of its samples."""
    attributes = [*vars(shard).values(), *(getattr(shard, name, None) for name in getattr(shard, "__slots__", ()))]
    if not any(each is whole for each in attributes):
        return False
    ours, theirs = tree_leaves(peek(shard, 2)), tree_leaves(peek(whole, 2 * step)[first::step])
    return len(ours) == len(theirs) and all(map(_is_equal, ours, theirs, strict=True))


def _is_equal(left: Any, right: Any) -> bool:
    if isinstance(left, Tensor) and isinstance(right, Tensor):
        return torch.equal(left, right)
    return np.array_equal(left, right)


def _detached(value: Any, copies: dict[int, Any]) -> Any:
    """Copy a stream, or an attribute in which streams usually keep their state. Return other values themselves."""
    if id(value) in copies:
        return copies[id(value)]
    if isinstance(value, IterableDataset):
        return _detached_stream(value, copies)
    if isinstance(value, random.Random | np.random.Generator | np.random.RandomState | torch.Generator):
        return value if isinstance(value, random.SystemRandom) else copy.deepcopy(value)
    if type(value) in (list, tuple) and value and isinstance(value[0], IterableDataset):
        return type(value)(_detached(each, copies) for each in value)
    if type(value) in (list, dict, set, deque) or (type(value) is np.ndarray and value.nbytes <= COPIED_BYTES):
        return value.copy()
    if type(value) is Tensor and value.numel() * value.element_size() <= COPIED_BYTES:
        return value.clone()
    return value


def _detached_stream(stream: IterableDataset[Any], copies: dict[int, Any]) -> IterableDataset[Any]:
    if hasattr(type(stream), "__del__"):  # the copy would close the files of the stream
        return stream
    try:  # `copy.copy` calls `__setstate__`, with which Hugging Face's streams would share all attributes
        made = copies[id(stream)] = object.__new__(type(stream))
    except TypeError:  # it has a base class in C
        return stream
    state: Any = object.__getstate__(stream)
    vars(made).update({name: _detached(value, copies) for name, value in vars(stream).copy().items()})
    for name, value in state[1].items() if isinstance(state, tuple) else ():  # from `__slots__`
        object.__setattr__(made, name, _detached(value, copies))
    return made
