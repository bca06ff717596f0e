"""Gives each additional worker a pseudo-terminal, because scripts query the terminal size."""

import os
from collections.abc import Iterator
from contextlib import contextmanager


@contextmanager
def hidden_terminal() -> Iterator[tuple[int, int] | None]:
    """Yield the (master, slave) descriptors of a pseudo-terminal sized like the real one, or None if there is no terminal.

    The script's reads return end-of-file. The caller closes the master.
    """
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
