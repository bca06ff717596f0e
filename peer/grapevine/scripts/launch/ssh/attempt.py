"""One start of `grapevine run` on a host, and what its events show about it."""

import asyncio
import time

from grapevine.channel import events
from grapevine.scripts.launch.ssh.connection import Connection
from grapevine.scripts.launch.ssh.messages import Ready
from grapevine.scripts.launch.ssh.output import Lines, Notices
from grapevine.scripts.launch.ssh.results import HostFiles

LAST_LINES, LAST_BYTES = 20, 1 << 14


class Attempt:
    """Tracks one start of the script on a host.

    Args:
        begins: Whether it may begin the run.

    Attributes:
        peer: Its peer id, once it has joined.
        was_behind: Whether it has fast-forwarded.
        differs: Whether it has left the cluster to train alone.
        lacks_files: Whether some of its results must come from another host.
        unsaved: The relative paths of those results, as far as they are known.
        refuses_checkpoint: Whether its checkpoint belongs to a different run.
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
        self.was_behind, self.differs, self.is_dropped = is_late, False, False
        self.lacks_files, self.unsaved = False, set[str]()
        self.refuses_checkpoint = False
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
        return self.has_succeeded and not (self.differs or self.is_idle or self.is_early or self.lacks_files)

    @property
    def rank(self) -> tuple[bool, ...]:
        """Sort key that puts the attempt with the most complete output and files first."""
        return self.differs, self.is_idle, self.is_early, self.lacks_files, self.was_behind, not self.ready.is_shared

    @property
    def last_lines(self) -> list[str]:
        """The end of its standard error."""
        return self._last.decode(errors="replace").strip().splitlines()[-LAST_LINES:]

    def see_errors(self, data: bytes) -> None:
        self._last = (self._last + data)[-LAST_BYTES:]

    def see_event(self, event: events.Event) -> None:
        match event:
            case events.ClusterStarted(peer) | events.ClusterJoined(peer):
                self.peer = str(peer)
            case events.PageServed():
                self.page = str(event)
            case events.FastForwarding() | events.FastForwarded() | events.WeightsLost():
                self.was_behind = True
            case events.EndedWithoutWeights():
                self.was_behind = self.lacks_files = True
            case events.UnsavedFiles(names):
                self.lacks_files = True
                self.unsaved.update(names)
            case events.ClusterLeft():
                self.differs = True
            case events.StoppedBySignal():
                self.is_stopped = True
            case events.RunIncomplete():
                self.lacks_site = True
            case events.TooLateToJoin():
                self.is_too_late = True
            case events.EndedWithoutStep():
                self.is_idle = True
            case events.EndedInsideLoop():
                self.lacks_mean = True
            case events.CheckpointRefused() | events.DifferentRun():
                self.refuses_checkpoint = True
