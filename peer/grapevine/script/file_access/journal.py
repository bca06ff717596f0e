"""Records on disk how a run has changed the script's files, so that a restarted peer can rewind them (rewind.py).

Each run has a folder with an append-only list of events, and with backups of the files from which the run began. In a shared
folder, each host that may take over has a list of its own, because appends of several hosts are not atomic on NFS."""

from __future__ import annotations

import io
import json
import os
import shutil
import stat
from contextlib import suppress
from os import listdir, lstat, replace, utime  # bound at import, because the script gets patched versions
from pathlib import Path
from typing import Final, Literal

from grapevine.script.file_access.functions import is_binary
from grapevine.system.mirror import in_mirror, original

#: "created": the path did not exist when the run began. "backed up": the journal has its first version. "saving", "saved": the script
#: begins or has finished a binary file. "incomplete": a fast-forward has created this folder, so it lacks the weights.
Event = Literal["created", "backed up", "saving", "saved", "incomplete"]
EVENTS: Final = "events.jsonl"


class FileJournal:
    """The journal of one run. All paths are absolute, and outside of private copies.

    Attributes:
        folder: Where this journal is stored. Its siblings are the journals of earlier runs of the same command.
        created: The paths that did not exist when the run began.
        backups: The first version of each path that the script has read at its start and changed later.
        incomplete: The folders that a fast-forward has created, in this run or the previous one.
        saved: The binary files that the training has written.
        last_save: The number of training calls before the newest binary file.
        last_step: The number of optimizer steps before it.
        is_standby: Whether this process runs in a private copy that is published if the writing host fails.
    """

    def __init__(self, folder: Path, *, is_standby: bool = False) -> None:
        self.folder = folder
        self.is_standby = is_standby
        self.created: set[Path] = set()
        self.backups: dict[Path, Path] = {}
        self.incomplete: set[Path] = set()
        self.saved: set[Path] = set()
        self.last_save = self.last_step = 0
        self._home = original(Path.cwd())
        self._versions: dict[Path, tuple[int, int]] = {}
        self._events = folder / (f"standby-{os.urandom(8).hex()}-{EVENTS}" if is_standby else EVENTS)
        lists = sorted(folder.glob(f"*{EVENTS}"), reverse=True)  # that of the writing host comes last
        self._exists = bool(lists)
        for events in lists:
            with suppress(OSError), events.open("rb") as lines:
                for line in lines:
                    with suppress(ValueError, TypeError):  # a crash can tear a line
                        self._apply(*json.loads(line))
        if not self._exists:
            for events in folder.parent.glob(f"*/{EVENTS}"):
                self.incomplete |= FileJournal(events.parent).incomplete
            # The user may have copied the weights from another host, or continued with plain `python`.
            self.incomplete = {each for each in self.incomplete if not any(map(is_binary, tree(each)))}
            self.created |= self.incomplete

    def add(self, event: Event, path: Path, call: int = 0, step: int = 0) -> None:
        """Append an event. The first one deletes the journals of earlier runs. Raises OSError."""
        self._create()
        name = str(path.relative_to(self._home) if path.is_relative_to(self._home) else path)
        modified_at = modification_time(path) if event == "saved" else 0
        with io.FileIO(self._events, "a") as file:
            file.write(b"\n" + json.dumps([event, name, call, modified_at, step]).encode())
        self._apply(event, name, call, modified_at, step)

    def back_up(self, path: Path) -> None:
        """Keep the current version of a file, or of a folder with its contents. Raises OSError."""
        if self.is_standby and self._backup_of(path).is_file():
            self.add("backed up", path)  # the writing host may have changed the original since
        for each in tree(path):
            if each not in self.backups and each not in self.created:
                self._create()
                # The script may have deleted the target of a link already.
                copy_entry(self.backups.get(each.resolve(), each), self._backup_of(each), overwrite=False)
                self.add("backed up", each)

    def has_version(self, path: Path, call: int) -> bool:
        """Return whether the disk has the complete file that the script saved after this training forward pass."""
        return path in self._versions and self._versions[path] == (call, modification_time(path))

    def _create(self) -> None:
        if self._exists:
            return
        self.folder.mkdir(0o700, parents=True, exist_ok=True)
        self._exists = True
        for each in [*self.incomplete]:
            self.add("incomplete", each)
        for name in {*listdir(self.folder.parent)} - {self.folder.name}:
            shutil.rmtree(self.folder.parent / name, ignore_errors=True)

    def _backup_of(self, path: Path) -> Path:
        if path.is_relative_to(self._home):
            return self.folder / "relative" / path.relative_to(self._home)
        return in_mirror(self.folder / "absolute", path)

    def _apply(self, event: Event, name: str, call: int, modified_at: int, step: int) -> None:
        path = self._home / name
        if event == "created":
            self.created.add(path)
        elif event == "incomplete":
            self.created.add(path)
            self.incomplete.add(path)
        elif event == "backed up":
            self.backups[path] = self._backup_of(path)
        elif event == "saving":
            self.saved.add(path)
            self.last_save = max(self.last_save, call)
            self.last_step = max(self.last_step, step)
            self.incomplete -= {path, *path.parents}
        elif modified_at:
            self._versions[path] = call, modified_at


def is_folder(path: Path) -> bool:
    """Return whether the disk has a folder, and not a link, at this path."""
    with suppress(OSError):
        return stat.S_ISDIR(lstat(path).st_mode)
    return False


def tree(path: Path) -> list[Path]:
    """Return a path and everything in it, with each folder before its contents."""
    names = listdir(path) if is_folder(path) else []
    return [path, *(each for name in names for each in tree(path / name))]


def copy_entry(source: Path, target: Path, *, overwrite: bool = True) -> None:
    """Copy a file atomically with its times, or a folder without its contents. Raises OSError."""
    target.parent.mkdir(parents=True, exist_ok=True)
    if is_folder(source):
        target.mkdir(exist_ok=True)
        return
    partial = target.with_name(f".{os.urandom(8).hex()}.partial")
    try:
        if source.is_dir():
            partial.symlink_to(source.resolve())
        else:
            with io.FileIO(source) as old, io.BufferedWriter(io.FileIO(partial, "w")) as new:
                shutil.copyfileobj(old, new)
                status = os.fstat(old.fileno())
            utime(partial, ns=(status.st_atime_ns, status.st_mtime_ns))
        if overwrite or not os.path.lexists(target):
            replace(partial, target)
    finally:
        partial.unlink(missing_ok=True)


def modification_time(path: Path) -> int:
    """Return nanoseconds, or 0 if the disk has nothing at this path."""
    with suppress(OSError):
        return lstat(path).st_mtime_ns
    return 0
