"""Gives an additional worker of a script a terminal of its own, because scripts ask their terminal for its size."""

from __future__ import annotations

import os
from collections.abc import Iterator
from contextlib import contextmanager


@contextmanager
def hidden_terminal() -> Iterator[tuple[int, int] | None]:
    """Yield the two ends of a terminal with the size of the real one: that of this process, and that of the script. None: there is none.

    Reading from it gives the end of the file. The caller closes the first end."""
    streams = [number for number in range(3) if os.isatty(number)]
    if not streams or not hasattr(os, "openpty"):
        yield None
        return
    import termios

    try:
        own, other = os.openpty()
    except OSError:
        yield None
        return
    try:
        termios.tcsetwinsize(other, termios.tcgetwinsize(streams[0]))
        settings = termios.tcgetattr(other)
        settings[1] &= ~termios.OPOST
        settings[3] &= ~termios.ICANON
        settings[6][termios.VMIN] = settings[6][termios.VTIME] = 0
        termios.tcsetattr(other, termios.TCSANOW, settings)
        yield own, other
    finally:
        os.close(other)
