"""Manages the checkpoints of one peer: it finds those from which the peer can continue, and writes new ones during the training.

After an interruption, it is best if all peers have a checkpoint of the same round. They reach this without messages: each peer writes one
when the number of its round is a multiple of a certain power of two. So peers with slightly different speeds still write checkpoints of
many common rounds. In the first minutes a peer writes more often, so that an early interruption does not lose the whole run."""

from __future__ import annotations

import asyncio
import logging
import math
from pathlib import Path
from typing import Final

from torch import Tensor

from grapevine.checkpoints.checkpoints import CheckpointFolder, check_any_usable, files_of, find_checkpoints
from grapevine.checkpoints.notes import forget_ends
from grapevine.checkpoints.old_folders import MODEL
from grapevine.checkpoints.snapshot import Snapshot, read
from grapevine.members.health import CheckpointHealth
from grapevine.members.records import MAX_CHECKPOINTS, Checkpoint
from grapevine.options.config import SCRIPT, Config
from grapevine.system.exit_codes import ConfigError, ExitCode, Fatal
from grapevine.system.logs import event
from grapevine.system.stopping import SLOW_DISK_BYTES, detached

log = logging.getLogger("grapevine.checkpoint")

#: The time until the first checkpoint. It is also the shortest time between two checkpoints, unless `--checkpoint-every` is shorter.
FIRST_SECONDS: Final = 1.0
#: At the end of the training, a peer gives up a write that has taken this many seconds, plus the time for a slow disk.
WRITE_SECONDS: Final = 60.0


def is_due(round: int, round_seconds: float, training_seconds: float, every: float, write_seconds: float = 0.0) -> bool:
    """Return whether a peer has to write a checkpoint after this number of rounds.

    Args:
        round_seconds: The typical duration of a round.
        training_seconds: How long the peer has trained.
        every: The value of `--checkpoint-every`.
        write_seconds: How long the last checkpoint took. The time between two checkpoints is at least twice as long.
    """
    pause = max(min(every, max(training_seconds / 2, FIRST_SECONDS)), 2 * write_seconds)
    rounds = max(int(pause / max(round_seconds, 1e-6)), 1)
    return round % (1 << (rounds.bit_length() - 1)) == 0


class Checkpointing:
    """Finds, reads and writes the checkpoints of one peer. The constructor raises ConfigError.

    Attributes:
        are_used: Whether the run continues from checkpoints, if there are any.
        found: The newest checkpoints from which this peer can resume.
        last_round: The round of the last checkpoint that this process began to write.
        stop_by: The time of the event loop after which `finish` waits no longer.
    """

    def __init__(self, config: Config, peer: int, fingerprint: str) -> None:
        self._config = config
        self._peer = peer
        source, run = _source(config)
        files = [] if source is None else find_checkpoints(source, peer, fingerprint, run)
        self.are_used = source is not None
        self.found = tuple(Checkpoint(file.round, file.samples_clock) for file in files[-MAX_CHECKPOINTS:])
        self._paths = {file.round: file.path for file in files}
        self._folder = None if config.checkpoint is None else CheckpointFolder(config.checkpoint, peer)
        self._writing: asyncio.Task[None] | None = None
        self.health, self.last_round = CheckpointHealth(config.checkpoint_every, cost=2.0), -1
        self.stop_by = self._write_by = math.inf
        self._failure = ""  # the reason why the last checkpoint was not written

    async def read(self, round: int) -> Snapshot:
        """Read the checkpoint of that round from the disk. Raises BadSnapshot if it is invalid."""
        return await asyncio.to_thread(read, self._paths[round])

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

    def is_due(self, round: int, round_seconds: float, training_seconds: float, *, is_last: bool) -> bool:
        """Return whether to write a checkpoint after this number of rounds. Return False while another checkpoint is being written."""
        if self._folder is None or (self._writing is not None and not self._writing.done()):
            return False
        every = self._config.checkpoint_every
        return is_last or is_due(round, round_seconds, training_seconds, every, self.health.write_seconds)

    def write(self, packed: Tensor, round: int, samples_clock: int) -> None:
        """Write the state of the peer, as bytes [n], to a file, on a thread. If that fails, log the error and continue the training."""
        assert self._folder is not None
        folder, self.last_round = self._folder, round
        loop = asyncio.get_running_loop()
        self._write_by = loop.time() + WRITE_SECONDS + max(packed.nbytes / SLOW_DISK_BYTES, self.health.write_seconds)

        async def write() -> None:
            self.health.begin_write(loop.time())
            try:
                path = await detached(folder.write, packed, samples_clock)
            except OSError as error:
                self.failed(round, f" in {folder.path}: {error.strerror}")
            else:
                written = event("checkpoint", round=round, path=str(path))
                level = logging.WARNING if self._failure else logging.DEBUG
                log.log(level, "peer %d wrote the checkpoint of round %d", self._peer, round, extra=written)
                self._failure = ""
            self.health.end_write(loop.time(), self._failure and self.health.failure)

        self._writing = asyncio.create_task(write(), name="checkpoint")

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
        if self._config.task == SCRIPT:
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
        # The name of a script's run depends on the peer that begins it, so only the folder counts.
        return config.checkpoint, None if config.task == SCRIPT else config.run
    path = Path(config.resume)
    if not path.is_file() and not any(files_of(path, peer) for peer in range(config.peers)):
        raise ConfigError(
            f"--resume: there is no checkpoint in {path} of a peer from 0 to {config.peers - 1}; "
            "use a folder of --checkpoint, a file in it, auto or never"
        )
    check_any_usable(path, config.peers)
    return path, None
