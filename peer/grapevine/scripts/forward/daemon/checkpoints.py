"""Implements `grapevine run --checkpoint` for the default engine. A checkpoint holds the script's training state and the log."""

import asyncio
import errno
import json
import time
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path
from typing import Final

from torch import Tensor

from grapevine.options.request import ClusterRequest
from grapevine.scripts.checkpoints import script_checkpoints as files
from grapevine.scripts.daemon.script_saving import ScriptSaver
from grapevine.scripts.forward.daemon.legacy_log import decode_legacy
from grapevine.scripts.forward.daemon.log_files import LogWriter, read_records
from grapevine.scripts.forward.daemon.log_store import ADVICE
from grapevine.scripts.forward.protocol.actions import StateSaved
from grapevine.scripts.forward.protocol.encoding import decode
from grapevine.scripts.forward.protocol.log import ReplicatedLog
from grapevine.scripts.forward.protocol.member import Member
from grapevine.scripts.forward.protocol.messages import LogEntry, Position, SharedValue, split
from grapevine.scripts.forward.protocol.records import LogRecord, position_of, record_of, take_batch
from grapevine.scripts.forward.protocol.shared_values import JOB_ENDED, add_downtime, add_job
from grapevine.system.exit_codes import ConfigError

#: How long the thread that writes a checkpoint waits for the event loop.
BATCH_SECONDS: Final = 60.0


class CallCheckpoints:
    """Saves and restores the checkpoints of one peer.

    Args:
        request: The user's options.
        seed: The run's random seed.
        log: The peer's log.
    """

    def __init__(self, request: ClusterRequest, seed: int, log: ReplicatedLog) -> None:
        self.saver = ScriptSaver(request)
        self._seed = seed
        self._log = log
        self._writer = LogWriter(self.saver.folder)
        self._event_loop = asyncio.get_running_loop()

    async def resume(self, member: Member, store: Callable[[memoryview], Path]) -> None:
        """Load the newest checkpoint, if there is one.

        Args:
            member: The peer that resumes.
            store: Writes the training state to a file for the script, and returns its path.

        Raises:
            ConfigError: If the checkpoint can't be loaded.
        """
        if (found := await asyncio.to_thread(self.saver.read_newest)) is None:
            return
        facts: list[SharedValue] = []
        records = _records_of(found, facts)
        try:
            while batch := (await asyncio.to_thread(take_batch, records))[0]:
                for record in batch:
                    self._log.put(record)
                self._log.trim(position_of(batch[-1].key))
                if self._log.forgotten:
                    raise OSError(errno.ENOSPC, f"its log does not fit into the temporary folder. {ADVICE}")
            file = await asyncio.to_thread(store, found.state)
            facts = add_downtime(facts, time.time() - found.path.stat().st_mtime)
            facts = [each for each in facts if each.key != JOB_ENDED]
            if files.is_last_of_job(found.path):
                facts = add_job(facts, found.header.position)
        except (OSError, ValueError) as error:
            raise ConfigError(f"--checkpoint: can't load {found.path}: {getattr(error, 'strerror', error)}") from None
        member.resume(facts, found.header.frontier, found.header.position, str(file))

    def tick(self, member: Member, now: float) -> None:
        """Request the script's state if a checkpoint is due."""
        if not member.status.has_ended and self.saver.take_due(now):
            member.request_state()

    def save(self, saved: StateSaved, state: Tensor | None) -> None:
        """Write a checkpoint on a background thread. `state` is None if the script could not save it."""
        offer = saved.offer
        header = files.Header(offer.position, saved.frontier, offer.steps, self._seed, self.saver.words, {})
        write = None if state is None else partial(self._write, header, saved, state)
        self.saver.save(header, write, offer.seconds, is_final=offer.is_final)

    def _write(
        self, header: files.Header, saved: StateSaved, state: Tensor, newest: files.Header | None
    ) -> files.Header:
        """Write a checkpoint, and return its header. Reuse the log files of `newest` if possible. A final checkpoint has no log."""
        header = header._replace(sources=json.loads(saved.offer.sources))
        if saved.offer.is_final:
            files.write(self.saver.folder, header, None, state.numpy().data)
            return header
        after: Position = ()
        if newest is not None and self._can_extend(newest):
            header = header._replace(parts=newest.parts)
            after = newest.frontier
        return self._writer.write(header, self._batches(after, saved.frontier), saved.facts, state.numpy().data)

    def _can_extend(self, newest: files.Header) -> bool:
        return newest.seed == self._seed and self._writer.can_extend(newest)

    def _batches(self, after: Position, last: Position) -> Iterator[list[LogRecord]]:
        """Yield a range of the log to the writer thread. Each batch is read on the event loop, which owns the log. Raises OSError."""
        while after < last:
            future = asyncio.run_coroutine_threadsafe(self._batch(after, last), self._event_loop)
            batch, after = future.result(BATCH_SECONDS)
            yield batch

    async def _batch(self, after: Position, last: Position) -> tuple[list[LogRecord], Position]:
        batch = self._log.batch(after, last)
        if after < self._log.forgotten:
            raise OSError(errno.EIO, "some log entries were lost, because the temporary folder was full or unusable")
        return batch

    async def finish(self) -> None:
        """Wait until the last checkpoint is on the disk."""
        await self.saver.finish()

    async def record_job_end(self, member: Member) -> None:
        """Mark the last checkpoint if the script may have ended at its time limit."""
        if member.has_agreed_on(JOB_ENDED):
            await self.finish()
            await asyncio.to_thread(files.end_job, self.saver.folder)


def _records_of(checkpoint: files.Checkpoint, facts: list[SharedValue]) -> Iterator[LogRecord]:
    """Yield the log records of a checkpoint in any format, and append its shared values to `facts`."""
    for encoded in split(bytes(checkpoint.log)):
        message = decode(encoded) if checkpoint.header.format >= 3 else decode_legacy(encoded)
        if isinstance(message, SharedValue):
            facts.append(message)
        elif isinstance(message, LogEntry):
            yield record_of(message)
    yield from read_records(checkpoint.path.parent, checkpoint.header.parts)
