"""Shards the batches of a stream (`IterableDataset`). A stream has no indices, so each peer reads all samples and keeps its shard.

The samples are read where the dataset is: in this process, or in the worker processes of a DataLoader. Each request for a batch contains
what a worker must know. So this also works if a worker is a new process (`spawn`, `forkserver`).
"""

from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from copy import copy
from functools import partial
from itertools import repeat
from typing import Any, NamedTuple

from torch.utils.data import DataLoader, get_worker_info

from grapevine.balancing.shards import ShardRange
from grapevine.scripts.runtime.loader.placeholders import placeholder_batches
from grapevine.scripts.runtime.loader.random_order import CommonRandom
from grapevine.scripts.runtime.patching import Method, patched, unpatched
from grapevine.scripts.system.torch_internals import StreamFetcher
from grapevine.training.data.own_order import holds_iterator, in_turns

#: Keeps the patches of a worker process until it ends.
_patches = ExitStack()


class StreamRequest(list[None]):
    """A request for the next batch of a stream: a list with one None for each sample, as torch expects it.

    Attributes:
        batch: The index of the batch within its pass.
        part: The shard to return, or None for all samples.
        order: The seeds of the stream's random numbers.
        min_samples: The minimum number of samples to return.
        place: Selects the order of the remaining batches. 0 keeps that of the stream.
    """

    def __init__(
        self,
        length: int,
        batch: int,
        part: ShardRange | None,
        order: tuple[int | None, ...],
        min_samples: int,
        place: int,
    ) -> None:
        super().__init__([None] * length)
        self.batch, self.part, self.order, self.min_samples, self.place = batch, part, order, min_samples, place

    def __reduce__(self) -> tuple[Any, ...]:
        return StreamRequest, (len(self), self.batch, self.part, self.order, self.min_samples, self.place)


class StreamBatch(NamedTuple):
    """The batch that answers a `StreamRequest`.

    Attributes:
        num_own: The size of this peer's shard.
        num_samples: The global batch size.
    """

    data: Any
    batch: int
    num_own: int
    num_samples: int
    is_divided: bool


class _Later:
    """Defers `iter(dataset)` until the first sample is needed, because the seed arrives with the first request."""

    def __init__(self, dataset: Any) -> None:
        self._dataset = dataset

    def __iter__(self) -> Iterator[Any]:
        yield from self._dataset


@contextmanager
def divided_streams() -> Iterator[None]:
    """Make the streams of this process understand a `StreamRequest` inside a `with` block."""
    with patched(StreamFetcher, "__init__", _start), patched(StreamFetcher, "fetch", _fetch):
        yield


def _start(make: Method) -> Method:
    def new(fetcher: Any, dataset: Any, *args: Any) -> None:
        make(fetcher, _Later(dataset), *args)
        fetcher.dataset = dataset
        fetcher.order, fetcher.turns, fetcher.num_read = None, None, 0

    return new


def _fetch(read: Method) -> Method:
    def new(fetcher: Any, request: Any) -> Any:
        if not isinstance(request, StreamRequest):
            return read(fetcher, request)
        if request.place and fetcher.turns is None and not holds_iterator(fetcher.dataset):
            size = len(request) * fetcher.auto_collation
            fetcher.turns = in_turns(_readings(read, copy(fetcher), request), request.place, fetcher.num_read, size)
        samples = next(fetcher.turns) if fetcher.turns else _samples(read, fetcher, request)
        return _answer(request, samples, fetcher.collate_fn, fetcher.auto_collation)

    return new


def _samples(read: Method, fetcher: Any, request: StreamRequest) -> Any:
    """Return the samples of the next batch. Each new fetcher gives the stream the same random numbers."""
    if fetcher.order != request.order:
        worker, fetcher.order = get_worker_info(), request.order
        fetcher.random = CommonRandom(*request.order, worker.id if worker else 0)
    collate, fetcher.collate_fn = fetcher.collate_fn, _return
    fetcher.num_read += 1
    try:
        with fetcher.random:
            return read(fetcher, request)
    finally:
        fetcher.collate_fn = collate


def _readings(read: Method, fetcher: Any, request: StreamRequest) -> Iterator[Iterator[Any]]:
    """Yield the remaining batches of a stream, and then all of them again and again."""
    while True:
        yield map(partial(_samples, read, fetcher), repeat(request))
        fetcher = type(fetcher)(fetcher.dataset, fetcher.auto_collation, fetcher.collate_fn, fetcher.drop_last)


def _return(samples: Any) -> Any:
    return samples


def filled(own: Any, samples: Any, min_samples: int) -> Any:
    """Pad the shard `own` to `min_samples` by repeating its sample, which keeps the mean gradient.

    An empty shard is padded with the first sample of the full batch `samples`.
    """
    return own if len(own) >= min_samples else [*(own if len(own) else samples[:1])] * min_samples


def _answer(request: StreamRequest, samples: Any, collate: Callable[[Any], Any], is_batch: bool) -> StreamBatch:
    """Return this peer's shard of the samples. If it is empty, a sample takes its place, because a batch can't be empty."""
    if not is_batch:
        return StreamBatch(collate(samples), request.batch, int(request.part is None), 0, request.part is not None)
    if request.part is None:
        return StreamBatch(collate(samples), request.batch, len(samples), len(samples), False)
    own = samples[request.part.of(len(samples))]
    return StreamBatch(collate(filled(own, samples, request.min_samples)), request.batch, len(own), len(samples), True)


class _PreparedWorker:
    """Prepares a worker process for requests, and then calls the `worker_init_fn` of the script."""

    def __init__(self, original: Callable[[int], None] | None) -> None:
        self.original = original

    def __call__(self, worker: int) -> None:
        if StreamFetcher.fetch is unpatched(StreamFetcher, "fetch"):  # a forked process has the patches already
            _patches.enter_context(divided_streams())
            _patches.enter_context(placeholder_batches())
        if self.original is not None:
            self.original(worker)


@contextmanager
def prepared_workers(loader: DataLoader[Any]) -> Iterator[None]:
    """Prepare the worker processes that the loader starts inside a `with` block."""
    original = loader.worker_init_fn
    loader.worker_init_fn = _PreparedWorker(original)
    try:
        yield
    finally:
        loader.worker_init_fn = original
