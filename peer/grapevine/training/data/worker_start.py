"""Chooses how the workers of a task's DataLoader start. Lambdas and local classes reach them with every start method."""

import copy
import multiprocessing
import sys
import threading
from collections.abc import Callable
from functools import partial
from multiprocessing.context import BaseContext
from typing import Any

from grapevine.system.caller_code import reduce_for_child
from grapevine.system.user_errors import describe_error
from grapevine.training.task import TaskError


def worker_context(chosen: str | BaseContext | None) -> BaseContext:
    """Return the `multiprocessing_context` of a DataLoader, given that of the task's loader."""
    advice = ""
    if chosen is None and sys.platform != "linux":  # other systems can't fork, or not safely
        chosen = "spawn"
    elif chosen is None and (threads := [each.name for each in threading.enumerate() if _may_block_fork(each)]):
        chosen = "forkserver"
        advice = f" With 'multiprocessing_context': 'fork', they inherit it, but the thread {threads[0]!r} may make them hang."
    context: Any = copy.copy(
        chosen if isinstance(chosen, BaseContext) else multiprocessing.get_context(chosen or "fork")
    )
    make = context.Process
    context.Process = lambda target, args: make(target=_Call(partial(target, *args), advice))
    result: BaseContext = context
    return result


def _may_block_fork(thread: threading.Thread) -> bool:
    """Return whether a thread may hold a lock that a forked worker needs.

    The threads of another DataLoader lock only its own queues. The monitor that tqdm leaves after any progress bar sleeps.
    """
    is_harmless = thread.name == "QueueFeederThread" or type(thread).__name__ == "TMonitor"
    return thread is not threading.current_thread() and not is_harmless


class _Call:
    """The target of a worker with its arguments. They are in one pickle, because `worker_init_fn` may refer to the dataset."""

    def __init__(self, call: Callable[[], object], advice: str) -> None:
        self._call, self._advice = call, advice

    def __call__(self) -> None:
        self._call()

    def __reduce__(self) -> Any:
        try:
            return reduce_for_child(self._call)
        except Exception as error:
            raise TaskError(
                f"the training set or a function in the task's loader can't be sent to the loader's workers: {describe_error(error)}. "
                f"Create that object in the worker, when it is first used, or set num_workers to 0.{self._advice}"
            ) from error
