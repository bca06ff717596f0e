"""Sends and receives files in Parts, in both directions."""

import os
import secrets
import stat
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Final

from grapevine.scripts.launch.ssh.messages import Part

PART_BYTES: Final = 1 << 18
#: Files up to this size are sent even while they grow, as logs do. Larger ones are sent once they stop changing.
SMALL_BYTES: Final = 1 << 20
#: A copy of the constant of the checkpoints, because the installer runs this module on hosts without Grapevine.
LOG_SUFFIX: Final = ".ckptlog"
#: The log comes first, so that an interrupted transfer leaves no checkpoint without it.
CHECKPOINTS: Final = (f"script-*{LOG_SUFFIX}", "script-*.ckpt")


def checkpoint_files(folder: Path) -> list[Path]:
    """Return the files of all checkpoints in a folder, in the order of their transfer."""
    return [path for pattern in CHECKPOINTS for path in folder.glob(pattern)]


def is_present(path: Path, remote: list[int]) -> bool:
    """Return whether a host already has a checkpoint file, given its remote size and mtime. A longer log contains the shorter one."""
    local = stamp(path)
    return remote == local or (path.suffix == LOG_SUFFIX and remote[:1] > local[:1])


def stamp(path: Path) -> list[int]:
    """Return a file's size and modification time, or [] if it does not exist."""
    try:
        status = path.lstat()
    except OSError:
        return []
    return [0, 0] if stat.S_ISDIR(status.st_mode) else [status.st_size, status.st_mtime_ns]


def parts(name: str, path: Path) -> Iterator[tuple[Part, bytes]]:
    """Yield the Parts of a file or an empty folder. The last one is missing if a large file changes meanwhile. Raise OSError."""
    status = path.stat()
    part = Part(name, status.st_mode, status.st_mtime_ns)
    if stat.S_ISDIR(status.st_mode):
        yield part, b""
        return
    with path.open("rb") as file:
        for start in range(0, status.st_size or 1, PART_BYTES):
            data, is_last = file.read(PART_BYTES), start + PART_BYTES >= status.st_size
            if is_last and status.st_size > SMALL_BYTES and os.fstat(file.fileno()).st_mtime_ns != status.st_mtime_ns:
                return
            yield part._replace(is_first=not start, is_last=is_last), data


class Receiver:
    """Writes files so that each appears atomically.

    Args:
        before_replace: Called with the complete temporary file and its target.
    """

    def __init__(self, before_replace: Callable[[Path, Path], object] = lambda new, target: None) -> None:
        self._before_replace = before_replace
        self._temporary: Path | None = None

    def add(self, part: Part, data: bytes, target: Path) -> None:
        """Write the next Part of a file. Raise OSError."""
        if stat.S_ISDIR(part.mode):
            target.mkdir(parents=True, exist_ok=True)
            return
        if part.is_first:
            self.discard()
            target.parent.mkdir(parents=True, exist_ok=True)
            self._temporary = target.with_name(f".grapevine-{secrets.token_hex(8)}")
        if (temporary := self._temporary) is None:
            return
        if stat.S_ISLNK(part.mode):
            temporary.symlink_to(os.fsdecode(data))
        else:
            with open(os.open(temporary, os.O_WRONLY | os.O_CREAT | os.O_APPEND, 0o600), "ab") as file:
                file.write(data)
            if not part.is_last:
                return
            temporary.chmod(part.mode & 0o777)
            os.utime(temporary, ns=(part.mtime_ns, part.mtime_ns))
        self._before_replace(temporary, target)
        temporary.replace(target)
        self._temporary = None

    def discard(self) -> None:
        """Delete an incomplete file."""
        if self._temporary is not None:
            self._temporary.unlink(missing_ok=True)
            self._temporary = None
