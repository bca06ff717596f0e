"""Records on disk how a run has changed the script's files, so that a restarted peer can tell them from all others.

Each run has a folder with a listing from its start, a list of events, and backups of the files from which it began. In a shared
folder, each host that may take over has a list of its own, because appends of several hosts are not atomic on NFS.

The events cover only the patched functions. So each process also records its session: the time in which it wrote to the user's folder, and
the step that it reached. A file that changed outside all sessions is foreign.
"""

import json
import os
import shutil
import threading
from contextlib import suppress
from pathlib import Path
from typing import Final, Literal

from grapevine.scripts.runtime.file_access import disk
from grapevine.scripts.runtime.file_access.log_labels import LogLabels
from grapevine.scripts.runtime.file_access.paths import is_inside
from grapevine.scripts.runtime.file_access.survey import Survey
from grapevine.scripts.system.mirror import in_mirror
from grapevine.system.own_process import print_warning

#: "created": the path did not exist when the run began. "found": it existed, with this size. "backed up": its first version is kept.
#: "saving", "saved": the script begins or has finished it. "outdated": a replay has withheld a newer version. "incomplete": a replay
#: has created this folder, but withheld its files. "training": the first step begins. "log": a log has this path now.
#: "requested": the script has tried to create this folder. "set aside": a foreign file has another name for now, or no longer.
Event = Literal[
    "created",
    "found",
    "backed up",
    "saving",
    "saved",
    "outdated",
    "incomplete",
    "training",
    "log",
    "requested",
    "set aside",
]
EVENTS: Final = "events.jsonl"
START: Final = "start.json"
BEAT_SECONDS: Final = 0.25
#: A session may have lasted this many nanoseconds beyond its last heartbeat.
SLACK: Final = 10**9


class FileJournal:
    """The journal of one run. All paths are absolute, and outside of private copies. Times are nanoseconds of the file system's clock.

    Attributes:
        folder: Where this journal is stored.
        start: The names and sizes in each listed folder when the run began. Journals of version 0.3.0 have none, and no sessions.
        created: The paths that the patched functions have created.
        backups: The first version of each path that the script has read at its start and changed later.
        incomplete: The folders that lack the files of a replay.
        requested: The folders outside the working folder that the script has tried to create.
        aside: Where the foreign files are whose names the script uses.
        written: The files that the patched functions have written.
        saved: The label (earlier_files.py) and the time of each finished file.
        outdated: The time of each file of which a newer version was withheld.
        logs: Where the logs are that the run has created.
        last_step: The last step that has written to the user's folder.
        began_at: When the run began, or 0 if that is unknown.
        trained_at: When its first step began.
    """

    def __init__(self, folder: Path, home: Path, *, is_standby: bool = False) -> None:
        self.folder, self._home = folder, home
        self.start: dict[Path, dict[str, int]] = {}
        self.created: set[Path] = set()
        self.backups: dict[Path, Path] = {}
        self.incomplete: set[Path] = set()
        self.requested: set[Path] = set()
        self.aside: dict[Path, Path] = {}
        self.written: set[Path] = set()
        self.saved: dict[Path, tuple[str, int]] = {}
        self.outdated: dict[Path, int] = {}
        self.logs = LogLabels()
        self.last_step = self.began_at = self.trained_at = 0
        self._times: set[int] = set()  # of the finished files, which keep them when they are moved
        self._sizes: dict[Path, int] = {}
        self._sessions: list[tuple[int, int]] = []
        self._session: Session | None = None
        self._is_moved = False  # a copy of the folder may have other times
        self._is_silent = is_standby  # a standby can outlast the journal
        self._events = folder / (f"standby-{os.urandom(8).hex()}-{EVENTS}" if is_standby else EVENTS)
        with suppress(OSError, ValueError):
            self.began_at, inode, listing = json.loads((folder / START).read_bytes())
            self.start = {home / name: sizes for name, sizes in listing.items()}
            self._is_moved = inode != home.stat().st_ino
        for events in sorted(folder.glob(f"*{EVENTS}"), reverse=True):  # that of the writing host comes last
            with suppress(OSError), events.open("rb") as lines:
                for line in lines:
                    with suppress(ValueError, TypeError):  # a crash can tear a line
                        self._apply(*json.loads(line))
        for path in folder.glob("session-*"):
            with suppress(OSError, ValueError):
                began_at, step = map(int, path.read_bytes().split())
                self._sessions.append((began_at, disk.modification_time(path)))
                self.last_step = max(self.last_step, step)

    # questions

    def size_at_start(self, path: Path) -> int | None:
        """Return the size of a file when the run began, 0 if it did not exist, or None if that is unknown."""
        if any(map(self.is_new, (path, *path.parents))):
            return 0
        return self.start.get(path.parent, {}).get(path.name, self._sizes.get(path))

    def is_new(self, path: Path) -> bool:
        return path in self.created or path.name not in self.start.get(path.parent, (path.name,))

    def is_own(self, path: Path) -> bool:
        """Return whether the run was the last to write a file."""
        if not (at := disk.modification_time(path)):
            return False
        if self._is_moved or not self.began_at:
            return path in self.written or any(map(self.is_new, (path, *path.parents)))
        label, saved_at = self.saved.get(path, ("", 0))
        slack = 0 if label and disk.is_binary(path) else SLACK
        is_unchanged = path not in self.written and at <= self.began_at and not self.is_new(path)
        has_copied_time = path in self.written and not saved_at and at < self.began_at
        is_in_session = any(first <= at <= last + slack for first, last in self._sessions)
        return at in self._times or has_copied_time or (is_in_session and not is_unchanged)

    def is_foreign(self, path: Path) -> bool:
        """Return whether something else has written a file while the run was interrupted."""
        at = disk.modification_time(path)
        if self._is_moved or not 0 < self.began_at < at or not self._sessions or not disk.is_file(path):
            return False
        return (self._session is None or at < self._session.began_at) and not self.is_own(path)

    def labels(self) -> dict[str, Path]:
        """Return the finished files that are still unchanged, by their labels."""
        return {
            label: path
            for path, (label, at) in self.saved.items()
            if label and (now := disk.modification_time(path)) and (now == at or self._is_moved)
        }

    # changes

    def begin_run(self, found: Survey) -> None:
        """Create the journal, with a listing of the script's folders."""
        self.start = {folder: {name: each.st_size for name, each in names.items()} for folder, names in found.items()}
        listing = {self._name(folder): sizes for folder, sizes in self.start.items()}
        try:
            self.folder.mkdir(0o700, parents=True, exist_ok=True)
            self.began_at = self.now()
            (self.folder / START).write_text(json.dumps([self.began_at, self._home.stat().st_ino, listing]))
        except OSError as error:
            self.warn(error)

    def now(self) -> int:
        with suppress(OSError):
            self._events.touch()
        return disk.modification_time(self._events)

    def reach(self, step: int) -> None:
        """Record that this step writes to the user's folder. The first call begins a session."""
        try:
            self._session = self._session or Session(self.folder / f"session-{os.urandom(8).hex()}")
            self._session.reach(step)
        except OSError as error:
            self.warn(error)

    def close(self) -> None:
        if self._session is not None:
            self._session.close()

    def add(self, event: Event, path: Path, detail: int | str = 0, at: int = 0) -> None:
        """Append an event. `detail` is a size or a label."""
        line = event, self._name(path), detail, at, 0
        self._apply(*line)
        try:
            with self._events.open("ab", buffering=0) as file:
                file.write(b"\n" + json.dumps(line).encode())
        except OSError as error:
            self.warn(error)

    def back_up(self, path: Path) -> None:
        """Keep the current version of a file, or of a folder with its contents."""
        try:
            for each in disk.tree(path):
                if each in self.backups or self.is_new(each):
                    continue
                # The script may have deleted the target of a link already, and the writing host may have changed the original.
                source, backup = self.backups.get(each.resolve(), each.resolve()), self._stored("", each)
                if disk.is_folder(each):
                    backup.mkdir(parents=True, exist_ok=True)
                elif not os.path.lexists(backup) and source.exists():
                    disk.put(each if source.is_dir() else source, backup)
                if os.path.lexists(backup):
                    self.add("backed up", each)
        except OSError as error:
            self.warn(error)

    def place_for_replaced(self, path: Path) -> Path:
        """Return where to keep the version of a file that a replay replaces."""
        return self._stored("replaced", path)

    def discard(self) -> None:
        """Delete the journal of an earlier run."""
        self.remove_empty_folders()
        shutil.rmtree(self.folder, ignore_errors=True)

    def remove_empty_folders(self) -> None:
        """Delete the folders that a replay has left without files, because a script might try to resume from them."""
        for each in sorted(self.incomplete, reverse=True):
            with suppress(OSError):
                each.rmdir()

    def _name(self, path: Path) -> str:
        return str(path.relative_to(self._home) if is_inside(path, self._home) else path)

    def _stored(self, kind: str, path: Path) -> Path:
        if is_inside(path, self._home):
            return self.folder / kind / "relative" / path.relative_to(self._home)
        return in_mirror(self.folder / kind / "absolute", path)

    def _apply(self, event: Event, name: str, detail: int | str, at: int, step: int) -> None:
        path = self._home / name
        match event:
            case "created":
                self.created.add(path)
            case "incomplete":
                self.incomplete.add(path)
            case "requested":
                self.requested.add(path)
            case "set aside" if detail:
                self.aside[path] = path.with_name(str(detail))
            case "set aside":
                self.aside.pop(path, None)
            case "found":
                self._sizes[path] = int(detail)
            case "backed up":
                self.backups[path] = self._stored("", path)
            case "saving":
                self.written.add(path)
                self.saved.pop(path, None)
                self.last_step = max(self.last_step, step)  # version 0.3.0 has the step here
            case "saved":
                self.written.add(path)
                self._times.add(at)
                self.saved[path] = detail if isinstance(detail, str) else "", at
            case "outdated":
                self.outdated[path] = at
            case "log":
                self.logs.put(path, str(detail))
            case "training":
                self.trained_at = self.trained_at or at

    def warn(self, error: OSError) -> None:
        if not self._is_silent:
            self._is_silent = True
            print_warning(
                f"can't write into {self.folder.parent}: {error.strerror}. "
                "If the script resumes from its own checkpoint, this peer can't rejoin after a restart"
            )


class Session:
    """A file with the start time and the current step of a process. Its modification time is a heartbeat. Raises OSError."""

    def __init__(self, path: Path) -> None:
        self._file = path.open("wb", buffering=0)
        self.began_at, self._step = disk.modification_time(path), 0
        self._writing, self._is_closed = threading.RLock(), threading.Event()
        self._beating = threading.Thread(target=self._beat, name="file journal", daemon=True)
        self._beating.start()

    def reach(self, step: int) -> None:
        with self._writing:
            self._step = step
            self._file.seek(0)
            self._file.write(b"%20d %20d" % (self.began_at, step))

    def close(self) -> None:
        self._is_closed.set()
        self._beating.join()
        self._file.close()

    def _beat(self) -> None:
        is_last = False
        while not is_last:
            is_last = self._is_closed.wait(BEAT_SECONDS)
            with suppress(OSError), self._writing:
                self.reach(self._step)
