"""Keeps the workers of a DataLoader alive while the script holds a signal (scripts/runtime/held_signals.py).

A terminal or a scheduler signals all processes of a job, but the steps until the checkpoint still need batches.
"""

import multiprocessing
import os
import signal
from collections.abc import Collection, Iterator
from contextlib import contextmanager, suppress
from functools import partial
from multiprocessing.process import BaseProcess
from multiprocessing.sharedctypes import RawValue
from typing import Any
from weakref import WeakSet

from grapevine.scripts.runtime.file_access.policy import paused
from grapevine.scripts.runtime.patching import Method, patched
from grapevine.scripts.system.loader_internals import after_worker_signals, is_worker_loop


class WorkerShield:
    """Makes the loader workers that start inside `active` ignore these signals until that block ends."""

    def __init__(self, signs: Collection[int]) -> None:
        self._signs, self._pid = signs, os.getpid()
        self._is_shielded: Any = None  # in shared memory
        self._workers = WeakSet[BaseProcess]()

    @contextmanager
    def active(self) -> Iterator[None]:
        try:
            with patched(BaseProcess, "start", self._starting):
                yield
        finally:
            if self._is_shielded is not None and os.getpid() == self._pid:
                self._is_shielded.value = False

    def end_workers(self) -> None:
        """End the workers after `active`. They would need seconds to notice that their parent has ended."""
        for worker in multiprocessing.active_children():
            if worker in self._workers:
                with suppress(OSError):
                    worker.terminate()

    def _starting(self, start: Method) -> Method:
        def new(process: Any) -> Any:
            if is_worker_loop(target := getattr(process, "_target", None)):
                if self._is_shielded is None:
                    with paused():
                        self._is_shielded = RawValue("b", True)
                process._target = partial(_work, target, self._signs, self._is_shielded)
                self._workers.add(process)
            return start(process)

        return new


def _work(loop: Any, signs: Collection[int], is_shielded: Any, *arguments: Any) -> None:
    pid = os.getpid()

    def handle(sign: int, _: object) -> None:
        if not is_shielded.value or os.getpid() != pid:
            os._exit(0)  # torch reports any other code as a crash

    def install() -> None:
        for sign in signs:
            handler = signal.getsignal(sign)
            is_fatal = handler is signal.SIG_DFL or (sign == signal.SIGINT and handler is not signal.SIG_IGN)
            if is_fatal or sign == signal.SIGTERM:
                signal.signal(sign, handle)

    install()
    after_worker_signals(install)
    loop(*arguments)
