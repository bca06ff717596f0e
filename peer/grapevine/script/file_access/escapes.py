"""Notices binary files that change in the user's folder during a replay.

Native code and child processes escape the overlay if they get an absolute path from before the replay. Such a write looks like that of
another program, so it is not undone. The earlier version is kept, and a warning names both.
"""

from __future__ import annotations

import stat
from contextlib import suppress
from pathlib import Path
from typing import Final

from grapevine.script.file_access import disk, logs
from grapevine.script.file_access.history import History
from grapevine.script.file_access.survey import Survey
from grapevine.system.own_process import print_warning

#: Earlier versions are kept up to this total size.
MAX_BYTES: Final = 256 << 20
#: A file with this text has the output of the command, as `nohup.out` does.
NOTICE: Final = b"grapevine: "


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
    """Watches the files that appeared during the training, and that no patched function has written.

    Args:
        folder: A temporary folder for their copies.
    """

    def __init__(self, history: History, found: Survey, folder: Path) -> None:
        self._files: dict[Path, tuple[disk.Version | None, Path]] = {}
        since, room = history.trained_at, MAX_BYTES
        recent = [top / name for top, names in found.items() for name in names if names[name].st_mtime_ns >= since]
        for number, path in enumerate(sorted(recent, key=disk.size_of)):
            if history.is_written(path) or history.is_foreign(path) or logs.is_event_file(path):
                continue
            if disk.is_binary(path) and not logs.is_database(path):
                self._files[path] = disk.version_of(path), folder / str(number)
                if (room := room - disk.size_of(path)) >= 0:
                    with suppress(OSError):
                        disk.put(path, folder / str(number))

    def report(self, history: History, open_files: disk.OpenFiles) -> None:
        while self._files:
            path, (version, copy) = self._files.popitem()
            if disk.version_of(path) not in (version, None) and not open_files.of(path):
                kept = ""
                if copy.exists():
                    disk.put(copy, backup := disk.backup_name(path))
                    kept = f"; its earlier version is in {history.name(backup)}"
                print_warning(
                    f"{history.name(path)} changed during the fast-forward. If this script wrote it, it has stale weights{kept}"
                )
            copy.unlink(missing_ok=True)
