"""The operations into which functions.py translates the file functions."""

import errno
import os
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import IO, Any, Final, Literal

from grapevine.scripts.runtime.file_access.paths import place_of

#: "status" only inspects a file, and "link" does so without following a symlink.
Read = Literal["content", "status", "link"]
#: "model", "binary" and "text" replace the contents. The others keep them. "descriptor" is `os.open`, as for locks and temporary files.
Write = Literal["model", "binary", "text", "append", "update", "descriptor", "metadata"]
Delete = Literal["file", "tree", "folder"]
REPLACING: tuple[Write, ...] = ("model", "binary", "text")
#: Calls the original function with other paths.
Call = Callable[..., Any]


class _Thread(threading.local):
    is_paused = False


this_thread: Final = _Thread()


@contextmanager
def paused() -> Iterator[None]:
    """Let this thread use the real files inside a `with` block. Policies always run like this."""
    before, this_thread.is_paused = this_thread.is_paused, True
    try:
        yield
    finally:
        this_thread.is_paused = before


class FilePolicy:
    """Chooses the paths on which a script's file operations act. This base class changes nothing."""

    def place(self, path: Any, *, follows: bool = False) -> Path:
        """Return the absolute path that the script means. With `follows`, also resolve a symlink at its end."""
        return Path(os.path.realpath(os.fsdecode(path))) if follows else place_of(path)

    def read(self, path: Any, how: Read) -> Any:
        """Return the path from which to read."""
        return path

    def find_missing(self, path: Any, how: Read) -> Any:
        """Return a second path to try after a read has found no file, or None."""
        return None

    def write(self, path: Any, how: Write) -> Any:
        """Return the path to which to write."""
        return path

    def opened(self, file: IO[Any], path: Any, how: Write) -> None:
        """Record a file object that the script has opened for writing."""

    def created_exclusively(self, path: Any) -> None:
        """Record a lock or a temporary entry, which no other process uses."""

    def save_to_stream(self, call: Call, stream: Any) -> Any:
        return call(stream)

    def load_from_stream(self, call: Call, stream: Any) -> Any:
        return call(stream)

    def move(self, call: Call, source: Any, target: Any) -> None:
        call(source, target)

    def delete(self, call: Call, path: Any, how: Delete) -> None:
        call(path)

    def link(self, call: Call, source: Any, path: Any) -> None:
        call(source, path)

    def make_folder(self, call: Call, path: Any) -> None:
        call(path)

    def enter(self, call: Call, path: Any) -> None:
        """Change the working folder."""
        call(path)

    def name_folder(self, path: str) -> str:
        """Return the path by which the script knows its working folder."""
        return path

    def entries(self, path: Any) -> dict[str, Path] | None:
        """Return the names in a folder and where each is stored, or None to list the path of `read`."""
        return None


def file_error(number: int, path: Any) -> OSError:
    """Return the exception that the system would raise, such as FileNotFoundError for `errno.ENOENT`."""
    return OSError(number, os.strerror(number), os.fspath(path))


def missing(path: Any) -> OSError:
    return file_error(errno.ENOENT, path)
