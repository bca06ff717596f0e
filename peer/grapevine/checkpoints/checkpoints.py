"""The checkpoint files of a peer: FOLDER/peer-ID/SAMPLES.safetensors.

Each file contains the complete training state of the peer, a snapshot (checkpoints/snapshot.py). SAMPLES is the number of samples on
which the cluster had trained, so the file with the greatest name is the newest. A file has another name until it is completely on the disk.
So after a crash or a power failure, no incomplete file looks like a checkpoint.
"""

import errno
import logging
import os
import shutil
from collections.abc import Iterable, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Final, NamedTuple

from torch import Tensor

from grapevine.checkpoints.good_checkpoint import CANDIDATE, good_folder, keep_good
from grapevine.checkpoints.notes import END, ROLLBACK, START
from grapevine.checkpoints.old_folders import link_or_copy, set_aside
from grapevine.checkpoints.rotation import Rotation
from grapevine.checkpoints.snapshot import BadSnapshot, NewerSnapshot, Snapshot, examine, read_facts
from grapevine.checkpoints.spool import Spool
from grapevine.options.config import SCRIPT
from grapevine.system.exit_codes import ConfigError
from grapevine.system.logs import event
from grapevine.system.output import FileInUse, lock

log = logging.getLogger("grapevine.checkpoint")

#: How many checkpoints a peer keeps. One is not enough: peers write them at slightly different times, so the newest round of which all
#: peers have a checkpoint may be older than the newest checkpoint of a peer.
KEPT: Final = 3
SUFFIX: Final = ".safetensors"


class OtherLayout(ConfigError):
    """A checkpoint has other tensors than the model."""


class CheckpointFile(NamedTuple):
    """A checkpoint from which a peer can continue.

    Attributes:
        round: The next round.
        samples_clock: The number of samples in all updates of the cluster so far.
    """

    round: int
    samples_clock: int
    path: Path


def find_checkpoints(
    path: Path, peer: int, fingerprint: str, run: str | None, *, logs: bool = True
) -> list[CheckpointFile]:
    """Return the checkpoints of a peer in a folder. If `path` is a file, return only this checkpoint.

    Args:
        fingerprint: A hash that identifies the layout of the model.
        run: The name of the run. Checkpoints of other runs are left out. None: return all.
        logs: Whether to log a warning for a damaged file. Files that `examine` refuses are always left out.

    Raises:
        ConfigError: If a file belongs to another model, or if a newer version of Grapevine has written it.
    """
    if path.is_file():
        try:
            return [_matching(path, examine(path), fingerprint)]
        except BadSnapshot as error:
            raise ConfigError(f"--resume: {path} {error}") from None
    found = []
    for file in files_of(path, peer):
        try:
            facts = examine(file)
        except NewerSnapshot as error:
            raise ConfigError(f"--resume: {file} {error}") from None
        except BadSnapshot as error:
            if logs:
                log.warning("%s %s; it is not used", file, error, extra=event("checkpoint-damaged", path=str(file)))
            continue
        if run is None or facts.settings.get("run") == run:
            found.append(_matching(file, facts, fingerprint))
    return found


def why_unusable(folder: Path, peers: Iterable[int]) -> str:
    """Return what is wrong with the last checkpoint of these peers if all their checkpoints are damaged, and otherwise ""."""
    why = ""
    for file in (file for peer in peers for file in files_of(folder, peer)):
        try:
            examine(file)
            return ""
        except NewerSnapshot:
            return ""  # `find_checkpoints` reports it
        except BadSnapshot as error:
            why = f"{file} {error}"
    return why


def check_any_usable(folder: Path, num_peers: int) -> None:
    """Raise ConfigError if a folder has checkpoints of the peers of this run, but all of them are damaged."""
    if why := why_unusable(folder, range(num_peers)):
        raise ConfigError(
            f"--resume: no checkpoint in {folder} can be used: {why}; choose another folder, or start with a new model: --resume never"
        )


def files_of(folder: Path, peer: int) -> Sequence[Path]:
    """Return the checkpoint files of a peer, the oldest first."""
    return _files_in(folder / f"peer-{peer}")


def adopt_checkpoints(folder: Path, peer: int) -> None:
    """If a folder has the checkpoints of only one peer, which is not running, give them to `peer`. Raises ConfigError.

    Such a folder belongs to one host. That host gets another id if the hosts of a resumed run start in another order.
    """
    owners = {file.parent for file in folder.glob(f"peer-*/*{SUFFIX}")}
    if len(owners) != 1 or (former := owners.pop()) == (own := folder / f"peer-{peer}") or os.name == "nt":
        return
    try:
        descriptor = os.open(former, os.O_RDONLY)
        try:
            if lock(descriptor):
                own.mkdir(exist_ok=True)
                for file in _files_in(former):
                    file.rename(own / file.name)
        finally:
            os.close(descriptor)
    except OSError as error:
        raise ConfigError(f"--checkpoint: can't move the files of {former} to {own}: {error.strerror}") from None


def _files_in(folder: Path) -> Sequence[Path]:
    return sorted(folder.glob(f"*{SUFFIX}"))


def _matching(path: Path, facts: Snapshot, fingerprint: str) -> CheckpointFile:
    if facts.fingerprint != fingerprint:
        options = ", ".join(f"{name}={text}" for name, text in facts.settings.get("task options", {}).items())
        raise OtherLayout(
            f"--resume: {path} has a different model, of task {facts.settings.get('task')}{options and f' with {options}'}; "
            "choose another folder, or start a new run with --run NAME"
        )
    return CheckpointFile(facts.round, facts.samples_clock, path)


class CheckpointFolder:
    """Writes the checkpoints of one peer into its folder. Until `close`, a lock prevents other processes from writing into the same folder.

    Raises ConfigError if this process can't write into the folder, and FileInUse if another process has the lock."""

    def __init__(self, folder: Path, peer: int) -> None:
        self.path = folder / f"peer-{peer}"
        self._kept: list[Path] = []
        try:
            self.path.mkdir(parents=True, exist_ok=True)
            if not os.access(self.path, os.W_OK | os.X_OK):
                raise PermissionError(errno.EACCES, os.strerror(errno.EACCES))
            self._lock = None if os.name == "nt" else os.open(self.path, os.O_RDONLY)  # Windows can't open folders
        except OSError as error:
            raise ConfigError(f"--checkpoint: can't write the folder {self.path}: {error.strerror}") from None
        if self._lock is not None and not lock(self._lock):
            self.close()
            raise FileInUse(
                f"--checkpoint: another process is writing to {self.path}; stop it, or choose another folder"
            )
        for unfinished in self.path.glob("*.partial"):  # a process was killed while it wrote them
            unfinished.unlink(missing_ok=True)

    def write(self, content: Tensor | Spool, samples_clock: int) -> Path:
        """Write a checkpoint, and then delete the oldest ones. Return the new file.

        If the disk is full, old checkpoints are deleted first. Raises OSError if the write fails nevertheless. The newest earlier
        checkpoint then still exists.

        Args:
            content: The bytes of the checkpoint.
        """
        path = self.path / f"{samples_clock:015}{SUFFIX}"
        rotation = Rotation(lambda: _files_in(self.path), KEPT, makes_room=True)
        if isinstance(content, Spool):
            rotation.write_parts(path, path.with_suffix(".partial"), content.parts())
        else:
            rotation.write(path, path.with_suffix(".partial"), content.numpy().data)
        (self.path / ROLLBACK).unlink(missing_ok=True)
        return path

    def keep_good(self, samples_clock: int) -> None:
        """Protect the newest checkpoint from before a good validation. Raises OSError."""
        keep_good(self.path, _files_in(self.path), samples_clock)

    def keep_before(self, round: int, *, only_oldest: bool = False) -> Path | None:
        """Link the checkpoints that precede a round into FOLDER/before-round-N, and return that folder, or None without any.

        Of these folders, a process keeps its first and its latest one. Raises OSError.
        """
        target, files = self.path.parent / f"before-round-{round}" / self.path.name, _files_in(self.path)
        if target not in self._kept:
            if not (earlier := files[:1] if only_oldest else [file for file in files if _precedes(file, round)]):
                return None
            target.mkdir(parents=True, exist_ok=True)
            for file in earlier:
                with suppress(FileNotFoundError):  # a concurrent write has just pruned it
                    link_or_copy(file, target / file.name)
            for replaced in self._kept[1:]:
                shutil.rmtree(replaced, ignore_errors=True)
                with suppress(OSError):  # other peers still have files in it
                    replaced.parent.rmdir()
            self._kept[1:] = [target]
        return target.parent

    def begin(
        self, samples_clock: int, sources: Sequence[Path], *, is_late: bool, run: str | None, model: Path | None
    ) -> Path | None:
        """Move away the checkpoints that a training must not mix with its own. Return their new folder, if any. Raises OSError.

        If the training continues from this folder, only checkpoints with a later sample clock are moved. Otherwise all are.

        Args:
            samples_clock: The number of samples in the initial state.
            sources: The checkpoints from which this peer could resume.
            is_late: Whether the state is from peers that began without this one. Later checkpoints then reveal another training.
            run: The name of the run, if the sources may have another one.
            model: The model file, which is kept with the moved checkpoints.
        """
        (self.path / END).unlink(missing_ok=True)
        files, newest = _files_in(self.path), f"{samples_clock:015}"
        moved: Sequence[Path] = [file for file in files if file.stem > newest]
        is_source = any(file.parent.resolve() == self.path.resolve() for file in sources)
        if not is_source or (is_late and moved) or (run is not None and run != _run_of(files)):
            moved, newest = files, ""
            (self.path / START).unlink(missing_ok=True)
        moved = self._with_good(moved, sources, newest)
        return set_aside(moved, _run_of(moved), model, sources) if moved else None

    def _with_good(self, moved: Sequence[Path], sources: Sequence[Path], newest: str) -> Sequence[Path]:
        """Return `moved` and the good checkpoint, unless the training resumes from it, or from a later one named `newest`."""
        folder, used = good_folder(self.path), {file.resolve() for file in sources}
        for file in folder.glob(f"*{CANDIDATE}"):
            file.unlink(missing_ok=True)
        good = [file for file in _files_in(folder) if file.stem > newest and file.resolve() not in used]
        for file in [file for file in good if self.path / file.name in moved]:
            good.remove(file)
            file.unlink()
        return [*moved, *good]

    def close(self) -> None:
        if self._lock is not None:
            os.close(self._lock)


def _precedes(file: Path, round: int) -> bool:
    try:
        return read_facts(file).round <= round
    except BadSnapshot:
        return False


def _run_of(files: Sequence[Path]) -> str | None:
    """Return the run name of the newest readable checkpoint. Scripts get a new name at each start, so they all have the name ""."""
    for file in reversed(files):
        with suppress(BadSnapshot):
            settings = read_facts(file).settings
            return "" if settings.get("task") == SCRIPT else settings.get("run")
    return None
