"""Keeps a recent model of a local run in a hidden file, which becomes the file of `--save` if no peer can conclude the run.

If the launcher itself is killed, the file becomes `NAME.old-N`, because the file of `--save` may already have the run's final model.

It has the model's `state_dict()`, because a task's `saved_state` may need the end of the training.
"""

import glob
import logging
import math
import time
from collections.abc import Iterator
from contextlib import closing, suppress
from pathlib import Path
from typing import Final

from torch import Tensor

from grapevine.balancing.evaluation_pace import COPY_BYTES
from grapevine.members.outcome import Outcome
from grapevine.monitoring.report.best_model import best_path
from grapevine.monitoring.report.earlier_models import keep_beside, replace_model
from grapevine.monitoring.report.model_file import STATE_DICT, has_finite_values, pack_model
from grapevine.system.event_loop import IsCancelled
from grapevine.system.logs import event
from grapevine.system.output import write_whole
from grapevine.tasks.peer import TaskPeer
from grapevine.training.evaluate import Cancelled

log = logging.getLogger("grapevine.cluster")

#: The writes take at most this fraction of the time. To spare the disk, the training time also grows by it between two writes.
SHARE: Final = 0.02


class LastModel:
    """The hidden file beside the file `save`. With `--save none` or a pipe, there is none."""

    def __init__(self, save: Path | None) -> None:
        self._target = save.resolve() if save and best_path(save) else None
        self._path = self._target and self._target.with_name(f".{self._target.name}.last")
        self._due = 0.0

    def due(self, peer: TaskPeer) -> float:
        """Return the training time of the next write."""
        num_bytes = sum(each.nbytes for each in peer.replica.module.parameters())
        return math.inf if self._path is None else max(self._due, num_bytes / COPY_BYTES / SHARE)

    def write(self, peer: TaskPeer, model: Tensor, outcome: Outcome, cancelled: IsCancelled) -> None:
        """Write a model [d], if that is due. This blocks. If it fails, the file keeps the previous model."""
        if self._path is None or not outcome.rounds or outcome.seconds < self.due(peer) or not has_finite_values(model):
            return
        began, temporary = time.monotonic(), Path(f"{self._path}.{peer.peer}")
        facts = {"model": "last", "rounds": outcome.rounds, "samples": outcome.samples, STATE_DICT: True}
        pieces = pack_model(peer.config, peer.replica, model, facts, is_final=False).pieces
        try:
            with closing(pieces):
                write_whole(self._path, temporary, _until(cancelled, pieces))
        except (OSError, RuntimeError, MemoryError) as error:
            log.info("peer %d can't write %s: %s", peer.peer, self._path, error)
        finally:
            with suppress(OSError):
                temporary.unlink()
        self._due = outcome.seconds + max(SHARE * outcome.seconds, (time.monotonic() - began) / SHARE)

    def move_into_place(self) -> bool:
        """Make it the file of `--save`. Return whether that succeeded."""
        if self._path is not None and self._target is not None and self._path.exists():
            with suppress(OSError):
                replace_model(self._path, self._target)
                return True
        return False

    def keep_as_earlier(self) -> None:
        """Keep the file of a run whose launcher was killed."""
        if self._path is not None and self._target is not None:
            with suppress(OSError):
                if kept := keep_beside(self._path, self._target):
                    message = "the last model of a killed run is kept as %s"
                    log.warning(message, kept, extra=event("model-kept", path=str(kept)))

    def remove(self) -> None:
        """Remove it, and the temporary files of killed peers."""
        if self._path is not None:
            with suppress(OSError):
                for path in [*self._path.parent.glob(f"{glob.escape(self._path.name)}.[0-9]*"), self._path]:
                    path.unlink(missing_ok=True)


def _until(cancelled: IsCancelled, pieces: Iterator[memoryview]) -> Iterator[memoryview]:
    for piece in pieces:
        if cancelled():
            raise Cancelled
        yield piece
