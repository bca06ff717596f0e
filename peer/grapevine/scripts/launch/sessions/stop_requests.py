"""Writes the checkpoints that this host's scripts request when a signal stops them (scripts/runtime/held_signals.py)."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine
from multiprocessing.connection import Connection
from typing import Any, Final

from grapevine.options.request import CHECKPOINT_AT_STOP_SECONDS

#: A request within this many seconds after the checkpoints belongs to the same stop.
SAME_STOP_SECONDS: Final = 1.0


class StopRequests:
    """Releases all scripts together, when all peers have saved. So no checkpoint has a step that lacks a local shard.

    Attributes:
        savers: For each running loop that has checkpoints, a function that returns when a new one is on the disk.
    """

    def __init__(self) -> None:
        self.savers: dict[int, Callable[[], Coroutine[Any, Any, None]]] = {}
        self._tasks: dict[int, asyncio.Task[None]] = {}
        self._waiting: list[Connection] = []
        self._saving: asyncio.Task[None] | None = None
        self._ignored_until = 0.0

    @property
    def is_saving(self) -> bool:
        return bool(self._waiting)

    def add(self, request: Connection) -> None:
        """Close a script's connection when the checkpoints are written."""
        if asyncio.get_running_loop().time() < self._ignored_until:
            request.close()
            return
        if not self._waiting:
            self._tasks = {number: asyncio.create_task(save()) for number, save in self.savers.items()}
            self._saving = asyncio.create_task(self._release())
        self._waiting.append(request)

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
                await asyncio.wait(self._tasks.values(), timeout=CHECKPOINT_AT_STOP_SECONDS + SAME_STOP_SECONDS)
        finally:
            self._ignored_until = asyncio.get_running_loop().time() + SAME_STOP_SECONDS
            for task in self._tasks.values():
                task.cancel()
            while self._waiting:
                self._waiting.pop().close()
