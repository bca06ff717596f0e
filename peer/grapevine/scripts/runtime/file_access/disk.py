"""File system helpers of the file layer. Call them only while its patches are paused (functions.py)."""

import ctypes
import os
import shutil
import stat
import sys
from collections.abc import Iterable, Iterator
from contextlib import suppress
from itertools import count
from pathlib import Path
from typing import Final, NamedTuple

#: A file counts as text if there is no null byte within this many leading bytes.
TEXT_BYTES: Final = 1 << 16
#: Arguments of Linux's `renameat2`.
AT_FDCWD, RENAME_EXCHANGE = -100, 2


class Version(NamedTuple):
    """Identifies the contents of a file, also after it is renamed."""

    inode: int
    size: int
    modified_at: int


def status_of(path: Path) -> os.stat_result | None:
    try:
        return os.lstat(path)
    except OSError:
        return None


def version_of(path: Path) -> Version | None:
    found = status_of(path)
    return None if found is None else Version(found.st_ino, found.st_size, found.st_mtime_ns)


def modification_time(path: Path) -> int:
    """Return nanoseconds, or 0 if nothing is at this path."""
    return found.st_mtime_ns if (found := status_of(path)) else 0


def size_of(path: Path) -> int:
    return found.st_size if (found := status_of(path)) else 0


def is_folder(path: Path) -> bool:
    """Return whether this is a folder, and not a link to one."""
    return (found := status_of(path)) is not None and stat.S_ISDIR(found.st_mode)


def is_file(path: Path) -> bool:
    """Return whether this is a regular file, and not a link to one."""
    return (found := status_of(path)) is not None and stat.S_ISREG(found.st_mode)


def head_of(path: Path, size: int = TEXT_BYTES) -> bytes:
    if is_file(path):
        with suppress(OSError), path.open("rb") as file:
            return file.read(size)
    return b""


def is_binary(path: Path) -> bool:
    return b"\0" in head_of(path)


def names_in(folder: Path) -> list[str]:
    try:
        return os.listdir(folder)
    except OSError:
        return []


def tree(path: Path) -> Iterator[Path]:
    """Yield a path and everything in it, with each folder before its contents."""
    yield path
    for name in names_in(path) if is_folder(path) else ():
        yield from tree(path / name)


def remove(path: Path) -> None:
    if is_folder(path):
        shutil.rmtree(path)
    else:
        path.unlink(missing_ok=True)


def beside(path: Path) -> Path:
    """Return a temporary name in the same folder."""
    return path.with_name(f".grapevine-{os.urandom(8).hex()}.partial")


def backup_name(path: Path) -> Path:
    """Return the first unused name of the form NAME.~1~."""
    return next(each for number in count(1) if not os.path.lexists(each := Path(f"{path}.~{number}~")))


def put(source: Path, target: Path, *, may_link: bool = False) -> None:
    """Atomically replace `target` by a copy of a file or symlink, with its times. With `may_link`, prefer a hard link."""
    target.parent.mkdir(parents=True, exist_ok=True)
    partial = beside(target)
    try:
        if may_link and is_file(source):
            with suppress(OSError):
                os.link(source, partial)
        if not os.path.lexists(partial):
            shutil.copy2(source, partial, follow_symlinks=False)
        partial.replace(target)
    finally:
        partial.unlink(missing_ok=True)


def exchange(first: Path, second: Path) -> None:
    """Swap two entries of any kind. Where the system can, other processes never find one of them absent."""
    rename = getattr(ctypes.CDLL(None), "renameat2", None) if sys.platform == "linux" else None
    if rename is None or rename(AT_FDCWD, bytes(first), AT_FDCWD, bytes(second), RENAME_EXCHANGE):
        second.rename(aside := beside(second))
        first.rename(second)
        aside.rename(first)


class OpenFiles:
    """The descriptors through which this process writes, including those of native code.

    Args:
        known: Descriptors to consider on systems that can't list them.
    """

    def __init__(self, known: Iterable[int]) -> None:
        self._found: dict[tuple[int, int], list[int]] = {}
        for descriptor in {*known, *map(int, names_in(Path("/dev/fd")))}:
            with suppress(OSError):
                if _flags(descriptor) & (os.O_WRONLY | os.O_RDWR):
                    found = os.fstat(descriptor)
                    self._found.setdefault((found.st_dev, found.st_ino), []).append(descriptor)

    def of(self, path: Path) -> list[int]:
        """Return the descriptors of a file."""
        if (found := status_of(path)) is None:
            return []
        return [each for each in self._found.get((found.st_dev, found.st_ino), ()) if _is_still(each, found)]


def _is_still(descriptor: int, found: os.stat_result) -> bool:
    with suppress(OSError):  # another thread may have closed it
        return os.path.samestat(os.fstat(descriptor), found)
    return False


def _flags(descriptor: int) -> int:
    if sys.platform == "win32":
        return os.O_RDWR | os.O_BINARY
    import fcntl

    return fcntl.fcntl(descriptor, fcntl.F_GETFL) & (os.O_ACCMODE | os.O_APPEND)


def reopen(descriptor: int, path: Path) -> None:
    """Point a descriptor at another file, at the same distance from its end. Raises OSError."""
    distance = os.fstat(descriptor).st_size - os.lseek(descriptor, 0, os.SEEK_CUR)
    new = os.open(path, _flags(descriptor))
    os.lseek(new, max(os.fstat(new).st_size - distance, 0), os.SEEK_SET)
    os.dup2(new, descriptor, inheritable=os.get_inheritable(descriptor))
    os.close(new)
