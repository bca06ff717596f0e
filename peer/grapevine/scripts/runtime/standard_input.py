"""Gives all workers of `--local` the same standard input, if that is a pipe or a terminal.

The first worker keeps the real input, and reads it only when its script does. So job control, line editing and a shell loop around the
command work as with `python`. It saves each chunk that it has read in a numbered file, and the other workers read these files."""

import builtins
import io
import os
import sys
import time
from collections import deque
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from functools import partial, wraps
from typing import Any, Final

from numpy.lib.npyio import DataSource

from grapevine.channel.variables import INPUT_ENDED
from grapevine.scripts.runtime.patching import Method, patched, replaced_value

#: The newest chunks are kept up to this size. Each file counts as at least one block.
MAX_BYTES: Final = 1 << 28
BLOCK_BYTES: Final = 1 << 12
POLL_SECONDS: Final = 0.02
#: Another worker waits this long for the first one to begin a read. It may be the only one that reads, as after `select`.
PATIENCE_SECONDS: Final = 30.0
#: This file stores the index of the latest chunk that the first worker started to read.
READING: Final = "reading"
#: This file stores the index of the oldest retained chunk.
OLDEST: Final = "oldest"
PATHS: Final = (0, "/dev/stdin", "/dev/fd/0", "/proc/self/fd/0")
MODES: Final = ("r", "rt", "rb")
TOO_LATE: Final = (
    "this process is too far behind the first one in reading the standard input; pass large data as a file"
)
LOST: Final = "the script restarted, but its standard input was too large to replay; pass large data as a file"
#: Grapevine replaces these functions later.
_delete, _move, _make_folder = os.unlink, os.replace, os.mkdir


class _Input(io.RawIOBase):
    """The file descriptor 0, as the script sees it."""

    name, mode = "<stdin>", "rb"

    def __init__(self, source: Recorder | Replayer) -> None:
        self._source = source

    def readinto(self, buffer: Any) -> int:
        data = self._source.read(len(buffer))
        buffer[: len(data)] = data
        return len(data)

    def readable(self) -> bool:
        return True

    def fileno(self) -> int:
        return 0

    def isatty(self) -> bool:
        return os.isatty(0)


class Recorder:
    """Reads the real input, and saves it in a folder. An empty chunk is the end of the file, which a terminal can send repeatedly.

    After a restart of the script, it first returns the chunks that are already in the folder."""

    def __init__(self, folder: str) -> None:
        self._folder = folder
        self._sizes = deque[int]()  # of the chunks that are left
        self._num_chunks = 0
        self._num_bytes = 0
        self._rest = b""
        self._last_begun = int(_content(os.path.join(folder, READING)) or -1)  # before the restart

    def read(self, size: int) -> bytes:
        data = self._rest or self._next_chunk(size)
        self._rest = data[size:]
        return data[:size]

    def _next_chunk(self, size: int) -> bytes:
        if (data := _content(os.path.join(self._folder, str(self._num_chunks)))) is None:
            if self._num_chunks < self._last_begun:
                raise OSError(LOST)
            self._announce()
            data = os.read(0, size)
        self._add(data)
        return data

    def input(self, ask: Method, *prompt: object) -> Any:
        """Call the built-in `input`. On a terminal, it bypasses `sys.stdin`."""
        if not _edits_lines():
            return ask(*prompt)
        self._announce()
        try:
            line = ask(*prompt)
        except EOFError:
            self._add(b"")
            raise
        self._add(f"{line}\n".encode(sys.stdin.encoding, sys.stdin.errors or "strict"))
        return line

    def _announce(self) -> None:
        with suppress(OSError):
            self._write(READING, b"%d" % self._num_chunks)

    def _add(self, data: bytes) -> None:
        number = self._num_chunks
        self._num_chunks += 1
        self._sizes.append(max(len(data), BLOCK_BYTES))
        self._num_bytes += self._sizes[-1]
        with suppress(OSError):  # if the disk is full, the first worker trains alone
            self._write(str(number), data)
        while self._num_bytes > MAX_BYTES:
            self._num_bytes -= self._sizes.popleft()
            oldest = self._num_chunks - len(self._sizes)
            with suppress(OSError):
                self._write(OLDEST, b"%d" % oldest)
                _delete(os.path.join(self._folder, str(oldest - 1)))

    def _write(self, name: str, data: bytes) -> None:
        with io.BufferedWriter(io.FileIO(new := os.path.join(self._folder, "new"), "w")) as file:
            file.write(data)
        _move(new, os.path.join(self._folder, name))


class Replayer:
    """Reads the chunks of a `Recorder`.

    Args:
        ended: A file that appears when the first worker exits.
    """

    def __init__(self, folder: str, ended: str) -> None:
        self._folder, self._ended = folder, ended
        self._number = 0  # of the next chunk
        self._rest = b""
        self._missed = -1  # the chunk for which this worker timed out

    def read(self, size: int) -> bytes:
        """Wait until the first worker has read more, or has ended, or does not read. Raises OSError if the chunk is already deleted."""
        data = self._rest or self._next_chunk()
        self._rest = data[size:]
        return data[:size]

    def input(self, ask: Method, *prompt: object) -> Any:
        if not _edits_lines():
            return ask(*prompt)
        print(*prompt, end="", flush=True)  # noqa: T201
        if not (line := sys.stdin.readline()):
            raise EOFError
        return line.removesuffix("\n")

    def _next_chunk(self) -> bytes:
        deadline = time.monotonic() + (0.0 if self._missed == self._number else PATIENCE_SECONDS)
        while True:
            has_ended = _content(self._ended) is not None
            if (data := _content(os.path.join(self._folder, str(self._number)))) is not None:
                self._number += 1
                return data
            if self._number < int(_content(os.path.join(self._folder, OLDEST)) or 0):
                raise OSError(TOO_LATE)
            is_reading = int(_content(os.path.join(self._folder, READING)) or -1) >= self._number
            if has_ended or (not is_reading and time.monotonic() >= deadline):
                self._missed = self._number
                return b""
            time.sleep(POLL_SECONDS)


@contextmanager
def common_input(folder: str, files: str, *, is_first: bool) -> Iterator[None]:
    """Replace `sys.stdin`, `input` and `open("/dev/stdin")` inside a `with` block.

    Args:
        folder: Where the chunks are stored.
        files: The temporary folder in which a marker file appears when the first worker exits.
    """
    with suppress(FileExistsError):
        _make_folder(folder)
    source = Recorder(folder) if is_first else Replayer(folder, os.path.join(files, INPUT_ENDED))
    stream = _open(source, "r", -1, sys.stdin.encoding, sys.stdin.errors, None if os.name == "nt" else "\n")

    def opening(old: Method) -> Method:
        @wraps(old)
        def new(file: Any, mode: str = "r", *args: Any, **options: Any) -> Any:
            path = os.fspath(file) if isinstance(file, os.PathLike) else file
            is_input = type(path) in (int, str) and path in PATHS and mode in MODES
            return _open(source, mode, *args, **options) if is_input else old(file, mode, *args, **options)

        return new

    def opening_for_numpy(old: Method) -> Method:
        """Wrap numpy's file opener, because `numpy.loadtxt` and `numpy.genfromtxt` keep a reference to the original `open`."""

        def new(self: object, path: str, mode: str = "r", *args: Any, **options: Any) -> Any:
            if path in PATHS and mode in MODES:
                return _open(source, mode, -1, *args, **options)
            return old(self, path, mode, *args, **options)

        return new

    with ExitStack() as patches:
        patches.enter_context(patched(DataSource, "open", opening_for_numpy))
        for name in ("stdin", "__stdin__"):
            patches.enter_context(replaced_value(sys, name, stream))
        patches.enter_context(patched(builtins, "input", lambda old: wraps(old)(partial(source.input, old))))
        for owner in (builtins, io):
            patches.enter_context(patched(owner, "open", opening))
        yield


def _open(
    source: Recorder | Replayer,
    mode: str,
    buffering: int = -1,
    encoding: str | None = None,
    errors: str | None = None,
    newline: str | None = None,
    closefd: bool = True,
) -> Any:
    """Like `open(0, ...)`. The descriptor stays open."""
    raw = _Input(source)
    if "b" in mode:
        return io.BufferedReader(raw) if buffering else raw
    text = io.TextIOWrapper(io.BufferedReader(raw), encoding, errors, newline)
    vars(text)["mode"] = mode
    return text


def _edits_lines() -> bool:
    """Return whether the built-in `input` reads the terminal itself."""
    try:
        return (sys.stdin.fileno(), sys.stdout.fileno()) == (0, 1) and os.isatty(0) and os.isatty(1)
    except AttributeError, OSError, ValueError:
        return False


def _content(path: str) -> bytes | None:
    try:
        with io.FileIO(path) as file:
            return file.readall()
    except FileNotFoundError:
        return None
