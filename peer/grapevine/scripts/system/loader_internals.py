"""Subclasses of the DataLoader's iterators, which let a `Feed` decide where each batch comes from.

Samplers, seeds and worker processes are those of torch. Like system/torch_internals.py, this module uses private names of torch."""

from collections.abc import Callable
from contextlib import AbstractContextManager
from functools import partial
from types import SimpleNamespace
from typing import Any, Protocol

from torch.utils.data import DataLoader
from torch.utils.data._utils import signal_handling

from grapevine.scripts.system.torch_internals import MultiProcessIterator, SingleProcessIterator, pin_batch


class Feed(Protocol):
    """Provides the batches of one iterator."""

    def timed(self) -> AbstractContextManager[None]:
        """Return a context manager that times the script's wait for a batch."""

    def restart(self, base_seed: int) -> None:
        """Begin an epoch with worker processes."""

    def submit(self, number: int, indices: Any, worker: int, send: Callable[[tuple[int, Any]], object]) -> None:
        """Handle the request for batch `number`. To load it in the worker, call `send` with `number` and the argument for `fetch`."""

    def substitute(self, number: int, pin: Callable[[Any], Any] | None) -> object | None:
        """Return a replacement for the worker's result, or None. In the latter case, the request must have been sent to the worker.

        `pin` is None if the loader does not pin its batches.
        """

    def deliver(self, number: int, result: Any) -> Any:
        """Extract the batch from the result of a worker or of `substitute`."""

    def fetch(self, fetcher: Any, indices: Any, pin: Callable[[Any], Any]) -> Any:
        """Return the next batch of an iterator without worker processes."""


def fed_iterator(loader: DataLoader[Any], feed: Feed) -> Any:
    """Return a new DataLoader iterator whose batches come from a `Feed`."""
    if not loader.num_workers:
        return _InProcess(loader, feed)
    loader.check_worker_number_rationality()
    return _WithWorkers(loader, feed)


class _InProcess(SingleProcessIterator):  # type: ignore[misc]
    def __init__(self, loader: DataLoader[Any], feed: Feed) -> None:
        self._feed = feed
        super().__init__(loader)

    def _next_data(self) -> Any:
        with self._feed.timed():
            return self._feed.fetch(self._dataset_fetcher, self._next_index(), self._pin)

    def _pin(self, batch: Any) -> Any:
        return pin_batch(batch, self._pin_memory_device) if self._pin_memory else batch


class _WithWorkers(MultiProcessIterator):  # type: ignore[misc]
    _index_queues: list[Any]

    def __init__(self, loader: DataLoader[Any], feed: Feed) -> None:
        self._feed = feed
        super().__init__(loader)

    def _reset(self, loader: DataLoader[Any], first_iter: bool = False) -> None:
        self._feed.restart(self._base_seed)
        super()._reset(loader, first_iter)

    def _try_put_index(self) -> None:
        queues = self._index_queues
        tasks: list[tuple[int, Any]] = []
        self._index_queues = [SimpleNamespace(put=tasks.append)] * len(queues)
        try:
            super()._try_put_index()
        finally:
            self._index_queues = queues
        for number, indices in tasks:
            worker = self._task_info[number][0]
            self._feed.submit(number, indices, worker, queues[worker].put)

    def _get_data(self) -> Any:
        pin = partial(pin_batch, device=self._pin_memory_device) if self._pin_memory else None
        result = self._feed.substitute(self._rcvd_idx, pin)
        return super()._get_data() if result is None else (self._rcvd_idx, result)

    def _next_data(self) -> Any:
        with self._feed.timed():
            result = super()._next_data()
        return self._feed.deliver(self._rcvd_idx - 1, result)


def is_worker_loop(function: object) -> bool:
    """Return whether a process with this target is the worker of a DataLoader, of torch or of torchdata."""
    return getattr(function, "__name__", "") == "_worker_loop"


def after_worker_signals(callback: Callable[[], object]) -> None:
    """In a worker process, call a function after torch has installed its native signal handlers."""
    module: Any = signal_handling
    install = module._set_worker_signal_handlers
    module._set_worker_signal_handlers = lambda: (install(), callback())
