"""Stores the old part of the log in SQLite, on a local disk. All processes of a daemon share one store.

The file is deleted as soon as it is open, so not even SIGKILL leaves it behind. Writes therefore need no fsync and no lock, and go to the
page cache. Checkpoints keep their own copy of the log (scripts/forward/daemon/log_files.py)."""

import errno
import os
import shutil
import sqlite3
import tempfile
import weakref
from collections import Counter
from collections.abc import Iterator, Sequence
from contextlib import suppress
from functools import cached_property
from pathlib import Path
from typing import Any, Final

from grapevine.scripts.forward.protocol.records import WINDOW_BYTES, LogRecord
from grapevine.system.own_process import print_notice

#: The store leaves this space for the files of the script, or a tenth of a small disk.
RESERVE_BYTES: Final = 1 << 31
#: `large.stop` is the size of all records of a tier up to and including this one.
SCHEMA: Final = """
PRAGMA page_size = 65536;
PRAGMA journal_mode = MEMORY;
PRAGMA locking_mode = EXCLUSIVE;
PRAGMA synchronous = OFF;
PRAGMA secure_delete = OFF;
PRAGMA temp_store = MEMORY;
CREATE TABLE entries (key BLOB PRIMARY KEY, seconds REAL, gap REAL, tier INTEGER, stop INTEGER, brief BLOB);
CREATE TABLE large (tier INTEGER, stop INTEGER, data BLOB, PRIMARY KEY (tier, stop));
"""
RECORDS: Final = """
SELECT key, seconds, gap, tier, brief, coalesce(data, x'') FROM entries LEFT JOIN large USING (tier, stop)
WHERE key BETWEEN ? AND ? ORDER BY key
"""
TIMINGS: Final = "SELECT seconds, gap FROM entries WHERE key BETWEEN ? AND ? ORDER BY key"
ADVICE: Final = "Free some space, or set TMPDIR to a folder on a larger disk"


class LogStore:
    """An SQLite implementation of `RecordStore`. The database file is created at the first write.

    Args:
        window_bytes: How many bytes of the newest large values to keep in each retention tier.
    """

    def __init__(self, window_bytes: int = WINDOW_BYTES) -> None:
        self.end = b""
        self._window_bytes = window_bytes
        self._stops = Counter[int]()
        self._has_warned = False

    @cached_property
    def _folder(self) -> str:
        """The first writable temporary folder that is backed by a disk, or else the default one."""
        choices = tempfile.gettempdir(), "/var/tmp", os.environ.get("XDG_CACHE_HOME") or os.path.expanduser("~/.cache")
        return next((each for each in choices if os.access(each, os.W_OK) and not is_in_memory(each)), choices[0])

    @cached_property
    def _database(self) -> sqlite3.Connection:
        with tempfile.NamedTemporaryFile(prefix="grapevine-log-", dir=self._folder) as file:
            database = sqlite3.connect(f"{Path(file.name).as_uri()}?nolock=1", uri=True, check_same_thread=False)
            try:
                database.executescript(SCHEMA)
            except sqlite3.Error:
                database.close()
                raise
        weakref.finalize(self, database.close)
        return database

    def append(self, records: Sequence[LogRecord]) -> None:
        """Add records and drop expired large values, in one transaction. Raises OSError, also if the disk is almost full."""
        stops = self._stops.copy()
        entries = []
        large = []
        for key, seconds, gap, tier, brief, full in records:
            if full:
                stops[tier] += len(full)
                large.append((tier, stops[tier], full))
            # sqlite3 binds a bytearray faster than bytes, for which it first looks for an adapter.
            entries.append((bytearray(key), seconds, gap, tier, stops[tier] if full else 0, bytearray(brief)))
        expired = [(tier, stop - self._window_bytes) for tier, stop in stops.items()]
        try:
            disk = shutil.disk_usage(self._folder)
            if disk.free < min(RESERVE_BYTES, disk.total // 10):
                raise OSError(errno.ENOSPC, "the disk is almost full")
            with self._database as database:
                database.executemany("INSERT INTO entries VALUES (?, ?, ?, ?, ?, ?)", entries)
                database.executemany("INSERT INTO large VALUES (?, ?, ?)", large)
                database.executemany("DELETE FROM large WHERE tier = ? AND stop <= ?", expired)
        except (OSError, sqlite3.Error) as error:
            raise self._failure(error) from None
        self.end = records[-1].key
        self._stops = stops

    def records(self, first: bytes, last: bytes) -> Iterator[LogRecord]:
        return map(LogRecord._make, self._select(RECORDS, first, last))

    def timings(self, first: bytes, last: bytes) -> Iterator[tuple[float, float]]:
        return self._select(TIMINGS, first, last)

    def _select(self, query: str, first: bytes, last: bytes) -> Iterator[Any]:
        try:
            if self.end:
                yield from self._database.execute(query, (first, last))
        except sqlite3.Error as error:
            raise self._failure(error) from None

    def _failure(self, error: Exception) -> OSError:
        """Convert an error to OSError, and print a warning the first time."""
        reason = str(getattr(error, "strerror", error))
        if not self._has_warned:
            self._has_warned = True
            print_notice(
                f"warning: can't keep the log in {self._folder}: {reason}. The training continues, but new peers may not be able "
                f"to join. {ADVICE}"
            )
        return OSError(errno.EIO, reason)


def is_in_memory(folder: str) -> bool:
    """Return whether the files of a folder take memory instead of disk space, as /tmp does on many Linux systems."""
    with suppress(OSError):
        mounts = Path("/proc/self/mountinfo").read_text(errors="replace").splitlines()
        device = os.stat(folder).st_dev
        name = f"{os.major(device)}:{os.minor(device)}"
        return any(line.split()[2] == name and " - tmpfs " in line for line in mounts)
    return False
