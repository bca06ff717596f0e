"""Chooses the source of each batch of a DataLoader: the replicated log, the first peer on this host, or the loader's own workers.

The sampler always runs as usual. While batches come from another source, their tasks are not sent to the workers. The next task that a
worker gets carries the state changes, such as those of random generators, of all tasks that it missed.
"""

import copy
import os
import threading
from collections import defaultdict
from collections.abc import Callable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from typing import Any, Final, NamedTuple

import numpy
import torch
from torch import Tensor
from torch.utils.data import DataLoader, IterableDataset

from grapevine.scripts.forward.hooks.loading.dataset_state import STREAM
from grapevine.scripts.forward.hooks.loading.fetching import BatchRequest, LoadedBatch, load, state_of
from grapevine.scripts.forward.hooks.loading.host_batches import BatchId, HostBatches
from grapevine.scripts.forward.hooks.loading.outline import decode
from grapevine.scripts.forward.hooks.loading.skipping import BatchSkipper, LoaderHistory
from grapevine.scripts.forward.hooks.tensors.digests import number_of
from grapevine.scripts.runtime import local_time
from grapevine.scripts.runtime.patching import Method, patched
from grapevine.scripts.system.loader_internals import fed_iterator
from grapevine.scripts.system.torch_internals import GET_ITERATOR

#: A peer waits this many seconds for a batch from the host's first peer, plus a multiple of the last batch's loading time.
WAIT_SECONDS: Final = 5.0
WAIT_FACTOR: Final = 4.0


class LoaderHooks:
    """Patches DataLoader so that each of its iterators gets its batches through a `BatchFeed`.

    Args:
        skipping: Returns the `BatchSkipper`, or None while the script is not being logged, such as before the first step.
        host: The connection to the other peers on this host, if there are any.
    """

    def __init__(self, skipping: Callable[[], BatchSkipper | None], host: HostBatches | None) -> None:
        self._skipping = skipping
        self._host = host
        self._histories: dict[str, LoaderHistory] = {}
        self._pid = os.getpid()

    @contextmanager
    def active(self) -> Iterator[None]:
        """Apply the patch inside a `with` block."""
        try:
            with patched(DataLoader, GET_ITERATOR, self._wrap_get_iterator):
                yield
        finally:
            if self._host is not None:
                self._host.close()

    def _wrap_get_iterator(self, make_iterator: Method) -> Method:
        """Wrap the method that creates a DataLoader's iterator. Child processes and out-of-order loaders are left unchanged."""

        def new(loader: DataLoader[Any]) -> Any:
            if os.getpid() != self._pid or not getattr(loader, "in_order", True):
                return make_iterator(loader)
            is_shared = loader.num_workers > 0 and not isinstance(loader.dataset, IterableDataset)
            host = self._host if is_shared and threading.current_thread() is threading.main_thread() else None
            if host is not None:
                host.listen()
            return fed_iterator(loader, BatchFeed(loader, self._history(loader, host), self._skipping, host))

        return new

    def _history(self, loader: DataLoader[Any], host: HostBatches | None) -> LoaderHistory:
        """Return the history of all loaders with the same dataset class, length, batch size and sampler class."""
        dataset: Any = loader.dataset
        label = type(dataset).__name__
        size = None
        if not isinstance(dataset, IterableDataset):
            with suppress(Exception):  # with a sampler of its own, a dataset needs no length
                size = len(dataset)
        name = f"{label} {size} {loader.batch_size} {type(loader.sampler).__name__}"
        if name not in self._histories:
            is_receiver = host is not None and host.is_receiver
            self._histories[name] = LoaderHistory(name, label, loader.num_workers, is_substituted=is_receiver)
        return self._histories[name]


@dataclass
class _Task:
    """A batch whose indices the sampler has drawn.

    Attributes:
        key: Identifies it in the log.
        send: Passes it to its worker. None once the worker has it, or does not need it.
        logged: Its description in the log, once `is_looked_up`.
        pinned: The batch from the host's first peer, if a background thread receives and pins it.
    """

    indices: Any
    key: int
    worker: int
    send: Callable[[tuple[int, Any]], object] | None
    ticket: BatchId | None
    logged: LoadedBatch | None = None
    is_looked_up: bool = False
    pinned: Future[LoadedBatch | None] | None = None


class _Skipped(NamedTuple):
    """A placeholder batch that was built from the log."""

    batch: Any


class BatchFeed:
    """Supplies the batches of one DataLoader iterator. It implements `Feed` (scripts/system/loader_internals.py)."""

    def __init__(
        self,
        loader: DataLoader[Any],
        history: LoaderHistory,
        skipping: Callable[[], BatchSkipper | None],
        host: HostBatches | None,
    ) -> None:
        self._history = history
        self._skipping = skipping
        self._host = host
        self._num_prefetched = loader.num_workers * (loader.prefetch_factor or 0)
        self._tasks: dict[int, _Task] = {}
        self._missed: defaultdict[int, dict[str, Any]] = defaultdict(dict)  # the changes for each worker
        self._base_seed = 0
        self._num_fetched = 0
        self._last_seconds = 0.0
        self._last_ticket: BatchId | None = None
        self._pin: Callable[[Any], Any] | None = None
        self._pin_thread: ThreadPoolExecutor | None = None

    def _key(self, number: int, indices: Any) -> int:
        return number_of(self._history.name, number, _plain(indices))

    @contextmanager
    def timed(self) -> Iterator[None]:
        """Count a `with` block as time spent waiting for the DataLoader."""
        began = local_time.monotonic()
        yield
        if (skipping := self._skipping()) is not None:
            skipping.communicator.profiler.add("loader", local_time.monotonic() - began)

    def _with_checksum(self, batch: Any) -> Any:
        """Add a batch to the checksum of the labels, and return it. After a fast-forward, the checksum comes with the state."""
        if (skipping := self._skipping()) is not None and skipping.communicator.is_up_to_date:
            skipping.communicator.labels.add(batch, skipping.communicator.position)
        return batch

    # without workers

    def fetch(self, fetcher: Any, indices: Any, pin: Callable[[Any], Any]) -> Any:
        """Return the next batch of a loader without workers: a placeholder if it can be skipped, and otherwise the real batch."""
        history = self._history
        skipping = self._skipping()
        self._num_fetched += 1
        if skipping is None or not (history.is_slow or skipping.is_behind):
            loaded = load(fetcher, BatchRequest(indices, self._missed.pop(0, {}), is_described=False))
            history.add(loaded.seconds)
            return pin(self._with_checksum(loaded.batch))
        key = self._key(self._num_fetched - 1, indices)
        logged = skipping.find(history, key)
        skipped = None if logged is None else skipping.skip(history, logged)
        if skipped is not None:
            batch, changes = skipped
            state_of(fetcher).restore(changes)  # at once, because the script uses the same generators
            if STREAM in changes:
                self._missed[0] = {STREAM: changes[STREAM]}
            return batch
        position = skipping.communicator.position
        is_described = logged is not None or (history.is_slow and skipping.has_log)
        try:
            loaded = load(fetcher, BatchRequest(indices, self._missed.pop(0, {}), is_described))
        except StopIteration:
            if logged is not None:
                skipping.handle_mismatch(history)
            raise
        if skipping.communicator.position != position:
            loaded = LoadedBatch(loaded.batch, loaded.seconds, obstacle="loading a batch runs a model")
        history.add(loaded.seconds)
        skipping.record_loaded(history, key, loaded, logged)
        return pin(self._with_checksum(loaded.batch))

    # with workers

    def restart(self, base_seed: int) -> None:
        """Start a new epoch."""
        # If the script has left an epoch early, persistent workers have still drawn random numbers for the prefetched batches.
        self._send_all()
        self._tasks.clear()
        self._base_seed = base_seed

    def submit(self, number: int, indices: Any, worker: int, send: Callable[[tuple[int, Any]], object]) -> None:
        """Register the task for a batch. It goes to its worker at once, unless the batch is expected from another source."""
        key = self._key(number, indices)
        ticket = None if self._host is None else self._host.request(number_of(key, self._base_seed, worker))
        self._tasks[number] = _Task(copy.copy(indices), key, worker, send, ticket)  # a sampler may reuse its list
        if not self._history.is_substituted:
            self._send_all()

    def substitute(self, number: int, pin: Callable[[Any], Any] | None) -> object | None:
        """Return a batch from the log or from the host's first peer, or None if the loader's own worker must load it."""
        task = self._tasks.get(number)
        history = self._history
        if task is None or task.send is None:
            return None
        skipping = self._look_up(task)
        if skipping is not None and task.logged is not None and skipping.would_skip(history):
            if (skipped := skipping.skip(history, task.logged)) is None:
                self._send(number, task)  # only this batch is checked
                return None
            self._cancel(task, skipped[1])
            return _Skipped(skipped[0])
        if self._host is not None and self._host.is_receiver and task.ticket is not None:
            self._pin = pin
            deadline = self._deadline()
            loaded = (task.pinned and task.pinned.result()) or self._receive(task.ticket, deadline)
            if loaded is not None:
                self._cancel(task, decode(loaded.changes))
                return loaded
        history.is_substituted = False
        self._send_all()
        return None

    def deliver(self, number: int, result: LoadedBatch | _Skipped) -> Any:
        """Return the batch for the script. A real batch is also logged, and determines the expected source of the next ones."""
        task = self._tasks.pop(number)
        history = self._history
        self._forget_before(number)
        is_published = False
        if self._host is not None and task.ticket is not None:
            self._host.consume(task.ticket)
            is_published = any(map(self._host.was_published, (task.ticket, self._last_ticket or task.ticket)))
            self._last_ticket = task.ticket
        if isinstance(result, LoadedBatch):
            self._last_seconds = result.seconds
            history.add(result.seconds)
            history.is_substituted = is_published
            if (skipping := self._look_up(task)) is not None:
                skipping.record_loaded(history, task.key, result, task.logged)
                if task.logged is not None and skipping.would_skip(history):
                    history.is_substituted = True
            if self._pin is not None and is_published and number + 1 in self._tasks:
                self._pin_ahead(self._tasks[number + 1])
        return self._with_checksum(result.batch)

    def _deadline(self) -> float:
        return local_time.monotonic() + WAIT_SECONDS + WAIT_FACTOR * self._last_seconds

    def _receive(self, ticket: BatchId, deadline: float) -> LoadedBatch | None:
        """Return a batch of the host's first peer, pinned if the loader asks for that. Return None if it does not arrive."""
        assert self._host is not None
        loaded: LoadedBatch | None = self._host.take(ticket, deadline - local_time.monotonic())
        return loaded if loaded is None or self._pin is None else loaded._replace(batch=self._pin(loaded.batch))

    def _pin_ahead(self, task: _Task) -> None:
        """Receive and pin a batch while the script trains on the previous one."""
        if task.send is None or task.ticket is None:
            return
        if self._pin_thread is None:
            device = torch.accelerator.current_device_index()
            self._pin_thread = ThreadPoolExecutor(1, "pin batches", _prepare_pin_thread, (device,))
        task.pinned = self._pin_thread.submit(self._receive, task.ticket, self._deadline())

    def _forget_before(self, number: int) -> None:
        """Drop the tasks that gave no batch, because the dataset raised an error or the worker's stream had ended."""
        for earlier in [each for each in self._tasks if each < number]:
            task = self._tasks.pop(earlier)
            skipping = None if task.logged is None else self._skipping()
            if skipping is not None:
                skipping.handle_mismatch(self._history)

    def _look_up(self, task: _Task) -> BatchSkipper | None:
        """Look up a task's batch in the log, at most once. Return the `BatchSkipper`, or None if the script is not being logged."""
        skipping = self._skipping()
        if skipping is not None and not task.is_looked_up:
            task.logged = skipping.find(self._history, task.key)
            task.is_looked_up = True
        return skipping

    def _cancel(self, task: _Task, changes: dict[str, Any]) -> None:
        """Cancel a task, and keep its state changes for the worker's next task."""
        task.send = None
        self._missed[task.worker] |= changes

    def _send_all(self) -> None:
        for number, task in self._tasks.items():
            self._send(number, task)

    def _send(self, number: int, task: _Task) -> None:
        """Send a task to its worker, unless it was already sent or cancelled."""
        if task.send is None:
            return
        destination = None
        if self._host is not None and task.ticket is not None:
            destination = self._host.destination(task.ticket, self._num_prefetched)
        is_described = destination is not None or self._needs_description(self._skipping())
        task.send((number, BatchRequest(task.indices, self._missed.pop(task.worker, {}), is_described, destination)))
        task.send = None

    def _needs_description(self, skipping: BatchSkipper | None) -> bool:
        """Return whether a batch may be logged, or compared with the log."""
        history = self._history
        may_be_slow = history.is_slow or history.num_slow > 0 or not history.seconds
        if skipping is None:  # the script may get this batch after its first step
            return may_be_slow
        return skipping.has_log and (may_be_slow or skipping.is_behind)


def _prepare_pin_thread(device: int) -> None:
    torch.set_num_threads(1)  # for this thread only
    torch.accelerator.set_device_index(device)  # otherwise pinning creates a context on the first GPU


def _plain(indices: Any) -> Any:
    """Return indices in a form whose `repr` is complete, and does not depend on the version of a library."""
    if isinstance(indices, list | tuple):
        return [each if type(each) is int else _plain(each) for each in indices]
    return indices.tolist() if isinstance(indices, Tensor | numpy.ndarray | numpy.generic) else indices
