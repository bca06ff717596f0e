"""Tests that a task's data reaches the loader's workers whatever threads exist, and that no error of the data gets lost."""

import sys
import threading
from collections.abc import Callable, Iterator
from typing import Any

import numpy as np
import pytest
from torch.utils.data import Dataset, IterableDataset, get_worker_info

from grapevine.launch.forking import forkserver
from grapevine.training.data.reading import batch_reader
from grapevine.training.data.sampling import EveryNth, SampleStream
from grapevine.training.data.worker_start import worker_context
from grapevine.training.task import TaskError

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="other systems never fork")


class Mapped(Dataset[int]):
    def __init__(self, function: Callable[[int], int]) -> None:
        self.function = function

    def __getitem__(self, index: int) -> int:
        return self.function(index)


class MappedStream(IterableDataset[int]):
    def __init__(self, function: Callable[[int], int]) -> None:
        self.function = function

    def __iter__(self) -> Iterator[int]:
        return map(self.function, range(20))


class TMonitor(threading.Thread):
    """The name of tqdm's class."""


def first_batch(data: Dataset[int], **options: Any) -> tuple[Callable[[], list[int]], list[int]]:
    """Return a function that reads the first batch, and its indices."""
    share = EveryNth(0, 1) if isinstance(data, IterableDataset) else np.arange(20)
    ahead, order = (SampleStream(share, 0, 0, 4) for _ in range(2))
    read, indices = batch_reader(data, {"num_workers": 1, **options}, ahead), order.next()
    return lambda: read(indices, 0).targets.tolist(), indices.tolist()


def add_thread(monkeypatch: pytest.MonkeyPatch, thread: threading.Thread) -> None:
    monkeypatch.setattr(threading, "enumerate", lambda: [threading.current_thread(), thread])


@pytest.mark.parametrize(("thread", "method"), [(TMonitor(), "fork"), (threading.Thread(), "forkserver")])
def test_only_an_unknown_thread_prevents_a_fork(
    thread: threading.Thread, method: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    add_thread(monkeypatch, thread)
    assert worker_context(None).get_start_method() == method


@pytest.mark.slow
@pytest.mark.parametrize("kind", [Mapped, MappedStream])
def test_lambdas_reach_workers_that_are_not_forked(kind: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    forkserver.context()  # otherwise the loader would start a fork server without torch, which all later tests would use
    add_thread(monkeypatch, threading.Thread())
    factors = [1]
    data = kind(lambda i: factors[-1] * i if get_worker_info() else -1)
    read, indices = first_batch(data, worker_init_fn=lambda _: factors.append(3))
    assert read() == [3 * i for i in indices]


@pytest.mark.slow
@pytest.mark.parametrize("kind", [Mapped, MappedStream])
def test_an_object_that_cannot_be_sent_is_named(kind: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    forkserver.context()
    add_thread(monkeypatch, threading.Thread(name="uploader"))
    lock = threading.Lock()
    read, _ = first_batch(kind(lambda i: i + lock.locked()))
    for _attempt in ("the warm-up", "the training"):
        with pytest.raises(TaskError, match=r"cannot pickle '_thread.lock'.*set num_workers to 0.*'uploader'"):
            read()


@pytest.mark.parametrize(("kind", "num_workers"), [(Mapped, 1), (MappedStream, 1), (MappedStream, 0)])
def test_an_error_that_the_warm_up_ignores_occurs_again(kind: Any, num_workers: int) -> None:
    errors = [KeyError("label")]

    def fail_once(index: int) -> int:
        if errors:
            raise errors.pop()
        return index

    read, _ = first_batch(kind(fail_once), num_workers=num_workers, multiprocessing_context="fork")
    for _attempt in ("the warm-up", "the training"):
        with pytest.raises(KeyError, match="label"):
            read()
