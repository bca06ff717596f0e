"""Notices files that change in the user's folder during a replay.

Native code and child processes escape the overlay if they get an absolute path from before the replay. Such a write looks like that of
another program, so it is not undone. The earlier version is kept, and a warning names both.
"""

import json
import shutil
import stat
from contextlib import suppress
from pathlib import Path
from typing import Final

from grapevine.scripts.runtime.file_access import disk, logs
from grapevine.scripts.runtime.file_access.history import History
from grapevine.scripts.runtime.file_access.paths import is_inside
from grapevine.scripts.runtime.file_access.survey import Survey, survey
from grapevine.system.own_process import print_warning

#: Earlier versions are kept up to this total size.
MAX_BYTES: Final = 256 << 20
#: A file with this text has the output of the command, as `nohup.out` does.
NOTICE: Final = b"grapevine: "
INDEX: Final = "index.json"


def has_other_writers(history: History, found: Survey) -> bool:
    """Return whether native code or a child process may have written files of the interrupted run."""
    if not history.is_exact:
        return True
    files = (top / name for top, names in found.items() for name in names if stat.S_ISREG(names[name].st_mode))
    return any(
        not history.is_written(path)
        and history.is_earlier(path)
        and not path.name.endswith(logs.SQLITE_SUFFIXES)
        and NOTICE not in disk.head_of(path, 1 << 16)
        for path in files
    )


class Escapes:
    """Watches the files that changed during the training, and that no patched function has written.

    Attributes:
        folder: Stores their copies and an index, so that the next process can report them after a kill.
    """

    def __init__(self, history: History, folder: Path) -> None:
        self._history, self.folder = history, folder

    def watch(self, found: Survey, *, is_restart: bool) -> None:
        history, room, versions = self._history, MAX_BYTES, dict[str, list[int]]()
        if fixed := history.fixed_folders():
            found = found | survey(fixed, history.results, history.trained_at)
        since, open_files = history.trained_at, disk.OpenFiles(())
        recent = [top / name for top, names in found.items() for name in names if names[name].st_mtime_ns >= since]
        for path in sorted(filter(disk.is_file, recent), key=disk.size_of):
            if history.is_written(path) or history.is_foreign(path) or open_files.of(path) or not disk.size_of(path):
                continue
            is_log = not disk.is_binary(path) or logs.is_database(path)
            if logs.is_event_file(path) or (is_log and not (is_restart and history.is_earlier(path))):
                continue
            versions[str(path)] = _version(path)
            if (room := room - disk.size_of(path)) >= 0:
                with suppress(OSError):
                    disk.put(path, self.folder / str(len(versions)))
        outputs = [top for top in found if any(is_inside(top, each) for each in fixed)]
        listings = {str(top): [*found[top]] for top in outputs if not is_inside(top, history.results.home)}
        if versions or listings:
            with suppress(OSError):
                self.folder.mkdir(exist_ok=True)
                (self.folder / INDEX).write_text(json.dumps([versions, listings]))

    def report(self) -> None:
        """Name the files that have changed since `watch`, and put their earlier versions beside them. Raises OSError."""
        history = self._history
        try:
            versions, listings = json.loads((self.folder / INDEX).read_bytes())
        except OSError, ValueError:
            versions, listings = {}, {}
        for top, names in listings.items():
            for path in (Path(top, name) for name in sorted({*disk.names_in(Path(top))} - {*names})):
                if path in history.results and any(map(disk.is_binary, disk.tree(path))):
                    versions[str(path)] = None
        for number, (name, version) in enumerate(versions.items(), 1):
            path, copy, kept = Path(name), self.folder / str(number), ""
            if _version(path) == version or not disk.modification_time(path) or NOTICE in disk.head_of(path):
                continue
            if copy.exists():
                if disk.size_of(copy) == disk.size_of(path) and copy.read_bytes() == path.read_bytes():
                    continue
                disk.put(copy, backup := disk.backup_name(path))
                kept = f"; its earlier version is in {history.name(backup)}"
            print_warning(
                f"{history.name(path)} changed during the fast-forward. "
                f"If this script wrote it, it has stale weights or repeated rows{kept}"
            )
        self.discard()

    def discard(self) -> None:
        shutil.rmtree(self.folder, ignore_errors=True)


def _version(path: Path) -> list[int]:
    return [disk.size_of(path), disk.modification_time(path)]
