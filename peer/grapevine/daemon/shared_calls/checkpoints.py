"""`grapevine run --checkpoint`: decides when a script saves its state, and writes it to the disk with the log."""

from __future__ import annotations

import asyncio
import errno
import json
import math
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Final

from torch import Tensor

from grapevine.checkpoints import script_checkpoints as files
from grapevine.checkpoints.log_files import LogWriter, read_records
from grapevine.daemon.shared_calls.log_store import ADVICE
from grapevine.options.request import CHECKPOINT_SECONDS, ClusterRequest
from grapevine.protocols.shared_calls.log import Log
from grapevine.protocols.shared_calls.member import Member, Saved
from grapevine.protocols.shared_calls.messages import Fact, Position
from grapevine.protocols.shared_calls.records import Record, position_of, record_of, take_batch
from grapevine.system.exit_codes import ConfigError
from grapevine.system.own_process import print_notice

#: The pause between two checkpoints is at least so many times as long as the last one took: by default, and with `--checkpoint-every`.
COST, CHOSEN_COST = 20.0, 2.0
#: Of the hosts that share a folder, one keeps writing. Another one takes over if the newest checkpoint is this many pauses old.
TAKEOVER_PAUSES: Final = 1.5
#: How long the thread that writes a checkpoint waits for the event loop.
BATCH_SECONDS: Final = 60.0


class CallCheckpoints:
    """The checkpoints of one machine. seed: of the run."""

    def __init__(self, request: ClusterRequest, seed: int, log: Log) -> None:
        assert request.checkpoint is not None
        self._folder, self._words, self._seed = Path(request.checkpoint), [*request.words], seed
        self._older_words = self._words
        chosen = request.checkpoint_seconds
        self._seconds, self._cost = (CHECKPOINT_SECONDS, COST) if chosen is None else (chosen, CHOSEN_COST)
        self._log, self._writer = log, LogWriter(self._folder)
        self._own: tuple[files.LogPart, ...] = ()  # of the last checkpoint that this host has written or loaded
        self._events, self._pause = asyncio.get_running_loop(), self._seconds
        self._due_at = self._events.time() + self._seconds
        self._writing: asyncio.Task[None] | None = None
        self._failure = ""

    async def resume(self, member: Member, store: Callable[[memoryview], Path]) -> None:
        """Give a member the newest checkpoint, if there is one. store: writes a state for the script. Raises ConfigError."""
        if (found := await asyncio.to_thread(files.read_newest, self._folder, print_notice)) is None:
            return
        self._older_words, self._own = found.header.words, found.header.parts
        facts: list[Fact] = []
        records = _records_of(found, facts)
        try:
            while batch := (await asyncio.to_thread(take_batch, records))[0]:
                for record in batch:
                    self._log.put(record)
                self._log.trim(position_of(batch[-1].key))
                if self._log.forgotten:
                    raise OSError(errno.ENOSPC, f"its log does not fit into the temporary folder. {ADVICE}")
            file = await asyncio.to_thread(store, found.state)
        except (OSError, ValueError) as error:
            raise ConfigError(f"--checkpoint: can't load {found.path}: {getattr(error, 'strerror', error)}") from None
        member.resume(facts, found.header.frontier, found.header.position, str(file))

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
        events = self._events
        began, steps = events.time(), saved.offer.steps
        failure = "" if saved.offer.is_final else "the script can't save its state"
        if state is not None:
            failure = await asyncio.to_thread(self._write, saved, state)
        if failure and failure != self._failure:
            print_notice(f"warning: no checkpoint of step {steps}: {failure}. The training continues")
        elif self._failure and not failure and state is not None:
            print_notice(f"checkpoints are written again, from step {steps} on")
        self._failure, seconds = failure, events.time() - began + saved.offer.seconds
        self._pause = max(self._seconds, self._cost * seconds)
        self._due_at = events.time() + self._pause

    def _write(self, saved: Saved, state: Tensor) -> str:
        """Return why it has failed; empty if the folder has a recent checkpoint now."""
        offer = saved.offer
        header = files.Header(
            offer.position, saved.frontier, offer.steps, self._seed, self._words, json.loads(offer.sources)
        )
        try:
            newest, age = files.newest_header(self._folder) or (None, math.inf)
            if newest is not None and newest.words not in (self._words, self._older_words):
                return f"{self._folder} has those of `{' '.join(newest.words)}`; give each training its own folder"
            if offer.is_final:
                files.write(self._folder, header, None, state.numpy().data)
            elif newest is None or (newest.position < offer.position and self._has_turn(newest, age)):
                after: Position = ()
                if newest is not None and self._can_extend(newest):
                    header, after = header._replace(parts=newest.parts), newest.frontier
                batches = self._batches(after, saved.frontier)
                self._own = self._writer.write(header, batches, saved.facts, state.numpy().data).parts
        except OSError as error:
            return f"can't write into {self._folder}: {error.strerror or 'timed out'}"
        except ConfigError as error:
            return str(error).removeprefix("--checkpoint: ")
        return ""

    def _has_turn(self, newest: files.Header, age: float) -> bool:
        return newest.parts == self._own or abs(age) > TAKEOVER_PAUSES * self._pause

    def _can_extend(self, newest: files.Header) -> bool:
        return newest.seed == self._seed and self._writer.can_extend(newest)

    def _batches(self, after: Position, last: Position) -> Iterator[list[Record]]:
        """Yield a range of the log, on a thread. The event loop owns the log, so it reads each batch. Raises OSError."""
        while after < last:
            batch, after = asyncio.run_coroutine_threadsafe(self._batch(after, last), self._events).result(
                BATCH_SECONDS
            )
            yield batch

    async def _batch(self, after: Position, last: Position) -> tuple[list[Record], Position]:
        batch = self._log.batch(after, last)
        if after < self._log.forgotten:
            raise OSError(errno.EIO, "a part of the log is lost, because the temporary folder was full or unusable")
        return batch

    async def finish(self) -> None:
        """Wait until the last checkpoint is on the disk."""
        if self._writing is not None:
            await self._writing


def _records_of(checkpoint: files.Checkpoint, facts: list[Fact]) -> Iterator[Record]:
    """Yield the log of a checkpoint of any format, and add its facts to a list."""
    for message in checkpoint.messages():
        if isinstance(message, Fact):
            facts.append(message)
        else:
            yield record_of(message)
    yield from read_records(checkpoint.path.parent, checkpoint.header.parts)
