"""Elects the peer that writes the results when several peers run the same command in the same folder.

The peers form a queue of numbered ticket files in a hidden folder, and rewrite them as heartbeats. This needs neither locks nor
synchronized clocks. The first peer writes directly to the folder, and the others run in private copies (private_copy.py). If all its
predecessors are gone, a peer publishes its copy once it has run more steps than they did. A restarted peer joins the end of the queue.
"""

import hashlib
import json
import os
import shutil
import socket
import threading
import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from itertools import count
from pathlib import Path
from typing import Final, NamedTuple

from grapevine.scripts.channel.reached import ReachedStep
from grapevine.scripts.launch.folders.private_copy import PrivateCopy, save_start
from grapevine.security.keyring import is_loopback
from grapevine.system.address import host_of
from grapevine.system.own_process import print_notice

BEAT_SECONDS: Final = 0.5
#: A peer is gone if its file has not changed for this many seconds.
SILENT_SECONDS: Final = 10.0
PUBLISH_SECONDS: Final = 2.0
#: A peer that has waited this long for its predecessors tells them and the user.
WAITING_SECONDS: Final = 5.0
ABANDONED_SECONDS: Final = 24 * 3600.0
#: The prefix of a queue's name, and the number of digits of the command's hash that follow it.
QUEUE, KEY_DIGITS = ".grapevine-", 12


class Ticket(NamedTuple):
    """The contents of a peer's heartbeat file.

    Attributes:
        start: Queue position of the peer that started the run and archived the folder, or -1 if not yet known.
        is_complete: Whether the script succeeded and this peer wrote all its results.
        system: Identifies the kernel boot and PID namespace in which `pid` is valid.
        pid: The peer's process id.
        is_waiting: Whether its script has succeeded, and it waits for its predecessors.
    """

    start: int = -1
    steps: int = 0
    has_left: bool = False
    is_complete: bool = False
    system: str = ""
    pid: int = 0
    is_waiting: bool = False


class SharedFolder:
    """This peer's position in the queue of result writers.

    Args:
        address: The address of the first peer.
        words: The script and its arguments.
        reached: Returns the progress of this peer's script.

    Raises:
        OSError: The ticket file can't be created.
    """

    def __init__(self, address: str, words: Sequence[str], reached: Callable[[], ReachedStep]) -> None:
        host = socket.gethostname() if is_loopback(host_of(address)) else ""
        key = hashlib.sha256(json.dumps([address, host, *words]).encode()).hexdigest()[:KEY_DIGITS]
        self._folder = Path.cwd() / f"{QUEUE}{key}"
        self._words, self._reached = words, reached
        self._ticket, self._is_publishing, self._has_failed = Ticket(), False, False
        # For each peer: its ticket's mtime, the local time of that heartbeat, and whether the mtime was ever seen to change.
        self._changes: dict[int, tuple[int, float, bool]] = {}
        self._tickets: dict[int, Ticket] = {}
        self._left, self._system = threading.Event(), _system()
        for self._number in count():
            self._folder.mkdir(exist_ok=True)
            with suppress(FileExistsError, FileNotFoundError):  # the last peer of a run deletes the folder
                self._path(self._number).touch(exist_ok=False)
                break
        self._beating = threading.Thread(target=self._beat, name="shared folder", daemon=True)
        self._beating.start()

    @property
    def is_first(self) -> bool:
        return self._ticket.start == self._number

    @property
    def archive(self) -> Path:
        """Path of the folder's snapshot from the start of the run."""
        return self._path(self._ticket.start).with_suffix(".tar")

    def begin(self, is_stopped: Callable[[], bool]) -> None:
        """Find the run in this folder, or begin one. This takes `SILENT_SECONDS` if all other hosts have just been killed."""
        while (alive := self._training()) and not is_stopped():
            if starts := [ticket.start for number, ticket in alive.items() if self._changes[number][2]]:
                self._ticket = Ticket(max(starts))
            if self._ticket.start >= 0:
                return
            time.sleep(BEAT_SECONDS / 5)
        if is_stopped():
            return
        archive = self._path(self._number).with_suffix(".tar")
        for older in self._files("*.tar"):
            older.unlink(missing_ok=True)
        _delete_abandoned(self._folder)
        try:
            save_start(self._words, archive)
        except OSError:  # the others report it
            archive.unlink(missing_ok=True)
        self._ticket = Ticket(self._number)

    def follow(self, copy: PrivateCopy, has_ended: threading.Event, is_stopped: Callable[[], bool]) -> None:
        """Until the script ends, periodically publish the private copy if this peer has taken over as the writer."""
        while not has_ended.wait(PUBLISH_SECONDS):
            if not is_stopped() and not self._alive(range(self._number)):
                self._take_over_if_ahead(has_succeeded=False)
            if self._is_publishing:
                self._publish(copy, has_ended=False)

    def finish(self, copy: PrivateCopy | None, is_stopped: Callable[[], bool], *, has_succeeded: bool) -> bool:
        """Make sure that the folder has the results, after the script has ended. Return False if they could not be written."""
        is_written = copy is None
        if copy is not None:
            began = time.monotonic()
            while has_succeeded and not is_stopped() and self._alive(range(self._number)):
                if not self._ticket.is_waiting and time.monotonic() > began + WAITING_SECONDS:
                    self._ticket = self._ticket._replace(is_waiting=True)
                    print_notice("waiting until another peer has written the results to this folder")
                time.sleep(BEAT_SECONDS / 5)
            if has_succeeded and not is_stopped():
                self._take_over_if_ahead(has_succeeded=True)
            if self._is_publishing and not (is_written := self._publish(copy, has_ended=True)):
                return False
        self._ticket = self._ticket._replace(is_complete=has_succeeded and is_written and not self._reached().unsaved)
        return True

    def is_awaited(self) -> bool:
        """Return whether no live peer trains any more, and a later one can't write its results until this peer leaves."""
        found = {number: each for number in self._numbers() if (each := _read(self._path(number)))}
        now = max((changed_at for changed_at, _ in found.values()), default=0)  # by the clock of the file server
        trained = {
            number: ticket
            for number, (changed_at, ticket) in found.items()
            if ticket is not None and ticket.steps and not ticket.has_left and now - changed_at < SILENT_SECONDS * 1e9
        }
        return any(number > self._number for number in trained) and all(each.is_waiting for each in trained.values())

    def leave(self) -> None:
        """Leave the queue. The last peer deletes it."""
        self._left.set()
        self._beating.join()
        self._ticket = self._ticket._replace(has_left=True)
        self._write()
        numbers = self._numbers()
        if self._alive(numbers):
            return
        # A silent peer may only be paused. If the queue is gone when it resumes, it assumes that the results are complete.
        tickets = [self._tickets.get(number, Ticket()) for number in numbers]
        if all(each.has_left for each in tickets) or any(each.is_complete for each in self._of_this_run(tickets)):
            shutil.rmtree(self._folder, ignore_errors=True)

    def _publish(self, copy: PrivateCopy, *, has_ended: bool) -> bool:
        try:
            copy.publish(self._reached().unsaved, has_ended=has_ended)
        except OSError as error:
            if has_ended or not self._has_failed:
                print_notice(f"can't write the results: {error}")
            self._has_failed = True
            return False
        return True

    def _take_over_if_ahead(self, *, has_succeeded: bool) -> None:
        """Take over as the writer if this peer got further than its predecessors."""
        if self._is_publishing or not self._path(self._number).exists():
            return
        steps, others = self._reached().steps, self._of_this_run([*self._tickets.values()])
        if all(steps > each.steps for each in others if each.is_complete or not has_succeeded):
            self._is_publishing = True
            print_notice("this peer takes over writing the results, because the previous writer did not finish")

    def _training(self) -> dict[int, Ticket]:
        """Return the predecessors that may still be running, except those that are only shutting down after a completed run."""
        alive = self._alive(range(self._number))
        complete = {each.start: each.steps for each in self._tickets.values() if each.is_complete}
        return {number: each for number, each in alive.items() if each.steps > complete.get(each.start, -1)}

    def _of_this_run(self, tickets: Sequence[Ticket]) -> list[Ticket]:
        return [each for each in tickets if each.start == self._ticket.start]

    def _alive(self, numbers: Sequence[int]) -> dict[int, Ticket]:
        """Return the tickets of those given peers that may still be running."""
        alive, own = {}, _read(self._path(self._number))
        for number in numbers:
            if own is None or (found := _read(self._path(number))) is None:
                continue
            (changed_at, ticket), now = found, time.monotonic()
            ticket = self._tickets[number] = ticket or self._tickets.get(number, Ticket())
            if number not in self._changes:  # both times are from the clock of the file server
                self._changes[number] = changed_at, now - max(own[0] - changed_at, 0) / 1e9, False
            elif changed_at != self._changes[number][0]:
                self._changes[number] = changed_at, now, True
            is_killed = self._system and ticket.system == self._system and not os.path.exists(f"/proc/{ticket.pid}")
            if not ticket.has_left and not is_killed and now < self._changes[number][1] + SILENT_SECONDS:
                alive[number] = ticket
        return alive

    def _numbers(self) -> list[int]:
        return [int(path.name) for path in self._files("*") if path.name.isdecimal()]

    def _files(self, pattern: str) -> list[Path]:
        try:
            return [*self._folder.glob(pattern)]
        except FileNotFoundError:  # another peer has just deleted the queue
            return []

    def _path(self, number: int) -> Path:
        return self._folder / str(number)

    def _beat(self) -> None:
        while not self._left.wait(BEAT_SECONDS):
            self._write()

    def _write(self) -> None:
        ticket = self._ticket._replace(steps=self._reached().steps, system=self._system, pid=os.getpid())
        with suppress(OSError), self._path(self._number).open("r+") as file:
            file.write(json.dumps(ticket).ljust(200))


def _system() -> str:
    """Return an id that is shared only by processes which see each other in /proc, or "" without /proc."""
    with suppress(OSError):
        return Path("/proc/sys/kernel/random/boot_id").read_text().strip() + os.readlink("/proc/self/ns/pid")
    return ""


def _delete_abandoned(own: Path) -> None:
    """Delete the queues of other commands whose peers were all killed long ago."""
    for folder in own.parent.glob(f"{QUEUE}{'[0-9a-f]' * KEY_DIGITS}"):
        with suppress(OSError):
            if all(each.stat().st_mtime < time.time() - ABANDONED_SECONDS for each in (folder, *folder.iterdir())):
                shutil.rmtree(folder)


def _read(path: Path) -> tuple[int, Ticket | None] | None:
    """Return a ticket's mtime and contents. The file is reopened each time, because NFS only shows changes on open."""
    with suppress(OSError), path.open() as file:
        changed_at = os.fstat(file.fileno()).st_mtime_ns
        with suppress(ValueError, TypeError):
            return changed_at, Ticket(*json.load(file))
        return changed_at, None
    return None
