"""Reads batches from memory, from an iterable dataset (a stream), or from prefetching DataLoader workers."""

from __future__ import annotations

import itertools
import sys
import threading
from collections import deque
from collections.abc import Callable, Iterator, Mapping
from typing import Any, Final, TypeAlias, cast

import torch
from torch.utils.data import DataLoader, Dataset, IterableDataset, TensorDataset, default_collate

from grapevine.training.data import Indices, SampleStream
from grapevine.training.task import Batch, TaskError

#: How many of the last samples of a stream are kept in memory, because their gradient may be computed again.
KEPT_SAMPLES: Final = 512
#: The number of samples of a stream on which models are evaluated, if --eval-samples is not given.
EVALUATED_SAMPLES: Final = 2000


class StreamDataset(Dataset[Any]):
    """Wraps an IterableDataset as an infinitely repeating map-style dataset.

    To return a sample that is not among the last KEPT_SAMPLES, the data set is read again from its beginning."""

    def __init__(self, samples: IterableDataset[Any]) -> None:
        self._samples = samples
        self._recent: deque[Any] = deque(maxlen=KEPT_SAMPLES)
        self._number = 0  # number of the next sample
        self._source = self._endless()

    def __getitem__(self, index: int) -> Any:
        if index < self._number - len(self._recent):
            self._source, self._number = self._endless(), 0
            self._recent.clear()
        while self._number <= index:
            self._recent.append(next(self._source))
            self._number += 1
        return self._recent[index - self._number]

    def _endless(self) -> Iterator[Any]:
        while True:
            is_empty = True
            for sample in self._samples:
                is_empty = False
                yield sample
            if is_empty:
                raise TaskError(f"{type(self._samples).__name__} has no sample.")


#: Reads a batch, given its sample indices [b] and the number of samples that the peer consumed before it.
Reader: TypeAlias = Callable[[Indices, int], Batch]


def batch_reader(dataset: Dataset[Any], options: Mapping[str, Any], order: SampleStream | None = None) -> Reader:
    """Return a function that reads batches of a data set.

    Args:
        options: The options for torch's DataLoader (`Task.loader`).
        order: The order in which the peer uses its samples. Without it, no worker processes of a DataLoader read samples in advance.
    """
    if order is not None and options.get("num_workers", 0):
        return WorkerReader(dataset, options, order).read
    if isinstance(dataset, TensorDataset) and "collate_fn" not in options:
        tensors = dataset.tensors

        def read_tensors(indices: Indices, position: int = 0) -> Batch:
            rows = torch.from_numpy(indices)
            return Batch.of([tensor.index_select(0, rows) for tensor in tensors])

        return read_tensors
    numbered = StreamDataset(dataset) if isinstance(dataset, IterableDataset) else dataset
    collate = options.get("collate_fn", default_collate)

    def read_samples(indices: Indices, position: int = 0) -> Batch:
        return Batch.of(collate([numbered[int(i)] for i in indices]))

    return read_samples


class WorkerReader:
    """Prefetches a peer's batches with DataLoader workers."""

    def __init__(self, dataset: Dataset[Any], options: Mapping[str, Any], order: SampleStream) -> None:
        if isinstance(dataset, IterableDataset):
            raise TaskError(
                "DataLoader workers cannot read a stream: remove num_workers from the task's loader options."
            )
        self._dataset = dataset
        self._options = options
        self._order = order
        self._position: int | None = None  # the position of the next batch
        self._batches: Iterator[Any] = iter(())

    def read(self, indices: Indices, position: int = 0) -> Batch:
        order = self._order
        is_expected = position == self._position and len(indices) == order.chunk_samples
        if not is_expected:
            order.seek(position)
            order.chunk_samples = len(indices)
            self._batches = iter(())  # ends the workers of the previous DataLoader, and its threads
            for thread in threading.enumerate():
                if thread.name == "QueueFeederThread":
                    thread.join(1.0)
            # With other threads in this process, a fork may hang. Otherwise fork, so that the workers notice if this process is killed.
            context = "fork" if threading.active_count() == 1 else "forkserver"
            if sys.platform != "linux":  # other systems can't fork, or not safely
                context = "spawn"
            options = {"multiprocessing_context": context, **self._options}
            sampler = (order.next().tolist() for _ in itertools.count())
            self._batches = iter(DataLoader(self._dataset, batch_sampler=sampler, **options))
        self._position = position + (order.stride or len(indices))
        return Batch.of(next(self._batches))


def first_samples(dataset: Dataset[Any], most: int) -> Dataset[Any]:
    """Return the data set, or the first samples of a stream.

    Args:
        most: How many samples of a stream to use; 0: EVALUATED_SAMPLES.
    """
    if not isinstance(dataset, IterableDataset):
        return dataset
    return cast(
        "Dataset[Any]", list(itertools.islice(dataset, most or EVALUATED_SAMPLES))
    )  # a list has the same methods
