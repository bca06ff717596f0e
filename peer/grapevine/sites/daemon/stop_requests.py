"""Writes the checkpoints that this host's scripts request when a signal stops them (scripts/runtime/held_signals.py)."""

import asyncio
from collections.abc import Callable, Coroutine
from contextlib import suppress
from multiprocessing.connection import Connection
from typing import Any, Final, NamedTuple

from grapevine.options.request import CHECKPOINT_AT_STOP_SECONDS

#: A request within this many seconds after the checkpoints belongs to the same stop.
SAME_STOP_SECONDS: Final = 1.0


class Saver(NamedTuple):
    """Writes the checkpoints of one loop.

    Attributes:
        save: Returns when a new checkpoint is on the disk.
        usual_seconds: Returns how long that usually takes, including the rest of the step.
    """

    save: Callable[[], Coroutine[Any, Any, None]]
    usual_seconds: Callable[[], float]


class StopRequests:
    """Releases all scripts together, when all peers have saved. So no checkpoint has a step that lacks a local shard.

    Attributes:
        savers: Those of the running loops that have checkpoints.
    """

    def __init__(self) -> None:
        self.savers: dict[int, Saver] = {}
        self._tasks: dict[int, asyncio.Task[None]] = {}
        self._waiting: list[Connection] = []
        self._saving: asyncio.Task[None] | None = None
        self._ignored_until = self._seconds = 0.0

    @property
    def is_saving(self) -> bool:
        return bool(self._waiting)

    def add(self, request: Connection) -> None:
        """Close a script's connection when the checkpoints are written. First send it an extended deadline, in seconds."""
        if asyncio.get_running_loop().time() < self._ignored_until:
            request.close()
            return
        if not self._waiting:
            self._tasks = {number: asyncio.create_task(saver.save()) for number, saver in self.savers.items()}
            self._seconds = max(
                [CHECKPOINT_AT_STOP_SECONDS, *(2 * saver.usual_seconds() for saver in self.savers.values())]
            )
            self._saving = asyncio.create_task(self._release())
        self._waiting.append(request)
        if self._seconds > CHECKPOINT_AT_STOP_SECONDS:
            with suppress(OSError):  # the script has exited
                request.send_bytes(str(self._seconds).encode())

    def forget(self, number: int) -> None:
        """Stop waiting for a loop that has ended. The launcher stops the others after the first one, which needs no checkpoint."""
        self.savers.pop(number, None)
        for each, task in self._tasks.items():
            if number in (0, each):
                task.cancel()
        if not number:
            self._ignored_until = asyncio.get_running_loop().time() + SAME_STOP_SECONDS

    async def _release(self) -> None:
        try:
            if self._tasks:  # the scripts have the earlier deadline, and report it
                await asyncio.wait(self._tasks.values(), timeout=self._seconds + SAME_STOP_SECONDS)
        finally:
            self._ignored_until = asyncio.get_running_loop().time() + SAME_STOP_SECONDS
            for task in self._tasks.values():
                task.cancel()
            while self._waiting:
                self._waiting.pop().close()
