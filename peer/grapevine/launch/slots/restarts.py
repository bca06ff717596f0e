"""Tells a supervisor's restart of a standalone peer from a new command, so that `--resume` takes effect once and a run ends once."""

import logging
from contextlib import suppress

from grapevine.assembly.parts import parameter_server_of
from grapevine.checkpoints import notes
from grapevine.checkpoints.checkpoints import files_of
from grapevine.members.limits import Limits
from grapevine.options.config import Config, options_of_run
from grapevine.system.exit_codes import Fatal
from grapevine.system.logs import event
from grapevine.training.loading import shared_options

log = logging.getLogger("grapevine.checkpoint")


class Restarts:
    """Reads and writes the notes of one peer. Without `--checkpoint`, every start is the first one.

    Attributes:
        ending: How the training has ended, if an earlier process has reached its end.
    """

    def __init__(self, config: Config, peer: int) -> None:
        self._config, self._peer, self._folder = config, peer, config.checkpoint
        # Only what the user has set, so that an upgrade with new options or defaults leaves the command the same.
        of_run = options_of_run(config.model_dump(mode="json", exclude_defaults=True, exclude_unset=True))
        if config.origins.selection:
            of_run.pop("algorithm", None)
        if config.task_options:
            of_run["task_options"] = shared_options(config.task, config.task_options)
        self._command = {**of_run, "resume": config.resume}
        self._is_repeated = self._folder is not None and notes.has_started(self._folder, peer, self._command)
        self.ending: notes.Ending | None = None
        if self._folder is not None and (config.resume == "auto" or self._is_repeated) and files_of(self._folder, peer):
            self.ending = notes.read_ending(self._folder, peer, notes.limits_of(config))

    @property
    def continues(self) -> bool:
        """Whether the same command has already written a checkpoint, so that its `--resume` has taken effect."""
        return self._folder is not None and self._is_repeated and bool(files_of(self._folder, self._peer))

    @property
    def begins_anew(self) -> bool:
        """Whether this is the first start of a command whose `--resume` replaces the run in the checkpoints."""
        return self._folder is not None and self._config.resume != "auto" and not self._is_repeated

    def has_ended(self) -> bool:
        """Return whether the run of this command has reached its limits. Raise Fatal if it has ended with an error."""
        if self._folder is None or not (self._config.resume == "auto" or self._is_repeated):
            return False
        return notes.has_ended(self._folder, notes.limits_of(self._config), parameter_server_of(self._config))

    def config(self) -> Config:
        """Return the options for this start. `--resume` becomes auto once the same command has written a checkpoint."""
        config = self._config
        if config.resume == "auto" or not self.continues:
            return config
        log.warning(
            "peer %d: --resume %s took effect at an earlier start, so the run continues; to start again, add --run with a new name",
            *(self._peer, config.resume),
            extra=event("resume-repeated", resume=config.resume),
        )
        return config.model_copy(update={"resume": "auto"})

    def note_start(self) -> None:
        """Record the command. Call this when the training starts, after the checkpoints of other trainings were moved."""
        if self._folder is not None:
            with suppress(OSError):  # the first checkpoint reports the disk
                notes.record_start(self._folder, self._peer, self._command)

    def forget_ending(self) -> None:
        """Record that the run trains, although it may have ended before."""
        self.ending = None
        if self._folder is not None:
            with suppress(OSError):
                (self._folder / f"peer-{self._peer}" / notes.ENDING).unlink()

    def note_ending(self, ending: notes.Ending, reached: Limits) -> None:
        """Record that the training is over, before the final model is computed and saved. `reached` is as in `note_end`."""
        if self._folder is not None and self.ending is None:
            limits = notes.limits_of(self._config.model_copy(update=reached.lengths()))
            with suppress(OSError):
                notes.record_ending(self._folder, self._peer, limits, ending)

    def note_end(self, error: Fatal | None = None, reached: Limits | None = None) -> None:
        """Record that the run has reached its limits, so that a restarted peer exits at once.

        Args:
            reached: The limits that this peer has applied. If its own ones are higher, its restart waits to continue the run.
        """
        config = self._config if reached is None else self._config.model_copy(update=reached.lengths())
        if self._folder is not None:
            with suppress(OSError):  # without this note, a restarted peer waits for the others until its timeout
                notes.record_end(self._folder, self._peer, notes.limits_of(config), error)
