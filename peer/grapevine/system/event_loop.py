"""The event loop of a process, the signals that stop it, and work that must not block it."""

import asyncio
import signal
import threading
from collections.abc import Awaitable, Callable, Collection, Coroutine, Iterator, Sequence
from concurrent.futures import Future
from contextlib import AbstractContextManager, ExitStack, contextmanager
from functools import partial
from queue import SimpleQueue
from typing import Any, ClassVar, Final

#: The type of a function that returns True when the caller does not need the result any more.
IsCancelled = Callable[[], bool]
#: The signals that stop a run. Windows has no SIGHUP.
STOPPING: Final[tuple[signal.Signals, ...]] = tuple(
    getattr(signal, name) for name in ("SIGINT", "SIGTERM", "SIGHUP") if hasattr(signal, name)
)


def run_loop[T](main: Coroutine[Any, Any, T]) -> T:
    """Run a coroutine on a new event loop and return its result. Use only one event loop in a process, because grpc.aio fails with
    several."""
    try:
        from uvloop import new_event_loop
    except ImportError:  # on Windows, whose default loop has no `add_reader`
        from asyncio import SelectorEventLoop as new_event_loop  # type: ignore[assignment]
    with asyncio.Runner(loop_factory=new_event_loop) as runner:
        return runner.run(main)


def add_signal_handler(sign: signal.Signals, function: Callable[..., object], *arguments: object) -> None:
    """Call a function on the running event loop whenever this process gets a signal."""
    loop = asyncio.get_running_loop()
    try:
        loop.add_signal_handler(sign, function, *arguments)
    except NotImplementedError:  # on Windows
        signal.signal(sign, lambda *_: loop.call_soon_threadsafe(function, *arguments))


def remove_signal_handler(sign: signal.Signals) -> None:
    """Restore the signal's default handler."""
    try:
        asyncio.get_running_loop().remove_signal_handler(sign)
    except NotImplementedError:
        signal.signal(sign, signal.default_int_handler if sign is signal.SIGINT else signal.SIG_DFL)


def handling_stops(
    request_stop: Callable[[str], None], end_at_once: Callable[[], None]
) -> AbstractContextManager[None]:
    """Return a context manager that handles the signals that stop a run.

    SIGINT (Ctrl-C), SIGTERM and SIGHUP (the terminal was closed) call `request_stop` with the name of the signal. The second and each
    further SIGINT call `end_at_once` instead, because an impatient user presses Ctrl-C again. A second SIGTERM does not do this, because
    two programs may each send one. If SIGHUP is ignored, as with `nohup`, it stays ignored.
    """
    was_interrupted = False

    def handle(sign: signal.Signals) -> None:
        nonlocal was_interrupted
        if sign is signal.SIGINT and was_interrupted:
            end_at_once()
        else:
            was_interrupted |= sign is signal.SIGINT
            request_stop(sign.name)

    signs = [sign for sign in STOPPING if sign.name != "SIGHUP" or signal.getsignal(sign) is not signal.SIG_IGN]
    return handling(signs, handle)


@contextmanager
def handling(signs: Sequence[signal.Signals], handle: Callable[[signal.Signals], object]) -> Iterator[None]:
    """Call a function with each of these signals that arrives inside a `with` block."""
    with ExitStack() as stack:
        for sign in signs:
            add_signal_handler(sign, handle, sign)
            stack.callback(remove_signal_handler, sign)
        yield


class Interrupted(Exception):
    """The work was stopped before it was finished."""


def spawn[T](tasks: set[asyncio.Task[T]], work: Coroutine[Any, Any, T], name: str | None = None) -> asyncio.Task[T]:
    """Start a task, and keep it in this set until it ends. The event loop has only a weak reference to it."""
    tasks.add(task := asyncio.create_task(work, name=name))
    task.add_done_callback(tasks.discard)
    return task


async def cancel_and_wait(tasks: Collection[asyncio.Future[Any]]) -> None:
    """Cancel the tasks, and wait until they have ended. Ignore their errors."""
    for task in tasks:
        task.cancel()
    await asyncio.gather(*tasks, return_exceptions=True)


async def first_of[T](*works: Awaitable[T]) -> T:
    """Run awaitables concurrently until the first one finishes, and cancel the others. Return its result, or raise its error."""
    tasks = [asyncio.ensure_future(work) for work in works]
    try:
        await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
        return next(task for task in tasks if task.done()).result()
    finally:
        await cancel_and_wait(tasks)


async def unless_stopped[T](stop: asyncio.Event, work: Awaitable[T]) -> T:
    """Return the result of `work`. If `stop` is set before `work` is finished, cancel it and raise Interrupted."""

    async def interrupt() -> T:
        await stop.wait()
        raise Interrupted

    return await first_of(work, interrupt())


class Background:
    """Runs slow task code on a daemon thread, so that the event loop keeps handling signals and the live view.

    Python can't interrupt a thread, so a long function should regularly call its argument, an `IsCancelled`, and return when the result is
    True. `busy` is True while a function runs. Then the program can only end with `os._exit`."""

    busy: ClassVar[bool] = False

    def __init__(self) -> None:
        self._calls: SimpleQueue[tuple[Future[Any], Callable[[], Any]]] = SimpleQueue()
        self._thread = threading.Thread(target=self._run, name="background", daemon=True)
        self._progress, self._is_running = 0, False

    def current_work(self) -> int | None:
        """Return a number that changes with each function and each call of its `IsCancelled`, or None if no function runs."""
        return self._progress if self._is_running else None

    async def until_hung(self, seconds: float) -> None:
        """Raise TimeoutError once `current_work` has not changed for this many seconds."""
        while True:
            before = self.current_work()
            await asyncio.sleep(seconds)
            if before is not None and before == self.current_work():
                raise TimeoutError

    async def run[T](self, function: Callable[[IsCancelled], T]) -> T:
        """Run `function(cancelled)` on the thread, and return its result. `cancelled()` returns True after this coroutine was cancelled."""
        if self._thread.ident is None:
            self._thread.start()
        result: Future[T] = Future()
        cancelled = threading.Event()

        def is_cancelled() -> bool:
            self._progress += 1
            return cancelled.is_set()

        self._calls.put((result, partial(function, is_cancelled)))
        try:
            return await asyncio.wrap_future(result)
        finally:
            cancelled.set()

    def _run(self) -> None:
        while True:
            result, call = self._calls.get()
            if not result.set_running_or_notify_cancel():
                continue
            self._progress += 1
            Background.busy = self._is_running = True
            try:
                deliver = partial(result.set_result, call())
            except BaseException as error:  # the code of the task may call sys.exit()
                deliver = partial(result.set_exception, error)
            # First, because the program may end as soon as it has the result.
            Background.busy = self._is_running = False
            deliver()
            del result, call, deliver  # release the memory of their models
