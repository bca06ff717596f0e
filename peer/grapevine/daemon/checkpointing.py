"""Manages the checkpoints of one peer: it finds those from which the peer can continue, and writes new ones during the training.

After an interruption, it is best if all peers have a checkpoint of the same round. They reach this without messages: each peer writes one
when the number of its round is a multiple of a certain power of two. So peers with slightly different speeds still write checkpoints of
many common rounds. In the first minutes a peer writes more often, so that an early interruption does not lose the whole run."""

from __future__ import annotations

import asyncio
import logging
import time
from pathlib import Path
from typing import Final

from torch import Tensor

from grapevine.checkpoints.checkpoints import CheckpointFolder, check_any_usable, files_of, find_checkpoints
from grapevine.checkpoints.snapshot import Snapshot, read
from grapevine.members.records import MAX_CHECKPOINTS, Checkpoint
from grapevine.options.config import SCRIPT, Config
from grapevine.system.exit_codes import ConfigError
from grapevine.system.logs import event

log = logging.getLogger("grapevine.checkpoint")

#: The time until the first checkpoint. It is also the shortest time between two checkpoints, unless `--checkpoint-every` is shorter.
FIRST_SECONDS: Final = 1.0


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
        self._write_seconds = 0.0
        self._failure = ""  # the reason why the last checkpoint was not written

    async def read(self, round: int) -> Snapshot:
        """Read the checkpoint of that round from the disk. Raises BadSnapshot if it is invalid."""
        return await asyncio.to_thread(read, self._paths[round])

    def begin(self, samples_clock: int, *, is_late: bool) -> None:
        """Prepare the folder when the training starts. If it has checkpoints of a later state, move them to another folder.

        Args:
            is_late: Whether the others have started without the checkpoints of this peer, which may then be newer than the state of the
                run.
        """
        if self._folder is None:
            return
        continues = bool(self.found) and not is_late and self._config.resume == "auto"
        if (aside := self._folder.begin(samples_clock, continues=continues)) is not None:
            log.log(
                logging.INFO if self._config.resume == "never" else logging.WARNING,
                "peer %d: %s had checkpoints that are newer than this run's initial state; they were moved to %s",
                *(self._peer, self._folder.path, aside),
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
        return is_last or is_due(round, round_seconds, training_seconds, every, self._write_seconds)

    def write(self, packed: Tensor, round: int, samples_clock: int) -> None:
        """Write the state of the peer, as bytes [n], to a file, on a thread. If that fails, log the error and continue the training."""
        assert self._folder is not None
        folder = self._folder

        async def write() -> None:
            began = time.monotonic()
            try:
                path = await asyncio.to_thread(folder.write, packed, samples_clock)
            except OSError as error:
                self.failed(round, f" in {folder.path}: {error.strerror}")
            else:
                written = event("checkpoint", round=round, path=str(path))
                level = logging.WARNING if self._failure else logging.DEBUG
                log.log(level, "peer %d wrote the checkpoint of round %d", self._peer, round, extra=written)
                self._failure = ""
            self._write_seconds = time.monotonic() - began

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

    def failed(self, round: int, why: str) -> None:
        """Log that a checkpoint was not written, unless the last one failed for the same reason.

        Args:
            why: The end of the log message.
        """
        if why == self._failure:
            return
        self._failure = why
        failure = event("checkpoint-failed", round=round, reason=why.lstrip(": "))
        message = "peer %d: no checkpoint of round %d was written%s; training continues"
        log.warning(message, self._peer, round, why, extra=failure)

    async def finish(self) -> None:
        """If a checkpoint is being written, wait until it is complete."""
        if self._writing is not None:
            await self._writing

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
