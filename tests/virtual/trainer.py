"""Runs real peers in virtual time, for many tests of the daemon. Their trainer runs on the event loop instead of in a thread."""

import asyncio
import functools
import random
from collections.abc import Callable, Coroutine
from contextlib import AbstractContextManager
from typing import Any, ClassVar
from unittest import mock

import pytest
import torch
from torch import Tensor

from grapevine.daemon import round_runner
from grapevine.gossip.core.effects import Accumulated
from grapevine.training.chunks.trainer import Trainer, _Work
from tests.daemon.fingerprints import cached_fingerprints
from tests.daemon.tasks import Linear
from tests.virtual import loop as virtual
from tests.virtual.loop import VirtualLoop


class LoopTrainer(Trainer):
    """A trainer without a thread. One callback starts a chunk. Another one computes its gradient at the virtual time at which the chunk
    ends.

    This time depends on the option chunk_seconds, so the option must be set."""

    _work: _Work | None = None
    _timer: asyncio.TimerHandle | None = None
    _running: asyncio.AbstractEventLoop | None = None

    def start(self) -> None:
        self._running = asyncio.get_running_loop()
        self._running.call_soon(self._begin)

    def stop(self, timeout: float) -> bool:
        if self._timer is not None:
            self._timer.cancel()
        return super().stop(timeout)

    def open(
        self,
        round: int,
        params: Tensor,
        lock: AbstractContextManager[object],
        samples_clock: int = 0,
    ) -> None:
        super().open(round, params, lock, samples_clock)
        if self._running is not None:
            self._running.call_soon(self._begin)

    def wait_for_pass(self, timeout: float) -> None:
        """Return at once. The pass begins in a callback, which can't run while the caller waits."""

    def close(self, round: int, reason: str) -> Accumulated:
        done = super().close(round, reason)
        if self._accumulator.is_outdated and self._running is not None and self._work is not None:
            self._running.call_soon(self._end, self._work)
        return done

    def current_work(self) -> int | None:
        return None if self._work is None else self._work.number

    def _begin(self) -> None:
        if self._work is not None or self._running is None:
            return
        if not self._has_work():
            self._nominal_end = None  # as in the thread, the next chunk can't begin in the past
            return
        self._work = work = self._next()
        if work is not None:
            end = self._planned_end(work, self._seconds_of(work, work.started))
            self._timer = self._running.call_at(end, self._end, work)

    def _end(self, work: _Work) -> None:
        if work is not self._work:
            return
        assert self._timer is not None
        self._timer.cancel()
        event = self._train(work)
        self._work = None
        if event is not None:
            self._notify(event)
            self._begin()


class SwitchableTask(Linear):
    """A least-squares task whose training can be switched off. While `trains` is False, the learning rate is 0, so peers only average their
    models."""

    trains: ClassVar[bool] = True

    def learning_rate_factor(self, samples: int, planned: int | None = None) -> float:
        return float(self.trains)

    def test_data(self) -> Any:
        return self.train_data()


def run_peers[T](main: Callable[[VirtualLoop], Coroutine[Any, Any, T]], seed: int = 0, *, off_loop: bool = False) -> T:
    """Run a coroutine in virtual time and return its result. The peers in it must have the option chunk_seconds.

    off_loop: compute with vectors in another thread, as the daemon does with large models. In virtual time, this takes some milliseconds.
    """
    torch.set_num_threads(1)
    inline = 0 if off_loop else round_runner.INLINE
    with (
        cached_fingerprints(),
        mock.patch("grapevine.tasks.parts.Trainer", LoopTrainer),
        mock.patch.object(round_runner, "INLINE", inline),
        # The random numbers must be the same if a run is repeated.
        mock.patch("grapevine.gossip.algorithms.relay.token_bytes", random.Random(seed).randbytes),
    ):
        return virtual.run(main, seed)


def in_virtual_time[**P](test: Callable[P, Coroutine[Any, Any, None]]) -> Callable[P, None]:
    """Let an async test run in virtual time. Use this if its result depends on durations, which a busy machine would change.

    The test can't use sockets or threads, and its peers must have the option chunk_seconds."""

    @functools.wraps(test)
    def run(*args: P.args, **kwargs: P.kwargs) -> None:
        run_peers(lambda loop: test(*args, **kwargs))

    pytest.mark.virtual(run)
    return run
