"""Merges the output of several hosts that run the same script.

The terminal shows one host's output. If that host fails, it resumes at the corresponding line of another. Grapevine's own messages differ
between hosts, so they are ignored when lines are matched.
"""

import re
from collections import deque
from collections.abc import Callable
from typing import Final

#: The outputs of two hosts may be shifted by this many lines, for instance by warnings that only one of them has.
SHIFT: Final = 100
#: A host keeps at most this many lines that the terminal has not shown.
MAX_LINES: Final = 100_000
#: Maximum buffered length of an incomplete line.
MAX_LINE_BYTES: Final = 1 << 16
NOTICE: Final = re.compile(rb"grapevine: (.*)(\n?)")
TRACEBACK: Final = b"Traceback (most recent call last):"


class Lines:
    """Buffers the lines of a host's stdout or stderr.

    Attributes:
        count: The number of its complete lines.
        kept: The most recent complete lines.
        rest: The incomplete line.
    """

    def __init__(self) -> None:
        self.count, self.kept, self.rest = 0, deque[bytes](maxlen=MAX_LINES), b""

    def add(self, data: bytes) -> None:
        *lines, rest = (self.rest + data).split(b"\n")
        self.kept.extend(map(_visible, lines))
        self.count, self.rest = self.count + len(lines), _visible(rest)[-MAX_LINE_BYTES:]

    def forget_before(self, number: int) -> None:
        while self.kept and self.count - len(self.kept) < number:
            self.kept.popleft()


def _visible(line: bytes) -> bytes:
    """Return a line without the earlier states of a progress bar."""
    return line[max(line.rfind(b"\r", 0, -1), 0) :]


class Notices:
    """Separates Grapevine's messages from a script's output. They can start in the middle of a progress bar."""

    def __init__(self) -> None:
        self._held = b""

    def split(self, data: bytes) -> list[bytes | str]:
        """Return the script's output as bytes and the notices as text, in their order."""
        data, self._held, start = self._held + data, b"", 0
        pieces: list[bytes | str] = []
        for found in NOTICE.finditer(data):
            pieces.append(data[start : found.start()])
            start = found.end()
            if found[2] or len(found[0]) > MAX_LINE_BYTES:
                pieces.append(found[1].decode(errors="replace"))
            else:
                self._held = found[0]
        return [piece for piece in (*pieces, data[start:]) if piece]


class Stream:
    """Shows stdout or stderr of one host at a time, and switches hosts without repeating lines.

    Args:
        write: Writes bytes to the terminal.
    """

    def __init__(self, write: Callable[[bytes], object]) -> None:
        self._show = write
        self._error = self._held = b""  # a traceback that the next host may repeat, and what it has repeated so far
        self._source: Lines | None = None
        self._is_live = False  # whether the terminal has shown all of the source
        self._count, self._recent, self._rest = 0, list[bytes](), b""  # what it had shown when it left the last source

    def follow(self, source: Lines, *, has_failed: bool = False) -> None:
        """Switch to another host's output.

        Args:
            has_failed: Whether the previous host ended with an error that the new one does not have.
        """
        if (old := self._source) is not None and self._is_live:
            self._count, self._recent, self._rest = old.count, list(old.kept)[-SHIFT:], old.rest
            if has_failed and TRACEBACK in self._recent:
                start = self._recent.index(TRACEBACK)
                self._count -= len(self._recent) - start
                self._error, self._held = b"\n".join([*self._recent[start:], b""]), b""
                del self._recent[start:]
        self._source, self._is_live = source, False
        self._catch_up(source)

    def add(self, source: Lines, data: bytes) -> None:
        """Handle new output of any host."""
        source.add(data)
        if source is self._source and self._is_live:
            self._write(data)
        elif source is self._source:
            self._catch_up(source)
        source.forget_before((self._source.count if self._source and self._is_live else self._count) - SHIFT)

    def _write(self, data: bytes) -> None:
        data, self._held = self._held + data, b""
        if self._error.startswith(data):
            self._held = data
            return
        data, self._error = data.removeprefix(self._error), b""
        self._show(data)

    def _catch_up(self, source: Lines) -> None:
        if (start := self._next_line(source)) is None:
            return
        lines = list(source.kept)[max(len(source.kept) - (source.count - start), 0) :]
        text = b"\n".join([*lines, source.rest])
        if self._rest.startswith(text) and len(text) < len(self._rest):
            return
        if text.startswith(self._rest):
            text = text.removeprefix(self._rest)
        elif not text.startswith(b"\r"):
            text = b"\n" + text
        self._is_live = True
        self._write(text)

    def _next_line(self, source: Lines) -> int | None:
        """Return the index of the first line of `source` that was not shown yet, or None if `source` has not reached it.

        The last line shown is matched by its text. If that is ambiguous or differs, for example by a timestamp, line counts are used.
        """
        count, recent = self._count, self._recent
        if recent and recent.count(recent[-1]) == 1:
            numbered = enumerate(source.kept, source.count - len(source.kept) + 1)
            if after := [number for number, line in numbered if line == recent[-1] and abs(number - count) <= SHIFT]:
                return min(after, key=lambda number: abs(number - count))
            if source.kept and source.kept[-1] in recent and source.count < count + SHIFT:
                return None
        return count if source.count >= count else None
