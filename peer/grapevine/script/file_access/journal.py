"""Records on disk how a run has changed the script's files, so that a restarted peer can rewind them (rewind.py).

Each run has a folder with an append-only list of events, and with backups of the files from which the run began."""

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
    """

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self.created: set[Path] = set()
        self.backups: dict[Path, Path] = {}
        self.incomplete: set[Path] = set()
        self.saved: set[Path] = set()
        self.last_save = 0
        self._home = original(Path.cwd())
        self._versions: dict[Path, tuple[int, int]] = {}
        self._exists = (folder / EVENTS).exists()
        if self._exists:
            with suppress(OSError), (folder / EVENTS).open("rb") as lines:
                for line in lines:
                    with suppress(ValueError, TypeError):  # a crash can tear a line
                        self._apply(*json.loads(line))
        else:
            for events in folder.parent.glob(f"*/{EVENTS}"):
                self.incomplete |= FileJournal(events.parent).incomplete
            self.created |= self.incomplete

    def add(self, event: Event, path: Path, call: int = 0) -> None:
        """Append an event. The first one deletes the journals of earlier runs. Raises OSError."""
        self._create()
        name = str(path.relative_to(self._home) if path.is_relative_to(self._home) else path)
        modified_at = _modified_at(path) if event == "saved" else 0
        with io.FileIO(self.folder / EVENTS, "a") as file:
            file.write(b"\n" + json.dumps([event, name, call, modified_at]).encode())
        self._apply(event, name, call, modified_at)

    def back_up(self, path: Path) -> None:
        """Keep the present version of a file, or of a folder with its contents. Raises OSError."""
        for each in tree(path):
            if each not in self.backups and each not in self.created:
                self._create()
                # The script may have deleted the target of a link already.
                copy_entry(self.backups.get(each.resolve(), each), self._backup_of(each))
                self.add("backed up", each)

    def has_version(self, path: Path, call: int) -> bool:
        """Return whether the disk has the complete file that the script saved after this training call."""
        return path in self._versions and self._versions[path] == (call, _modified_at(path))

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

    def _apply(self, event: Event, name: str, call: int, modified_at: int) -> None:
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


def copy_entry(source: Path, target: Path) -> None:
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
        replace(partial, target)
    finally:
        partial.unlink(missing_ok=True)


def _modified_at(path: Path) -> int:
    with suppress(OSError):
        return lstat(path).st_mtime_ns
    return 0
