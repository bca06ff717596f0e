"""`grapevine run --checkpoint`: decides when a script saves its state, and writes the checkpoints on a thread."""

from __future__ import annotations

import asyncio
import math
from collections.abc import Callable
from pathlib import Path
from typing import Final, TypeAlias

from grapevine.checkpoints import script_checkpoints as files
from grapevine.options.request import CHECKPOINT_SECONDS, ClusterRequest
from grapevine.system.exit_codes import ConfigError
from grapevine.system.own_process import print_notice

#: The minimum checkpoint interval, as a multiple of the last checkpoint's duration: by default, and with `--checkpoint-every`.
COST, CHOSEN_COST = 20.0, 2.0
#: If hosts share a folder, only one writes to it. Another takes over once the newest checkpoint is this many intervals old.
TAKEOVER_PAUSES: Final = 1.5
NO_STATE: Final = "the script can't save its state"

#: Gets the header of the newest checkpoint in the folder, writes a new one, and returns its header.
Write: TypeAlias = Callable[[files.Header | None], files.Header]


class ScriptSaver:
    """Schedules and writes the checkpoints of one peer's script."""

    def __init__(self, request: ClusterRequest) -> None:
        assert request.checkpoint is not None
        self.folder, self.words = Path(request.checkpoint), [*request.words]
        self._older_words = self.words
        chosen = request.checkpoint_seconds
        self._seconds, self._cost = (CHECKPOINT_SECONDS, COST) if chosen is None else (chosen, CHOSEN_COST)
        self._pause = self._seconds
        self._own: object = None  # identifies the last checkpoint that this host has written or loaded
        self._due_at = asyncio.get_running_loop().time() + self._seconds
        self._writing: asyncio.Task[None] | None = None
        self._failure = ""

    def read_newest(self) -> files.Checkpoint | None:
        """Return the checkpoint from which the script continues, if there is one. Raises ConfigError."""
        if (found := files.read_newest(self.folder, print_notice)) is not None:
            self._older_words, self._own = found.header.words, _identity(found.header)
        return found

    def take_due(self, now: float) -> bool:
        """Return whether the script must save its state now. The next checkpoint is then not due before `save` has written this one."""
        if is_due := now >= self._due_at:
            self._due_at = math.inf
        return is_due

    def save(self, header: files.Header, write: Write | None, seconds: float, *, is_final: bool) -> None:
        """Call `write` on a thread, unless the folder has a recent checkpoint. A failure only prints a warning.

        Args:
            write: Writes the checkpoint. None if the script could not save its state.
            seconds: How long the script took to save it.
        """
        before, events = self._writing, asyncio.get_running_loop()

        async def run() -> None:
            if before is not None:
                await before
            began = events.time() - seconds
            failure = NO_STATE if write is None else await asyncio.to_thread(self._write, header, write, is_final)
            if failure and failure != self._failure:
                print_notice(f"warning: no checkpoint of step {header.steps}: {failure}. The training continues")
            elif self._failure and not failure:
                print_notice(f"checkpoints are written again, from step {header.steps} on")
            self._failure = failure
            self._pause = max(self._seconds, self._cost * (events.time() - began))
            self._due_at = events.time() + self._pause

        if write is not None or not is_final:
            self._writing = asyncio.create_task(run(), name="checkpoint")

    def _write(self, header: files.Header, write: Write, is_final: bool) -> str:
        """Write the checkpoint unless the folder has a recent one. Return an error message, or "" on success."""
        try:
            newest, age = files.newest_header(self.folder) or (None, math.inf)
            if newest is not None and newest.words not in (self.words, self._older_words):
                return f"{self.folder} contains checkpoints of `{' '.join(newest.words)}`; give each run its own folder"
            if is_final or newest is None or (newest.position < header.position and self._has_turn(newest, age)):
                self._own = _identity(write(newest))
        except OSError as error:
            return f"can't write into {self.folder}: {error.strerror or 'timed out'}"
        except ConfigError as error:
            return str(error).removeprefix("--checkpoint: ")
        return ""

    def _has_turn(self, newest: files.Header, age: float) -> bool:
        return _identity(newest) == self._own or abs(age) > TAKEOVER_PAUSES * self._pause

    async def finish(self) -> None:
        """Wait until the last checkpoint is on the disk."""
        if self._writing is not None:
            await self._writing


def _identity(header: files.Header) -> object:
    return header.position, header.parts
