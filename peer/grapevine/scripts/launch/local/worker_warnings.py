"""Shows the warnings of the workers whose output is hidden."""

import json
import threading
from collections import Counter
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import Final

from grapevine.channel.events import read_lines
from grapevine.system.own_process import print_notice

#: Delay before another worker's warning is shown. It is suppressed if the first worker emits it too.
SAME_WARNING_SECONDS: Final = 1.0
MAX_WARNINGS: Final = 20


class Warnings:
    """Prints warnings from the other workers once each, unless the first worker emitted them too.

    Args:
        folder: The command's temporary folder.
    """

    def __init__(self, folder: Path) -> None:
        self._folder = folder
        self._offsets = Counter[int]()
        self._timers: dict[str, threading.Thread] = {}
        self._has_ended = threading.Event()

    def path_of(self, number: int) -> Path:
        """Return the file in which a worker records each warning before it prints it."""
        return self._folder / f"warnings-{number}"

    def see(self, number: int) -> None:
        """Read a worker's new warnings."""
        lines = read_lines(self.path_of(number), self._offsets[number])
        self._offsets[number] += len(lines)
        for text in _texts(lines):
            if text not in self._timers and len(self._timers) < MAX_WARNINGS:
                timer = self._timers[text] = threading.Thread(target=self._show, args=(number, text))
                timer.start()

    def _show(self, number: int, text: str) -> None:
        self._has_ended.wait(SAME_WARNING_SECONDS)
        if text not in _texts(read_lines(self.path_of(0))):
            print_notice(f"process {number} warns: {text}")

    def finish(self) -> None:
        """Show the remaining warnings at once, because the first worker has ended."""
        self._has_ended.set()
        for timer in list(self._timers.values()):
            timer.join()


def _texts(lines: bytes) -> Iterator[str]:
    """Yield the first line of each warning."""
    for line in lines.splitlines():
        with suppress(ValueError):  # a full disk can tear a line
            yield json.loads(line).strip().partition("\n")[0]
