"""Write the files that a run creates at its end, such as the report and the final model.

A run may last for days, and its results must not be lost at the end. So it opens these files at its start, which reveals an invalid path,
and reserves their space on the disk. Each file is written under a temporary name and then renamed, so that no other program reads an
incomplete file.
"""

import errno
import itertools
import os
import stat
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import IO, Final

from grapevine.system.exit_codes import ConfigError, ExitCode, Fatal

#: The maximum number of symlinks to follow in a path. Linux has the same limit.
MAX_LINKS: Final = 40
#: Gives a complete temporary file its final name. Raises OSError.
type Rename = Callable[[Path, Path], object]


class FileInUse(ConfigError):
    """The file can't be opened, because another process on the local host will write to it."""


class NoSpace(ConfigError):
    """The disk does not have enough space for the file."""


class OutputFile:
    """An output file that is locked at the start of a run and written later.

    Until `close`, no other process can open an OutputFile with the same path. A symlink is preserved, and its target is written. A pipe or
    a device is opened immediately.

    Args:
        option: The option that sets the path, such as "--report", for error messages.
        num_bytes: The disk space to reserve.
        is_held: Whether another process has opened it for this one, and keeps the lock.

    Raises:
        ConfigError: If the file can't be written.
        FileInUse: If another process has opened it.
        NoSpace: If the disk is full.
    """

    def __init__(self, option: str, path: Path, num_bytes: int = 0, *, is_held: bool = False) -> None:
        self.path = path
        self._option = option
        self._stream: IO[bytes] | None = None
        self._lock: IO[bytes] | None = None
        self._written = False
        try:
            self._stream = _open_stream(path)
        except OSError as error:
            why = "no program reads this pipe" if error.errno == errno.ENXIO else error.strerror
            raise ConfigError(f"{option}: can't write {path}: {why}") from None
        if self._stream is not None:
            return
        self._target = Path(os.path.realpath(path))
        self._temporary = self._target.with_name(self._target.name + ".partial")
        if is_held and self._temporary.exists():
            return
        if not self._target.parent.is_dir():
            raise ConfigError(f"{option}: there is no folder {self._target.parent}")
        if path.is_dir():
            raise ConfigError(f"{option}: {path} is a folder; name a file")
        try:
            self._lock = self._temporary.open("ab")
        except OSError as error:
            raise ConfigError(f"{option}: can't write {path}: {error.strerror}") from None
        if not lock(self._lock.fileno()):
            self._lock.close()
            raise FileInUse(f"{option}: another process writes {path}; choose another file")
        if num_bytes:
            try:
                self.reserve(num_bytes)
            except NoSpace:
                self.close()
                raise

    def __enter__(self) -> OutputFile:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def reserve(self, num_bytes: int) -> None:
        """Preallocate disk space, so that the write succeeds even if the disk fills up later. Raises NoSpace."""
        if self._stream is not None or not hasattr(os, "posix_fallocate"):
            return
        try:
            with self._temporary.open("r+b") as file:
                os.posix_fallocate(file.fileno(), 0, num_bytes)
        except OSError as error:
            size = f"{num_bytes / 1e6:,.1f} MB"
            raise NoSpace(f"{self._option}: can't reserve {size} for {self.path}: {error.strerror}") from None

    def write(self, data: memoryview | Iterable[memoryview], rename: Rename | None = None) -> None:
        """Write the data or its pieces to the temporary file, and rename it to its final name. Raises Fatal on failure."""
        try:
            if self._stream is not None:
                self._stream.writelines(_pieces_of(data))
                self._stream.close()
                return
            self._unlock_on_windows()
            write_whole(self._target, self._temporary, data, rename=rename)
            self._written = True
        except OSError as error:
            raise Fatal(ExitCode.CONFIG, f"{self._option}: can't write {self.path}: {error.strerror}") from None

    def close(self) -> None:
        """Close the file, so that other processes can open it. A second call does no harm.

        This also deletes the temporary file, unless `write` has already renamed it. In that case, a new temporary file of this name belongs
        to another process."""
        if self._stream is not None:
            with suppress(OSError):  # `write` has reported it
                self._stream.close()
        if self._lock is not None:
            self._unlock_on_windows()
            if not self._written:
                with suppress(OSError):  # the disk may have become read-only
                    self._temporary.unlink()
            self._lock.close()
            self._lock = None

    def _unlock_on_windows(self) -> None:
        """Close the temporary file if the system can't rename or delete open files."""
        if self._lock is not None and os.name == "nt":
            self._lock.close()


def _open_stream(path: Path) -> IO[bytes] | None:
    """Open a path that can't be replaced by a rename: a special file, or an open descriptor such as /dev/stdout.

    Return None for other paths. Raises OSError.
    """
    if (number := _descriptor(path)) is not None:
        return os.fdopen(os.dup(number), "wb")
    try:
        mode = path.stat().st_mode
    except FileNotFoundError:
        return None
    if stat.S_ISREG(mode) or stat.S_ISDIR(mode):
        return None
    # Without O_NONBLOCK, this would wait until a program reads the pipe.
    descriptor = os.open(path, os.O_WRONLY | getattr(os, "O_NONBLOCK", 0))
    os.set_blocking(descriptor, True)
    return os.fdopen(descriptor, "wb")


def _descriptor(path: Path) -> int | None:
    """Return the file descriptor of this process to which a path such as /dev/stdout resolves, or None."""
    folder = os.path.realpath("/dev/fd")
    for _ in range(MAX_LINKS):
        if path.name.isdecimal() and os.path.realpath(path.parent) == folder:
            return int(path.name)
        if not path.is_symlink():
            return None
        path = path.parent / path.readlink()
    return None


def write_whole(
    path: Path, temporary: Path, *data: memoryview | Iterable[memoryview], rename: Rename | None = None
) -> None:
    """Write a file atomically.

    Even after a power failure, it has either the old or the new content.

    Args:
        temporary: The path of a temporary file in the same folder. The data is written to it first, and then it gets the name `path`. If
            the temporary file already exists, the space that was reserved for it is used.

    Raises:
        OSError: If this fails.
    """
    with replacing(path, temporary, rename) as file:
        for left in itertools.chain.from_iterable(map(_pieces_of, data)):
            while left:
                left = left[file.write(left) :]


def write_atomically(path: Path, content: bytes, mode: int = 0o666) -> None:
    """Call `write_whole` with a new temporary file, so that several processes may write `path` at the same time. Raises OSError."""
    temporary = path.with_name(f".{os.urandom(8).hex()}.partial")
    try:
        temporary.touch(mode, exist_ok=False)
        write_whole(path, temporary, memoryview(content))
    finally:
        temporary.unlink(missing_ok=True)


def _pieces_of(data: memoryview | Iterable[memoryview]) -> Iterable[memoryview]:
    return [data] if isinstance(data, memoryview) else data


@contextmanager
def replacing(path: Path, temporary: Path, rename: Rename | None = None) -> Iterator[IO[bytes]]:
    """Yield the unbuffered temporary file of `write_whole`. Afterwards, cut it at its current position, and give it its final name."""
    with os.fdopen(os.open(temporary, os.O_WRONLY | os.O_CREAT, 0o666), "wb", buffering=0) as file:
        yield file
        file.truncate()
        os.fsync(file.fileno())
    (rename or Path.replace)(temporary, path)
    with suppress(OSError):  # some systems do not support fsync on folders
        folder = os.open(path.absolute().parent, os.O_RDONLY)
        try:
            os.fsync(folder)
        finally:
            os.close(folder)


def lock(descriptor: int) -> bool:
    """Lock an open file or folder for this process. Return False if another process has locked it.

    If the system or the file system has no such locks, do nothing and return True."""
    from filelock import lock_descriptor  # slow to import, and a user's training loop takes no lock

    with suppress(OSError):
        return lock_descriptor(descriptor, blocking=False)
    return True
