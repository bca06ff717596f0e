"""An asyncio event loop with virtual time, which simulates several processes.

If no callback is ready, the virtual time jumps to the next timer. So waiting takes no real time.

Each callback belongs to a simulated process, which a context variable contains. The callbacks of a paused process wait, and those of a
killed process never run. If callbacks of several processes are due at the same time, they run in a random order that depends only on the
seed.
"""

import asyncio
import contextlib
import heapq
import itertools
import random
import time
import zlib
from collections import deque
from collections.abc import Callable, Coroutine, Iterator
from contextvars import Context, ContextVar, copy_context
from typing import Any
from unittest import mock

#: The wall clock at virtual time 0, in seconds since 1970.
EPOCH = 1.8e9
#: After this many iterations at the same virtual time, some task is in a busy loop.
MAX_ITERATIONS = 100_000


class Process:
    """A simulated process. clock_offset: by how many seconds its wall clock is ahead."""

    def __init__(self, name: str, clock_offset: float = 0.0) -> None:
        self.name = name
        self.clock_offset = clock_offset
        self.is_paused = False
        self.is_dead = False
        self.held: list[asyncio.Handle] = []  # callbacks that are due while the process is paused or dead
        self.tasks: dict[asyncio.Task[Any], None] = {}  # its unfinished tasks; a dict keeps their order
        self._context = copy_context()
        self._context.run(_process.set, self)

    def run[T](self, function: Callable[..., T], *args: Any) -> T:
        """Call a function as a part of this process. The callbacks and tasks that it creates also belong to this process."""
        return self._context.copy().run(function, *args)


_process: ContextVar[Process | None] = ContextVar("process", default=None)


def current_process() -> Process | None:
    return _process.get()


class VirtualLoop(asyncio.BaseEventLoop):
    """An event loop with virtual time.

    digest: a checksum of the times and processes of all callbacks, to compare two runs.
    errors: the messages that asyncio has reported."""

    _ready: deque[asyncio.Handle]
    _scheduled: list[asyncio.TimerHandle]

    def __init__(self, seed: int) -> None:
        super().__init__()
        self.digest = 0
        self.errors: list[str] = []
        self._now = 0.0
        self._iterations = 0  # since the time has last advanced
        self._rng = random.Random(seed)
        self._numbers = itertools.count()
        self.set_exception_handler(lambda loop, context: self.errors.append(_text_of(context)))

    def time(self) -> float:
        return self._now

    def create_future(self) -> asyncio.Future[Any]:
        return _Future(next(self._numbers), loop=self)

    def create_task(self, coro: Any, *, context: Context | None = None, **options: Any) -> asyncio.Task[Any]:
        task = _Task(next(self._numbers), coro, loop=self, context=context, **options)
        process = _process.get() if context is None else context.get(_process)
        if process is not None:
            process.tasks[task] = None
            task.add_done_callback(lambda task: process.tasks.pop(task))
        return task

    def run_in_executor(  # type: ignore[override]
        self, executor: object, func: Callable[..., Any], *args: Any
    ) -> asyncio.Future[Any]:
        """Call the function on this thread, after a few virtual milliseconds."""
        future = self.create_future()

        def work() -> None:
            try:
                result = func(*args)
            except BaseException as error:
                if not future.cancelled():
                    future.set_exception(error)
            else:
                if not future.cancelled():
                    future.set_result(result)

        self.call_later(self._rng.uniform(0.0, 0.005), work)
        return future

    def resume(self, process: Process) -> None:
        """Continue a paused or killed process, beginning with the callbacks that it has missed."""
        process.is_paused = process.is_dead = False
        self._ready.extend(process.held)
        process.held.clear()

    def timers_of(self, process: Process) -> list[asyncio.TimerHandle]:
        """Return the timers that a process has not cancelled."""
        return [timer for timer in self._scheduled if not timer.cancelled() and _process_of(timer) is process]

    def _run_once(self) -> None:
        if not self._ready:
            if not self._scheduled:
                raise RuntimeError(f"deadlock: after {self._now:g} s nothing is left to do")
            if (when := self._scheduled[0].when()) > self._now:
                self._now, self._iterations = when, 0
        self._iterations += 1
        if self._iterations > MAX_ITERATIONS:
            raise RuntimeError(f"busy loop: the time does not advance after {self._now:g} s")
        while self._scheduled and self._scheduled[0].when() <= self._now:
            self._ready.append(heapq.heappop(self._scheduled))
        due: dict[Process | None, list[asyncio.Handle]] = {}
        for handle in self._ready:
            due.setdefault(_process_of(handle), []).append(handle)
        self._ready.clear()
        processes = list(due)
        self._rng.shuffle(processes)
        for process in processes:
            for handle in due[process]:
                if process is not None and (process.is_paused or process.is_dead):
                    process.held.append(handle)
                elif not handle.cancelled():
                    name = process.name if process is not None else ""
                    self.digest = zlib.crc32(f"{self._now} {name}".encode(), self.digest)
                    handle._run()

    def _process_events(self, event_list: object) -> None:
        """Do nothing, because this loop has no sockets."""

    def _write_to_self(self) -> None:
        """Do nothing, because this loop never sleeps and so needs no wake-up."""


class _Future(asyncio.Future[Any]):
    """A future whose hash does not depend on its address in memory. So sets of futures have the same order in every run."""

    def __init__(self, number: int, **options: Any) -> None:
        self._number = number
        super().__init__(**options)

    def __hash__(self) -> int:
        return self._number


class _Task(asyncio.Task[Any]):
    """A task whose hash does not depend on its address in memory, for the same reason as that of `_Future`."""

    def __init__(self, number: int, coro: Any, **options: Any) -> None:
        self._number = number
        super().__init__(coro, **options)

    def __hash__(self) -> int:
        return self._number


def run[T](main: Callable[[VirtualLoop], Coroutine[Any, Any, T]], seed: int) -> T:
    """Run a coroutine until its end on a new loop. Meanwhile, the clocks of Python's `time` module return virtual time."""
    loop = VirtualLoop(seed)
    asyncio.set_event_loop(None)
    try:
        with _clocks(loop):
            return loop.run_until_complete(main(loop))
    finally:
        loop.close()


@contextlib.contextmanager
def _clocks(loop: VirtualLoop) -> Iterator[None]:
    def wall() -> float:
        process = _process.get()
        return EPOCH + loop.time() + (process.clock_offset if process is not None else 0.0)

    def wall_ns() -> int:
        return int(wall() * 1e9)

    with (
        mock.patch.object(time, "monotonic", loop.time),
        mock.patch.object(time, "perf_counter", loop.time),
        mock.patch.object(time, "time", wall),
        mock.patch.object(time, "time_ns", wall_ns),
    ):
        yield


def _process_of(handle: asyncio.Handle) -> Process | None:
    context: Context = handle._context  # type: ignore[attr-defined]
    return context.get(_process)


def _text_of(context: dict[str, Any]) -> str:
    error = context.get("exception")
    return f"{context['message']}: {error!r}" if error is not None else str(context["message"])
