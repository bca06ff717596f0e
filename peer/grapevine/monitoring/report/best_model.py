"""The file with the best model of a run (`--monitor`).

The peer that has evaluated the model writes it beside the file of `--save`, and links it into its checkpoint folder. The metadata
describe the validation. So a resumed run knows its best value, even if another run has replaced the first file meanwhile.

A better model of the same run replaces the file. That of another run is kept (earlier_models.py).
"""

import json
import logging
import os
import re
import threading
from collections.abc import Callable, Mapping
from contextlib import closing, suppress
from pathlib import Path
from typing import Any, BinaryIO, Final

from safetensors import SafetensorError, safe_open

from grapevine.checkpoints.old_folders import link_or_copy
from grapevine.members.validation import Best
from grapevine.monitoring.report.earlier_models import replace_model
from grapevine.monitoring.report.model_file import PackedModel
from grapevine.options.config import Config
from grapevine.system.exit_codes import ExitCode, Fatal
from grapevine.system.logs import event
from grapevine.system.output import write_whole
from grapevine.training.loading import shared_options

log = logging.getLogger("grapevine.evaluation")

#: The values of two validations are comparable if these options are equal.
COMPARABLE: Final = ("monitor", "monitor_mode", "eval_samples", "seed")
#: The path of the file in the checkpoint folder of a peer.
IN_CHECKPOINTS: Final = "best/model.safetensors"


def best_path(save: Path | None, kind: str = "best") -> Path | None:
    """Return the path of the best model, given that of the final one. Default names lose the peer's id, as a run has one best model."""
    if save is None or str(save) == "none" or (save.exists() and not save.is_file()) or save.parent == Path("/dev"):
        return None
    stem = re.sub(r"^grapevine-model-peer-\d+", "grapevine-model", save.stem)
    return save.with_name(f"{stem}.{kind}{save.suffix}")


class BestFile:
    """One peer's access to the file. All methods block.

    Args:
        task: The name of the task's class.

    Attributes:
        path: Where the user finds the file, or None if it is not saved.
    """

    def __init__(self, config: Config, peer: int, task: str) -> None:
        self._config, self._peer = config, peer
        self._options = {"task": task, **{name: getattr(config, name) for name in COMPARABLE}}
        self._run = [config.run, *shared_options(config.task, config.task_options)]
        self._copy = None if config.checkpoint is None else config.checkpoint / f"peer-{peer}" / IN_CHECKPOINTS
        self.path = best_path(config.save) or self._copy
        self._initial: Best | None = None
        self._is_initial_own = False  # whether this run has written that model
        self._sent: tuple[int, BinaryIO] | None = None  # the round and the file that other peers are copying
        self._lock = threading.Lock()

    def begin(self, *, continues: bool) -> Best | None:
        """Return the best model that this peer has saved earlier in the run, if the run `continues`."""
        source, resume = self._copy, self._config.resume
        if resume not in ("auto", "never") and Path(resume).is_dir():
            source = Path(resume) / f"peer-{self._peer}" / IN_CHECKPOINTS
        self._initial = self._read(self.path)
        best = self._read(source) if continues and self._config.monitor else None
        if best is None and continues and self._config.monitor and source is not None and source.exists():
            message = "%s is damaged, or is for another task, --monitor, --eval-samples or --seed; the next best model replaces it"
            log.warning(message, source, extra=event("best-model-reset", path=str(source)))
        self.recognize(best)
        with suppress(OSError):  # the first checkpoint reports the disk
            if best is None and not continues and self._copy is not None:
                self._copy.unlink(missing_ok=True)
            elif best is not None and source is not None and source != self._copy:
                self._link(source, self._copy or self.path)
        return best

    def recognize(self, *of_run: Best | None) -> None:
        """Note whether the model that `begin` has found at `path` is one of these models of this run. This does not block."""
        if self._initial is not None and any(map(self._initial.is_same, of_run)):
            self._is_initial_own = True

    def written(self) -> Best | None:
        """Return the model that any peer of this run has written to `path` since `begin`, or None."""
        return found if (found := self._read(self.path, run=self._run)) != self._initial else None

    def write(
        self, best: Best, values: Mapping[str, float], pack: Callable[[Mapping[str, object]], PackedModel]
    ) -> None:
        """Write the file for `best`, whose validation has these `values`. `pack` takes its metadata. Raises Fatal."""
        if (path := self.path) is None:
            return
        described = json.dumps({"options": self._options, "run": self._run, "best": best._asdict(), "values": values})
        packed = pack({"model": "best", "rounds": best.round, "samples": best.samples, "validation": described})
        target = path.resolve()
        try:
            target.parent.mkdir(parents=True, exist_ok=True)
            with closing(packed.pieces):
                write_whole(target, self._temporary(target), packed.pieces, rename=self._replace)
            self._link(target, self._copy)
        except OSError as error:
            raise Fatal(ExitCode.CONFIG, f"--monitor: can't write the best model {path}: {error.strerror}") from None
        finally:
            with suppress(OSError):
                self._temporary(target).unlink()
        if packed.error:
            raise Fatal(ExitCode.TASK, packed.error)

    def restore(self, best: Best) -> bool:
        """Return whether `path` has this model, after copying it from the checkpoint folder if necessary."""
        if not self.has(best) and self._copy is not None and best.is_same(self._read(self._copy)):
            with suppress(OSError):
                self._link(self._copy, self.path)
        return self.has(best)

    def has(self, best: Best) -> bool:
        """Return whether `path` has this model, whichever peer has written it."""
        return best.is_same(self._read(self.path))

    def values(self, best: Best) -> dict[str, float]:
        """Return all results of this model's validation, if the file has them."""
        match self._description(self.path):
            case {"values": dict(values)} if self.has(best):
                return {name: value for name, value in values.items() if isinstance(value, int | float)}
        return {}

    # copies between hosts (tasks/validation/best_model.py)

    def read_piece(self, kept: Best | None, round: int, offset: int, size: int) -> bytes | None:
        """Return at most `size` bytes of the file from this round, or None if this peer does not have it.

        The file stays open until its last piece. So a slow copy finishes, although a better model replaces the file meanwhile.

        Args:
            kept: The model that `path` should have now.
        """
        with self._lock, suppress(OSError):
            if self._sent is None or self._sent[0] != round:
                if self.path is None or kept is None or kept.round != round or not self.restore(kept):
                    return None
                self.end_sending()
                self._sent = round, self.path.open("rb")
            self._sent[1].seek(offset)
            piece = self._sent[1].read(size)
            if len(piece) < size or os.name == "nt":  # Windows can't replace an open file
                self.end_sending()
            return piece
        return None

    def end_sending(self) -> None:
        sent, self._sent = self._sent, None
        if sent is not None:
            sent[1].close()

    def write_piece(self, offset: int, piece: memoryview) -> None:
        """Append a piece of another peer's file to a temporary one. Raises OSError."""
        assert self.path is not None
        self.path.resolve().parent.mkdir(parents=True, exist_ok=True)
        with self._pieces(self.path).open("ab" if offset else "wb") as file:
            file.write(piece)
            file.flush()
            os.fsync(file.fileno())

    def accept_pieces(self, best: Best) -> None:
        """Give the temporary file its name. Raises OSError, also if it is not the file of `best`."""
        assert self.path is not None
        if not best.is_same(self._read(self._pieces(self.path))):
            raise OSError("it has sent another model")
        self._replace(self._pieces(self.path), self.path.resolve())
        self._link(self.path.resolve(), self._copy)

    def drop_pieces(self) -> None:
        if self.path is not None:
            with suppress(OSError):
                self._pieces(self.path).unlink()

    def _read(self, path: Path | None, run: list[str] | None = None) -> Best | None:
        """Return the description in a file, or None if it is missing, damaged, not comparable, or not from this `run`."""
        try:
            described = self._description(path)
            is_comparable = described["options"] == self._options and run in (None, described["run"])
            return Best(**described["best"]) if is_comparable else None
        except LookupError, TypeError:
            return None

    def _description(self, path: Path | None) -> Any:
        with (
            suppress(OSError, SafetensorError, ValueError, LookupError, TypeError),
            safe_open(path or "", "pt") as file,
        ):
            return json.loads(file.metadata()["validation"])
        return None

    def _replace(self, new: Path, target: Path) -> None:
        replace_model(new, target, is_outdated=lambda old, _: self._is_outdated(old))

    def _is_outdated(self, target: Path) -> bool:
        """Return whether a file is the checkpoint folder's copy, or has an earlier best model of this run."""
        if self._copy is not None and target == self._copy.resolve():
            return True
        if self._initial is not None and self._initial.is_same(self._read(target)):
            return self._is_initial_own
        return self.written() is not None

    def _link(self, source: Path, path: Path | None) -> None:
        if path is not None and (target := path.resolve()) != source.resolve():
            target.parent.mkdir(parents=True, exist_ok=True)
            link_or_copy(source, self._temporary(target))
            self._replace(self._temporary(target), target)

    def _pieces(self, path: Path) -> Path:
        return self._temporary(path.resolve().with_suffix(f"{path.suffix}.copy"))

    def _temporary(self, path: Path) -> Path:
        return path.with_name(f"{path.name}.{self._peer}.partial")  # peers may share the folder
