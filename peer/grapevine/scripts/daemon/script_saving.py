"""`grapevine run --checkpoint`: decides when a script saves its state, and writes the checkpoints on a thread."""

import asyncio
import math
import time
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Final

from grapevine.members.health import CheckpointHealth
from grapevine.options.request import CHECKPOINT_SECONDS, ClusterRequest
from grapevine.scripts.checkpoints import script_checkpoints as files
from grapevine.system.exit_codes import ConfigError
from grapevine.system.own_process import print_notice
from grapevine.system.stopping import detached

#: The minimum checkpoint interval, as a multiple of the last checkpoint's duration: by default, and with `--checkpoint-every`.
COST, CHOSEN_COST = 20.0, 2.0
#: If hosts share a folder, only one writes to it. Another takes over once the newest checkpoint is this many intervals old.
TAKEOVER_PAUSES: Final = 1.5
#: At a stop, it takes over if that host writes no checkpoint within this many seconds.
TAKEOVER_AT_STOP_SECONDS: Final = 3.0
#: A script that has ended waits for its last checkpoint until the folder has not changed for at least this many seconds.
FINISH_SECONDS: Final = 600.0
NO_STATE: Final = "the script can't save its state"

#: Gets the header of the newest checkpoint in the folder, writes a new one, and returns its header.
type Write = Callable[[files.Header | None], files.Header]


class ScriptSaver:
    """Schedules and writes the checkpoints of one peer's script."""

    def __init__(self, request: ClusterRequest) -> None:
        assert request.checkpoint is not None
        self.folder, self.words = Path(request.checkpoint), [*request.words]
        self._older_words = self.words
        chosen = request.checkpoint_seconds
        seconds, cost = (CHECKPOINT_SECONDS, COST) if chosen is None else (chosen, CHOSEN_COST)
        self.health = CheckpointHealth(seconds, cost)
        self._own: object = None  # identifies the last checkpoint that this host has written or loaded
        self._due_at = asyncio.get_running_loop().time() + seconds
        self._writing: asyncio.Task[None] | None = None
        self._failure = ""
        self._is_urgent = False
        self._awaited: asyncio.Event | None = None  # set when the next state is on the disk

    def read_newest(self) -> files.Checkpoint | None:
        """Return the checkpoint from which the script continues, if there is one. Raises ConfigError."""
        if (found := files.read_newest(self.folder, print_notice)) is not None:
            self._older_words, self._own = found.header.words, _identity(found.header)
        return found

    async def save_soon(self) -> None:
        """Make a checkpoint due now, and wait until it is written or has failed."""
        self._awaited, self._is_urgent = asyncio.Event(), True
        await self._awaited.wait()

    def take_due(self, now: float) -> bool:
        """Return whether the script must save its state now. The next checkpoint is then not due before `save` has written this one."""
        if is_due := self._is_urgent or now >= self._due_at:
            self._due_at, self._is_urgent = math.inf, False
        return is_due

    def save(self, header: files.Header, write: Write | None, seconds: float, *, is_final: bool) -> None:
        """Call `write` on a thread, unless the folder has a recent checkpoint. A failure only prints a warning.

        Args:
            write: Writes the checkpoint. None if the script could not save its state.
            seconds: How long the script took to save it.
        """
        before, events = self._writing, asyncio.get_running_loop()
        awaited, self._awaited, self._is_urgent = self._awaited, None, False

        async def run() -> None:
            if before is not None:
                await before
            self.health.begin_write(events.time() - seconds)
            failure = NO_STATE
            if write is not None:
                failure = await detached(self._write, header, write, is_final, awaited is not None)
            if failure and failure != self._failure:
                print_notice(f"warning: no checkpoint of step {header.steps}: {failure}. The training continues")
            elif self._failure and not failure:
                print_notice(f"checkpoints are written again, from step {header.steps} on")
            self._failure = failure
            self.health.end_write(events.time(), failure and f"no checkpoint of step {header.steps}: {failure}")
            self._due_at = events.time() + self.health.interval
            if awaited is not None:
                awaited.set()

        if write is not None or not is_final:
            self._writing = asyncio.create_task(run(), name="checkpoint")

    def _write(self, header: files.Header, write: Write, is_final: bool, is_stop: bool) -> str:
        """Write the checkpoint unless the folder has a recent one. Return an error message, or "" on success."""
        try:
            newest, age = files.newest_header(self.folder) or (None, math.inf)
            if newest is not None and newest.words not in (self.words, self._older_words):
                return f"{self.folder} contains checkpoints of `{' '.join(newest.words)}`; give each run its own folder"
            if (
                is_final
                or newest is None
                or (newest.position < header.position and self._has_turn(newest, age, is_stop))
            ):
                self._own = _identity(write(newest))
        except OSError as error:
            return f"can't write into {self.folder}: {error.strerror or 'timed out'}"
        except ConfigError as error:
            return str(error).removeprefix("--checkpoint: ")
        return ""

    def _has_turn(self, newest: files.Header, age: float, is_stop: bool) -> bool:
        if _identity(newest) == self._own or abs(age) > TAKEOVER_PAUSES * self.health.interval:
            return True
        if not is_stop or abs(age) < TAKEOVER_AT_STOP_SECONDS:
            return False
        time.sleep(TAKEOVER_AT_STOP_SECONDS)
        return (now := files.newest_header(self.folder)) is not None and now[0] == newest

    async def finish(self) -> None:
        """Wait until the last checkpoint is on the disk, or makes no progress."""
        if self._writing is None:
            return
        seconds, size = max(self.health.limit, FINISH_SECONDS), None
        with suppress(OSError):  # includes TimeoutError
            while not (await asyncio.wait([self._writing], timeout=seconds))[0]:
                if size == (size := await asyncio.wait_for(detached(_num_bytes, self.folder), seconds)):
                    break
        if self._writing.done():
            self._writing.result()
        else:
            print_notice(f"warning: the last checkpoint made no progress for {seconds:.0f} s; check the disk")


def _num_bytes(folder: Path) -> int:
    return sum(each.stat().st_size for each in folder.iterdir())


def _identity(header: files.Header) -> object:
    return header.position, header.parts
