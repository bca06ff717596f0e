"""A line of the terminal that stays below the output of a script.

The cursor stays where the script has left it, so unfinished lines and tqdm's bars keep working. The streams stay the same objects, because
logging handlers hold them. No mode of the terminal changes, so a killed process leaves it usable."""

import io
import os
import sys
import threading
from contextlib import ExitStack, suppress
from typing import Any, Final

#: Scrolls if the cursor is in the last row, saves the cursor, and erases all rows below it.
BELOW: Final = "\x1bD\x1bM\x1b7\x1b[B\r\x1b[J"
#: Restores the cursor.
BACK: Final = "\x1b8"


def has_terminal() -> bool:
    """Return whether both output streams are a terminal that can move its cursor."""
    return os.environ.get("TERM", "dumb") != "dumb" and os.isatty(1) and os.isatty(2)


class StatusLine:
    """A status line below the script's output. Use it only if `has_terminal` returns True."""

    def __init__(self) -> None:
        self._text, self._pid = "", os.getpid()
        self._lock, self._patches = threading.RLock(), ExitStack()
        for stream in (sys.stdout, sys.stderr, sys.__stdout__, sys.__stderr__):
            if isinstance(stream, io.TextIOWrapper):
                self._stay_below(stream)

    def show(self, text: str) -> None:
        with self._lock, suppress(OSError):
            self._text = text[: (os.get_terminal_size(2).columns or 80) - 1]
            _draw(self._text)

    def close(self) -> None:
        self.show("")
        self._patches.close()

    def _stay_below(self, stream: Any) -> None:
        original = stream.write

        def write(text: str) -> Any:
            if not self._text or os.getpid() != self._pid:
                return original(text)
            with self._lock:
                shown, self._text = self._text, ""
                try:
                    _draw("")
                    count = original(text)
                    stream.flush()
                finally:
                    self._text = shown
                _draw(shown)
            return count

        def restore() -> None:
            if stream.write is write:  # otherwise a library has wrapped it in turn
                stream.write = original

        stream.write = write
        self._patches.callback(restore)


def _draw(text: str) -> None:
    with suppress(OSError):  # the terminal may be closed, but the training goes on
        os.write(2, f"{BELOW}{text}{BACK}".encode())
