"""`grapevine run --checkpoint`: decides when a script saves its state, and writes it to the disk with the log."""

from __future__ import annotations

import asyncio
import json
import math
from collections.abc import Callable
from pathlib import Path
from typing import Final

from torch import Tensor

from grapevine.checkpoints import script_checkpoints as files
from grapevine.options.request import CHECKPOINT_SECONDS, ClusterRequest
from grapevine.protocols.shared_calls.member import Member, Saved
from grapevine.system.exit_codes import ConfigError
from grapevine.system.own_process import print_notice

#: The pause between two checkpoints is at least so many times as long as the last one took: by default, and with `--checkpoint-every`.
COST, CHOSEN_COST = 20.0, 2.0
#: A log with checkpoints forgets whole entries only beyond so many bytes, which are about half a million steps.
LOG_BYTES: Final = 1 << 31


class CallCheckpoints:
    """The checkpoints of one machine. seed: of the run."""

    def __init__(self, request: ClusterRequest, seed: int) -> None:
        assert request.checkpoint is not None
        self._folder, self._words, self._seed = Path(request.checkpoint), [*request.words], seed
        self._older_words = self._words
        chosen = request.checkpoint_seconds
        self._seconds, self._cost = (CHECKPOINT_SECONDS, COST) if chosen is None else (chosen, CHOSEN_COST)
        self._due_at = asyncio.get_running_loop().time() + self._seconds
        self._writing: asyncio.Task[None] | None = None
        self._failure = ""

    def resume(self, member: Member, store: Callable[[memoryview], Path]) -> None:
        """Give a member the newest checkpoint, if there is one. store: writes a state for the script. Raises ConfigError."""
        if (found := files.read_newest(self._folder, print_notice)) is None:
            return
        self._older_words = found.header.words
        try:
            member.resume(found.messages(), found.header.frontier, found.header.position, str(store(found.state)))
        except OSError as error:
            raise ConfigError(f"--checkpoint: can't load {found.path}: {error.strerror}") from None

    def tick(self, member: Member, now: float) -> None:
        if now >= self._due_at and not member.status.has_ended:
            self._due_at = math.inf
            member.request_state()

    def save(self, saved: Saved, state: Tensor | None) -> None:
        """Write a state of the script on a thread. state: None if the script could not save it."""
        self._writing = asyncio.create_task(self._save(self._writing, saved, state), name="checkpoint")

    async def _save(self, before: asyncio.Task[None] | None, saved: Saved, state: Tensor | None) -> None:
        if before is not None:
            await before
        events = asyncio.get_running_loop()
        began, steps = events.time(), saved.offer.steps
        failure = "" if saved.offer.is_final else "the script can't save its state"
        if state is not None:
            failure = await asyncio.to_thread(self._write, saved, state)
        if failure and failure != self._failure:
            print_notice(f"warning: no checkpoint of step {steps}: {failure}. The training continues")
        elif self._failure and not failure and state is not None:
            print_notice(f"checkpoints are written again, from step {steps} on")
        self._failure, seconds = failure, events.time() - began + saved.offer.seconds
        self._due_at = events.time() + max(self._seconds, self._cost * seconds)

    def _write(self, saved: Saved, state: Tensor) -> str:
        """Return why it has failed; empty if the folder has a recent checkpoint now."""
        offer = saved.offer
        if saved.messages is None and not offer.is_final:
            return "the log no longer reaches back to the beginning of the training"
        try:
            newest, age = files.newest_header(self._folder) or (None, math.inf)
            if newest is not None and newest.words not in (self._words, self._older_words):
                return f"{self._folder} has those of `{' '.join(newest.words)}`; give each training its own folder"
            # Machines that share the folder need not all write.
            if offer.is_final or newest is None or (newest.position < offer.position and abs(age) > self._seconds / 2):
                header = files.Header(offer.position, saved.frontier, offer.steps, self._seed, self._words, {})
                header = header._replace(sources=json.loads(offer.sources))
                files.write(self._folder, header, saved.messages, state.numpy().data)
        except OSError as error:
            return f"can't write into {self._folder}: {error.strerror}"
        except ConfigError as error:
            return str(error).removeprefix("--checkpoint: ")
        return ""

    async def finish(self) -> None:
        """Wait until the last checkpoint is on the disk."""
        if self._writing is not None:
            await self._writing
