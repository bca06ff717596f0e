"""Reads batches from memory, from an iterable dataset (a stream), or from prefetching DataLoader workers."""

import copy
import itertools
import math
from collections import OrderedDict, deque
from collections.abc import Callable, Iterable, Iterator, Mapping, MutableMapping
from functools import partial
from typing import Any, Final

import numpy as np
import torch
from torch import Tensor
from torch.utils.data import Dataset, IterableDataset, TensorDataset, default_collate

from grapevine.training.data.block_files import Loaded, unpacked
from grapevine.training.data.loader_workers import Prefetched, stream_epochs
from grapevine.training.data.map_epochs import MapEpochs, with_positions
from grapevine.training.data.sampling import Indices, SampleStream, ShardedStream
from grapevine.training.data.streams import Epochs, peek
from grapevine.training.fetching import fetch
from grapevine.training.moving import moved
from grapevine.training.task import Batch, TaskError

#: How many of the last samples of a stream are kept in memory, because simulated peers read one stream at different positions.
KEPT_SAMPLES: Final = 512
#: The number of samples of a stream on which models are evaluated, if --eval-samples is not given.
EVALUATED_SAMPLES: Final = 2000


class StreamDataset(Dataset[Any]):
    """Wraps an IterableDataset as an infinitely repeating map-style dataset.

    To return a sample that is not among the last KEPT_SAMPLES, the data set is read again from its beginning.

    Args:
        epochs: Returns the epochs from the beginning, if they are not just repetitions of `samples`.
    """

    def __init__(
        self, samples: IterableDataset[Any], epochs: Callable[[], Iterator[Iterable[Any]]] | None = None
    ) -> None:
        self._endless = partial(_samples_of, type(samples).__name__, epochs or partial(itertools.repeat, samples))
        self._length = 0  # of the first epoch, once it has ended
        self._recent: deque[Any] = deque(maxlen=KEPT_SAMPLES)
        self._number = 0  # number of the next sample
        self._source = self._endless()

    def __getitem__(self, index: int) -> Any:
        if index < self._number - len(self._recent):
            self._source, self._number = self._endless(), 0
            self._recent.clear()
        while self._number <= index:
            epoch, sample = next(self._source)
            if epoch and not self._length:
                self._length = self._number
            self._recent.append(sample)
            self._number += 1
        return self._recent[index - self._number]

    def rotated(self, index: int, count: int) -> Any:
        """Return a sample for one of `count` peers that take turns. Their order shifts before they would get the same samples again."""
        first = index - index % count
        if not self._length and first >= self._number:
            self[first]  # may find the end of the epoch
        shift = first // math.lcm(self._length, count) if self._length else 0
        return self[first + (index + shift) % count]


def _samples_of(name: str, epochs: Callable[[], Iterator[Iterable[Any]]]) -> Iterator[tuple[int, Any]]:
    for number, epoch in enumerate(epochs()):
        is_empty = True
        for sample in epoch:
            is_empty = False
            yield number, sample
        if is_empty:
            raise TaskError(f"{name} has no sample.")


#: Reads a batch, given its sample indices [b] and the number of samples that the peer consumed before it.
type Reader = Callable[[Indices, int], Batch]
#: Like `Reader`, but it need not collate the samples.
type _Source = Callable[[list[int], int], Loaded]


def batch_reader(
    dataset: Dataset[Any],
    options: Mapping[str, Any],
    order: SampleStream | None = None,
    epochs: MapEpochs | None = None,
) -> Reader:
    """Return a function that reads batches of a data set.

    The reader of a stream calls its `set_epoch`. So checks and evaluations must pass the stream through `first_samples`.

    Args:
        options: The options for torch's DataLoader (`Task.loader`).
        order: The order in which the peer uses its samples. Without it, no worker processes of a DataLoader read samples in advance.
        epochs: Reads the samples of a map-style dataset that has `set_epoch`.
    """
    collate = options.get("collate_fn", default_collate)
    if isinstance(dataset, IterableDataset):
        return _SequentialReader(_stream_source(dataset, options, order), collate, order, is_stream=True)
    if order is not None and options.get("num_workers", 0):
        in_workers = None if collate is default_collate else partial(_collate_copies, collate)
        ahead = Prefetched(dataset, options, order, in_workers, epochs)
        return _SequentialReader(ahead.take, collate, order, is_stream=False, regroups=ahead.joins_blocks)
    if epochs is not None:
        return lambda indices, position: Batch.of(collate(epochs.fetch(with_positions(indices.tolist(), position))))
    if isinstance(dataset, TensorDataset) and "collate_fn" not in options:

        def read_tensors(indices: Indices, position: int = 0) -> Batch:
            rows = torch.from_numpy(indices)
            return Batch.of(
                [each.index_select(0, rows if each.is_cpu else moved(rows, each.device)) for each in dataset.tensors]
            )

        return read_tensors

    def read_samples(indices: Indices, position: int = 0) -> Batch:
        return Batch.of(collate(fetch(dataset, indices.tolist())))

    return read_samples


def _stream_source(stream: IterableDataset[Any], options: Mapping[str, Any], order: SampleStream | None) -> _Source:
    """Return a function that reads samples of a stream by their numbers. A shard is opened when it is first needed."""
    every = order.every if order is not None else None
    original = stream.whole if isinstance(stream, ShardedStream) else stream
    current: dict[int, int] = {}

    def numbered(shards: list[IterableDataset[Any]], *, is_own: bool = True, is_shared: bool = False) -> StreamDataset:
        epochs = Epochs(shards, original, current)
        if order is None or not (is_own and options.get("num_workers", 0)):
            return StreamDataset(shards[0], epochs.read)
        seed = order.common_seed if is_shared else order.shuffle_seed  # peers must shuffle a shared stream alike
        return StreamDataset(shards[0], partial(stream_epochs, epochs, options, seed, order.batch_samples))

    if isinstance(stream, ShardedStream) and stream.shards:
        n = stream.count
        own = range(every.first, n, every.step) if every else range(0)  # in an open run, any shard may become its own
        if num_workers := options.get("num_workers", 0):
            options = {**options, "num_workers": math.ceil(num_workers / max(len(own) // 2, 1))}
        of_peer = [numbered(stream.shards_of(peer), is_own=peer in own) for peer in range(n)]
        unstarted = [*own] if num_workers else []

        def read_shards(indices: list[int], position: int) -> Loaded:
            while unstarted:  # only the first read can fork the workers, because the peer has no threads yet
                of_peer[unstarted.pop()][0]
            return Loaded([of_peer[i % n][i // n] for i in indices])

        return read_shards
    count = stream.count if isinstance(stream, ShardedStream) and stream.rotates else 1  # of the peers that take turns
    whole = numbered([original], is_shared=every is not None and every.step > 1)
    return lambda indices, position: Loaded([whole.rotated(i, count) for i in indices])


class _SequentialReader:
    """Reads from a source for which going back is slow. It keeps two batches, because a peer may read them again, also in parts.

    Args:
        regroups: Whether samples may form another batch than that for which they were read.
    """

    def __init__(
        self,
        source: _Source,
        collate: Callable[[list[Any]], Any],
        order: SampleStream | None,
        *,
        is_stream: bool,
        regroups: bool = True,
    ) -> None:
        self._source = source
        self._collate = collate
        self._is_stream, self._regroups = is_stream, regroups
        self._batch_samples = order.batch_samples if order is not None else 0
        self._kept: OrderedDict[int, Any] = OrderedDict()
        self._end = 0  # the position after the newest sample
        self._newest: list[int] = []  # the indices of the last batch
        self._error: Exception | None = None

    @property
    def kept(self) -> list[Any]:
        return [*map(unpacked, self._kept.values())] if self._regroups else []

    def __call__(self, indices: Indices, position: int = 0) -> Batch:
        wanted: list[int] = indices.tolist()
        # The indices of a map-style dataset recur in the next epoch, and then need a new augmentation.
        repeated = wanted if self._is_stream else wanted[: max(self._end - position, 0)]
        if not self._regroups and (repeated != self._newest or len(repeated) < len(wanted)):
            repeated = []
        self._newest = wanted
        samples = [self._kept[i] for i in itertools.takewhile(self._kept.__contains__, repeated)]
        batch = None
        if missing := wanted[len(samples) :]:
            loaded = self._load(missing, position + len(samples))
            batch = None if samples else loaded.batch
            samples += loaded.samples
            self._end = position + len(wanted)
        for index, sample in zip(wanted, samples, strict=True):
            self._kept[index] = sample
            self._kept.move_to_end(index)
        self._batch_samples = max(self._batch_samples, len(wanted))
        while len(self._kept) > 2 * self._batch_samples:
            self._kept.popitem(last=False)
        return Batch.of(_collate_copies(self._collate, [*map(unpacked, samples)]) if batch is None else batch)

    def _load(self, indices: list[int], position: int) -> Loaded:
        """Read from the source, or repeat its error. A warm-up may have ignored that, but the source has ended or lost a block."""
        if self._error is not None:
            raise self._error
        try:
            return self._source(indices, position)
        except Exception as error:
            self._error = error
            raise


def _collate_copies(collate: Callable[[list[Any]], Any], samples: list[Any]) -> Any:
    return collate(samples if collate is default_collate else copied(samples))


def copied(value: Any) -> Any:
    """Copy samples for a collate function, which may change them. `deepcopy` would copy the whole storage of a view."""
    if isinstance(value, int | float | str):
        return value
    if isinstance(value, Tensor):
        return value.clone()
    if type(value) in (list, tuple):
        return type(value)(map(copied, value))
    if isinstance(value, MutableMapping):
        value = copy.copy(value)
        value.update({name: copied(part) for name, part in value.items()})
    return value.copy() if isinstance(value, np.ndarray) else value


class _Stored(Dataset[Any]):
    """Samples in memory that stay the same when a collate function changes its arguments."""

    def __init__(self, samples: Iterable[Any]) -> None:
        self._samples = list(samples)

    def __len__(self) -> int:
        return len(self._samples)

    def __getitem__(self, index: int) -> Any:
        return copied(self._samples[index])


def own_data(data: Dataset[Any], peer: int) -> Dataset[Any]:
    """Return the part of the training set that a peer can open. Of a stream, it may have only its own shard."""
    shards = data.shards if isinstance(data, ShardedStream) else ()
    return shards[peer % len(shards)] if shards else data


def some_samples(dataset: Dataset[Any], reader: Reader, at_least: int, at_most: int) -> Dataset[Any]:
    """Return a map-style dataset for an experiment. Prefer the reader's last samples, because a second iterator may disturb a stream."""
    if isinstance(reader, _SequentialReader) and len(kept := reader.kept) >= at_least:
        return _Stored(kept)
    return first_samples(dataset, at_most)


def first_samples(dataset: Dataset[Any], most: int) -> Dataset[Any]:
    """Return the data set, or the first samples of a stream.

    Args:
        most: How many samples of a stream to use; 0: EVALUATED_SAMPLES.
    """
    if not isinstance(dataset, IterableDataset):
        return dataset
    return _Stored(peek(dataset, most or EVALUATED_SAMPLES))
