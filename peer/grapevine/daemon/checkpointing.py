"""Manages the checkpoints of one peer: it finds those from which the peer can continue, and writes new ones during the training.

After an interruption, it is best if all peers have a checkpoint of the same round. They reach this without messages: each peer writes one
when the number of its round is a multiple of a certain power of two. So peers with slightly different speeds still write checkpoints of
many common rounds. A peer leaves out such a round while its last checkpoint is still being written.

The training stops while the state is copied, and a thread writes the file. A large state passes to it in pieces (checkpoints/spool.py).
In the first minutes a peer writes more often, so that an early interruption does not lose the whole run. Without `--checkpoint-every`,
`StopBudget` overrules this schedule and limits the stops to STOP_SHARE of the time. So a large model gets its first checkpoint later."""

import asyncio
import logging
import math
from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Final

from torch import Tensor

from grapevine.checkpoints.checkpoints import (
    CheckpointFolder,
    check_any_usable,
    files_of,
    find_checkpoints,
    why_unusable,
)
from grapevine.checkpoints.notes import ROLLBACK, forget_ends, write_note
from grapevine.checkpoints.old_folders import MODEL
from grapevine.checkpoints.snapshot import BadSnapshot, Selection, Snapshot, read, read_facts
from grapevine.checkpoints.spool import SMALL_BYTES, Spool
from grapevine.daemon.changed_task import check_unchanged
from grapevine.members.health import CheckpointHealth
from grapevine.members.records import MAX_CHECKPOINTS, UNREADABLE, Checkpoint
from grapevine.members.run_id import NO_ID
from grapevine.options.config import Config
from grapevine.options.problem import Problem
from grapevine.system.exit_codes import ConfigError, ExitCode, Fatal
from grapevine.system.logs import event
from grapevine.system.stopping import SLOW_DISK_BYTES, detached

log = logging.getLogger("grapevine.checkpoint")

#: The time until the first checkpoint. It is also the shortest time between two checkpoints, unless `--checkpoint-every` is shorter.
FIRST_SECONDS: Final = 1.0
#: At the end of the training, a peer gives up a write that has made no progress for this many seconds.
WRITE_SECONDS: Final = 60.0
#: The time before the copy of a checkpoint counts as a stop for at most this long, or twice as long as the copy.
PREPARE_SECONDS: Final = 1.0
#: The share of the time for which checkpoints may stop the training, without `--checkpoint-every`.
STOP_SHARE: Final = 0.02
#: Until a stop is measured, it is estimated with this many bytes per second.
COPY_BYTES: Final = 500e6
#: A copy for another peer waits this long for a checkpoint to free its memory.
DRAIN_SECONDS: Final = 5.0
#: The interval at which the progress of a large write is checked.
POLL_SECONDS: Final = 0.05

#: Gets a snapshot of the live state, and a test for the names of its tensors that never change. The others may change when it returns.
type Consumer = Callable[[Snapshot, Callable[[str], bool]], None]


def is_due(
    round: int,
    round_seconds: float,
    training_seconds: float,
    every: float,
    write_seconds: float = 0.0,
    least: float = 0.0,
) -> bool:
    """Return whether a peer has to write a checkpoint after this number of rounds.

    Args:
        round_seconds: The typical duration of a round.
        training_seconds: How long the peer has trained.
        every: The value of `--checkpoint-every`.
        write_seconds: How long the last checkpoint took. The time between two checkpoints is about twice as long, or more.
        least: The shortest time between two checkpoints.
    """
    pause = max(min(every, max(training_seconds / 2, FIRST_SECONDS)), 2 * write_seconds)
    rounds, fewest = (seconds / max(round_seconds, 1e-6) for seconds in (pause, least))
    exponent = max(max(int(rounds), 1).bit_length() - 1, (max(math.ceil(fewest), 1) - 1).bit_length())
    return round % (1 << exponent) == 0


class StopBudget:
    """Keeps the time for which checkpoints stop the training below STOP_SHARE, from the start of a process on."""

    def __init__(self) -> None:
        self._began_at = math.inf
        self._total, self._count = 0.0, 0

    def add(self, seconds: float) -> None:
        self._total, self._count = self._total + seconds, self._count + 1

    def interval(self, num_bytes: int) -> float:
        """Return the shortest interval between checkpoints of about this size. It follows the mean, so that peers agree on it."""
        return (self._total / self._count if self._count else num_bytes / COPY_BYTES) / STOP_SHARE

    def allows(self, now: float, round_seconds: float, num_bytes: int) -> bool:
        """Return whether there is time for another stop. Call this after each round."""
        self._began_at = min(self._began_at, now - round_seconds)
        return now - self._began_at >= self._total / STOP_SHARE + self.interval(num_bytes)


class Checkpointing:
    """Finds, reads and writes the checkpoints of one peer. The constructor raises ConfigError.

    Args:
        problem: That of a task, which the newest checkpoint must have too.
        by_folder: Whether the folder alone selects the checkpoints. The name of the run is then ignored, and no advice names `--resume`.

    Attributes:
        are_used: Whether the run continues from checkpoints, if there are any.
        found: The newest checkpoints from which this peer can resume.
        run_id: The id of their run. `--resume PATH` begins a new run, so it takes no id.
        damage: Why a checkpoint can't be used. The run must not begin anew in its place.
        last_round: The round of the last checkpoint that this process began to write.
        stop_by: The time of the event loop after which `finish` waits no longer.
    """

    def __init__(
        self, config: Config, peer: int, fingerprint: str, *, problem: Problem | None = None, by_folder: bool = False
    ) -> None:
        self._config, self._peer, self._by_folder = config, peer, by_folder
        source, run = _source(config)
        files = [] if source is None else find_checkpoints(source, peer, fingerprint, None if by_folder else run)
        if files and problem is not None:
            check_unchanged(config, peer, problem, files[-1].path, by_folder=by_folder)
        self.are_used = source is not None
        self.found = tuple(Checkpoint(file.round, file.samples_clock) for file in files[-MAX_CHECKPOINTS:])
        self.damage = "" if source is None or files else why_unusable(source, [peer])
        self._paths = {file.round: file.path for file in files}
        self.run_id = NO_ID
        if files and config.resume == "auto" and not files[-1].path.with_name(ROLLBACK).exists():
            with suppress(BadSnapshot):
                self.run_id = read_facts(files[-1].path).run_id
        self._folder = None if config.checkpoint is None else CheckpointFolder(config.checkpoint, peer)
        self._writing: asyncio.Task[None] | None = None
        self.health, self.last_round = CheckpointHealth(config.checkpoint_every, cost=2.0), -1
        self._spool: Spool | None = None  # that of the large checkpoint that is being written
        self._stops = None if "checkpoint_every" in config.model_fields_set else StopBudget()
        self.stop_by = self._write_by = math.inf
        self._failure = ""  # the reason why the last checkpoint was not written

    @property
    def offer(self) -> tuple[Checkpoint, ...]:
        """The checkpoints for this peer's record."""
        return self.found or (UNREADABLE,) * bool(self.damage)

    @property
    def how_to_discard(self) -> str:
        """What the user can do to train without the checkpoints of this peer."""
        return "choose another --checkpoint folder" + " or add --resume never" * (not self._by_folder)

    async def read(
        self, round: int, on_progress: Callable[[], object] = lambda: None, select: Selection | None = None
    ) -> Snapshot:
        """Read the checkpoint of that round, or its selected parts, from the disk. Raises BadSnapshot if it is invalid or stalls."""
        loop, seconds = asyncio.get_running_loop(), max(self._config.round_timeout, WRITE_SECONDS)

        def extend() -> None:
            if not (reading.done() or limit.expired()):
                limit.reschedule(loop.time() + seconds)
                on_progress()

        notify = partial(loop.call_soon_threadsafe, extend)
        try:
            async with asyncio.timeout(seconds) as limit:
                reading = detached(partial(read, self._paths[round], values=select or True, on_progress=notify))
                return await reading
        except TimeoutError:
            raise BadSnapshot(f"can't be read: the disk has returned nothing for {seconds:g} s") from None

    async def read_facts(self, round: int) -> Snapshot:
        """Read the checkpoint of that round without its tensors. Raises BadSnapshot."""
        return await asyncio.to_thread(read_facts, self._paths[round])

    def discard(self, round: int, error: BadSnapshot) -> None:
        """Remove a checkpoint from `found`, because it turned out to be damaged."""
        self.found, path = tuple(each for each in self.found if each.round != round), self._paths[round]
        self.damage = f"{path} {error}"
        log.warning("%s %s; it is not used", path, error, extra=event("checkpoint-damaged", path=str(path)))

    def begin(self, samples_clock: int, *, is_late: bool) -> None:
        """Prepare the folder when the training starts. Move checkpoints of another run or a later state away. Raises Fatal.

        Args:
            is_late: Whether the others have started without the checkpoints of this peer, which may then be newer than the state of the
                run.
        """
        if self._folder is None:
            return
        config, path = self._config, self._folder.path
        run = None if config.resume == "auto" else config.run
        if not is_late:
            forget_ends(path.parent)
        try:
            aside = self._folder.begin(
                samples_clock, [*self._paths.values()], is_late=is_late, run=run, model=config.save
            )
            if config.resume != "auto" and files_of(path.parent, self._peer):
                write_note(path / ROLLBACK, {})
        except OSError as error:
            what = f"can't keep the earlier checkpoints and model of {path}: {error.strerror}"
            raise Fatal(ExitCode.CONFIG, f"--checkpoint: {what}; repair the disk, or choose another folder") from None
        if aside is None:
            return
        which = "that are newer than this run's initial state" if self.found else "of an earlier run"
        if config.resume != "auto":
            which = f"that --resume {config.resume} replaces"
        log.warning(
            "peer %d: %s had checkpoints %s; they were moved to %s%s",
            *(self._peer, path, which, aside, ", with a copy of the model file" * (aside / MODEL).exists()),
            extra=event("checkpoints-moved", path=str(aside)),
        )

    @property
    def are_written(self) -> bool:
        return self._folder is not None

    def is_due(
        self, round: int, round_seconds: float, training_seconds: float, num_bytes: int, *, is_last: bool
    ) -> bool:
        """Return whether to write a checkpoint of about `num_bytes` after this number of rounds. Never while another one is written."""
        if self._folder is None or (self._writing is not None and not self._writing.done()):
            return False
        if is_last:
            return True
        health = self.health
        if self._stops is not None:
            health.least_interval = self._stops.interval(num_bytes)
            if not self._stops.allows(asyncio.get_running_loop().time(), round_seconds, num_bytes):
                return False
        every = self._config.checkpoint_every
        return is_due(round, round_seconds, training_seconds, every, health.write_seconds, health.least_interval)

    async def write(
        self, take: Callable[[Consumer], Awaitable[None]], elsewhere: Callable[[], int], *, is_last: bool
    ) -> None:
        """Copy the state, and return while a thread still writes it. If the write fails, log the error. Raises BadSnapshot.

        Args:
            take: Calls its argument on any thread, while the state does not change.
            elsewhere: Returns the size of the copies of the state that other peers are still receiving.
        """
        loop = asyncio.get_running_loop()
        began, copy_began, stopped = loop.time(), math.inf, loop.create_future()

        def start(content: Tensor | Spool, round: int, samples_clock: int) -> None:
            self.last_round, self._write_by = round, loop.time() + WRITE_SECONDS + self.health.write_seconds
            self._spool = content if isinstance(content, Spool) else None
            self._writing = asyncio.create_task(self._write(content, round, samples_clock, stopped), name="checkpoint")

        def consume(snapshot: Snapshot, is_constant: Callable[[str], bool]) -> None:
            nonlocal copy_began
            copy_began, layout = loop.time(), snapshot.layout()
            content = layout.pack() if layout.nbytes <= SMALL_BYTES else Spool(layout.nbytes, is_needed=is_last)
            if isinstance(content, Spool):
                loop.call_soon_threadsafe(start, content, snapshot.round, snapshot.samples_clock)
                content.fill(layout, {*filter(is_constant, layout.tensors)}, elsewhere, self._config.round_timeout / 4)
            else:
                small.append((content, snapshot.round, snapshot.samples_clock))

        small: list[tuple[Tensor, int, int]] = []
        try:
            await take(consume)
        finally:
            copying = max(loop.time() - copy_began, 0.0)
            # Before the copy, the trainer saves its own state. A longer time is a wait for its step, which stops nothing.
            stopped.set_result(min(loop.time() - began, max(PREPARE_SECONDS, 2 * copying) + copying))
            if self._stops is not None:
                self._stops.add(stopped.result())
        for each in small:
            start(*each)

    async def _write(self, content: Tensor | Spool, round: int, samples_clock: int, stopped: Awaitable[float]) -> None:
        assert self._folder is not None
        folder, now = self._folder, asyncio.get_running_loop().time
        self.health.begin_write(began := now())
        writing = asyncio.ensure_future(detached(folder.write, content, samples_clock))
        try:
            if isinstance(content, Spool):
                await self._follow(content, writing)
            path = await writing
        except OSError as error:
            self.failed(round, f" in {folder.path}: {error.strerror}")
        else:
            times = {"seconds": now() - began, "stop_seconds": await asyncio.shield(stopped)}
            written = event("checkpoint", round=round, path=str(path), **times)
            level = logging.WARNING if self._failure else logging.DEBUG
            log.log(level, "peer %d wrote the checkpoint of round %d", self._peer, round, extra=written)
            self._failure = ""
        finally:
            if isinstance(content, Spool):
                content.cancel("the write has ended")
        self.health.end_write(now(), self._failure and self.health.failure)

    async def _follow(self, spool: Spool, writing: asyncio.Future[Path]) -> None:
        """Extend the deadlines of a write for as long as it makes progress."""
        written = 0
        while not (await asyncio.wait([writing], timeout=POLL_SECONDS))[0]:
            if spool.written > written:
                written, at = spool.written, asyncio.get_running_loop().time()
                if written == spool.nbytes:  # fsync shows no progress, and the whole file may still be in the cache
                    at += written / SLOW_DISK_BYTES
                self.health.continue_write(at)
                self._write_by = at + WRITE_SECONDS

    async def drain(self) -> None:
        """Wait a short time for a large checkpoint to free its copy of the state. Wait for the last one of a training until it has."""
        now = asyncio.get_running_loop().time
        until = now() + DRAIN_SECONDS
        while (spool := self._spool) and spool.held and now() < (self._write_by if spool.is_needed else until):  # noqa: ASYNC110
            await asyncio.sleep(POLL_SECONDS)

    def make_room(self, num_bytes: int) -> None:
        """Give up the current checkpoint if its copy and another one of `num_bytes` would exceed one state. Any thread may call this."""
        if (spool := self._spool) and spool.held and spool.held + num_bytes > spool.nbytes + SMALL_BYTES:
            spool.cancel("the disk is too slow while another peer copies the state")

    async def keep_good(self, samples_clock: int) -> None:
        """Protect the newest checkpoint from before a good validation. After an error, the last protected one stays."""
        if self._folder is not None:
            try:
                await detached(self._folder.keep_good, samples_clock)
            except OSError as error:
                log.info("peer %d did not keep the checkpoint of a good validation: %s", self._peer, error)

    def keep_before(self, round: int, *, is_own_round: bool) -> str:
        """Protect the checkpoints from before a fault. Return how to resume from them, or "" if there are none.

        Args:
            round: The round in which the fault began.
            is_own_round: Whether this peer counts rounds like the faulty one. Otherwise it protects its oldest checkpoint.
        """
        if self._folder is None:
            return ""
        try:
            kept = self._folder.keep_before(round, only_oldest=not is_own_round)
        except OSError as error:
            return f"The checkpoints from before the fault could not be kept: {error.strerror}"
        if kept is None:
            return ""
        how = f"add --resume {kept}"
        if self._by_folder:
            how = f"replace the folders peer-* in {kept.parent} by the kept ones"
        return f"Earlier checkpoints are kept in {kept}; to return to them, stop all peers, {how}, and start again"

    def failed(self, round: int, why: str, *, continues: bool = True) -> None:
        """Log that a checkpoint was not written, unless the last one failed for the same reason.

        Args:
            why: The end of the log message.
            continues: Whether the training continues.
        """
        self.health.failure = f"no checkpoint of round {round} was written{why}"
        if why == self._failure:
            return
        self._failure = why
        failure = event("checkpoint-failed", round=round, reason=why.lstrip(": "))
        message = "peer %d: no checkpoint of round %d was written%s" + "; training continues" * continues
        log.warning(message, self._peer, round, why, extra=failure)

    async def finish(self) -> None:
        """If a checkpoint is being written, wait until it is complete or overdue."""
        while self._writing is not None and not self._writing.done():
            if (left := min(self.stop_by, self._write_by) - asyncio.get_running_loop().time()) <= 0:
                self.failed(self.last_round, ": the write did not finish in time", continues=False)
                return
            await asyncio.wait([self._writing], timeout=min(left, 1.0))  # `stop_by` may change

    def close(self) -> None:
        """Unlock the folder of the checkpoints, so that another process can use it. May be called more than once."""
        if self._folder is not None:
            self._folder.close()
            self._folder = None


def check_checkpoints(config: Config, fingerprint: str) -> None:
    """Check the checkpoints from which this run would continue. Raise ConfigError if one of the peers can't use its own."""
    source, run = _source(config)
    if source is not None:
        check_any_usable(source, config.peers)
        for peer in range(config.peers):
            find_checkpoints(source, peer, fingerprint, run, logs=False)


def _source(config: Config) -> tuple[Path | None, str | None]:
    """Return the path to resume from (None: start from scratch), and the run name that its checkpoints must have (None: any)."""
    if config.resume == "never":
        return None, None
    if config.resume == "auto":
        return config.checkpoint, config.run
    path = Path(config.resume)
    if not path.is_file() and not any(files_of(path, peer) for peer in range(config.peers)):
        raise ConfigError(
            f"--resume: there is no checkpoint in {path} of a peer from 0 to {config.peers - 1}; "
            "use a folder of --checkpoint, a file in it, auto or never"
        )
    check_any_usable(path, config.peers)
    return path, None
