"""One start of `grapevine run` on a host, and what its output shows about it."""

from __future__ import annotations

import asyncio
import re
import time
from typing import Final

from grapevine.channel.reached import ENDED_WITHOUT
from grapevine.launch.folders.shared_folder import TOO_LATE
from grapevine.launch.ssh.connection import Connection
from grapevine.launch.ssh.messages import Ready
from grapevine.launch.ssh.output import Lines, Notices
from grapevine.launch.ssh.results import HostFiles

#: Patterns that recognize Grapevine's messages in a script's output.
JOINED: Final = re.compile(r"(?:joined|started a cluster) .*?as peer (\d+)")
BEHIND: Final = re.compile(r"this peer .*fast-forward")
UNSAVED: Final = re.compile(r"not written, because|this peer ended before it received the current weights")
IDLE, LEFT, INSIDE = "ended without a step", "has left the cluster", "ended inside its training loop"
STOPPED: Final = "the script was stopped by"
PAGE: Final = "web page of this peer"
LAST_LINES, LAST_BYTES = 20, 1 << 14


class Attempt:
    """Tracks one start of the script on a host.

    Args:
        begins: Whether it may begin the run.

    Attributes:
        peer: Its peer id, once it has joined.
        was_behind: Whether it has fast-forwarded.
        differs: Whether it has left the cluster to train alone.
        unsaved: Its warnings about files that it did not write.
        is_idle: Whether its script exited without running a step.
        is_dropped: Whether its output and files are ignored.
        steps: How many optimizer steps its script has run or skipped.
        is_early: Whether its script exited normally while others kept training.
        lacks_mean: Whether it left a gossip run without the final averaged model.
        is_stopped: Whether it has ended normally after a signal, as Lightning does.
        is_silent: Whether its agent has stopped answering.
        page: The notice with the address of its web page.
        lacks_site: Whether its script has succeeded in a run that ended without one of its sites, or without a common model.
        is_too_late: Whether the other hosts in its folder finished before it could join.
    """

    def __init__(self, name: str, connection: Connection, ready: Ready, *, begins: bool, is_late: bool) -> None:
        self.name, self.connection, self.ready, self.begins = name, connection, ready, begins
        self.ended: asyncio.Future[int] = asyncio.get_running_loop().create_future()
        self.lines, self.notices, self.seen = {1: Lines(), 2: Lines()}, Notices(), HostFiles()
        self.peer: str | None = None
        self.was_behind, self.differs, self.is_dropped, self.unsaved = is_late, False, False, ""
        self.is_idle, self.began_at = False, time.monotonic()
        self.steps, self.is_early, self.lacks_mean = 0, False, False
        self.is_stopped, self.is_silent, self.page = False, False, ""
        self.lacks_site = False
        self.is_too_late = False
        self._last = b""

    @property
    def is_open(self) -> bool:
        return not self.connection.closed.done()

    @property
    def is_running(self) -> bool:
        return self.is_open and not self.ended.done() and not self.is_dropped

    @property
    def has_succeeded(self) -> bool:
        return self.is_open and self.ended.done() and self.ended.result() == 0 and not self.is_dropped

    @property
    def is_complete(self) -> bool:
        """Whether it has all results of the training."""
        return self.has_succeeded and not (self.differs or self.is_idle or self.is_early or self.unsaved)

    @property
    def rank(self) -> tuple[bool, ...]:
        """Sort key that puts the attempt with the most complete output and files first."""
        return self.differs, self.is_idle, self.is_early, bool(self.unsaved), self.was_behind, not self.ready.is_shared

    @property
    def last_lines(self) -> list[str]:
        """The end of its standard error."""
        return self._last.decode(errors="replace").strip().splitlines()[-LAST_LINES:]

    def see_errors(self, data: bytes) -> None:
        self._last = (self._last + data)[-LAST_BYTES:]

    def see_notice(self, sentence: str) -> None:
        if found := JOINED.match(sentence):
            self.peer = found[1]
        if sentence.startswith(PAGE):
            self.page = sentence
        self.was_behind |= bool(BEHIND.match(sentence))
        self.differs |= sentence.startswith(f"peer {self.peer} ") and LEFT in sentence
        self.is_stopped |= sentence.startswith(STOPPED)
        self.lacks_site |= sentence.startswith(ENDED_WITHOUT)
        self.is_too_late |= sentence == TOO_LATE
        self.is_idle |= IDLE in sentence
        self.lacks_mean |= INSIDE in sentence
        if UNSAVED.match(sentence):
            self.unsaved += f"{sentence}\n"
