"""Lets the scripts of a single host exchange directly during a lease, through a *board* that they share with their daemon.

The daemon opens a *window* of exchanges by queueing one *permit* per script and exchange. A script writes its report, takes a permit, and
waits. An exchange is complete as soon as its last permit is taken, and the script that took it announces this. Each process then builds
the same entry from the reports, or finds the same mismatch.

The daemon closes the window by taking all remaining permits at once (windows.py). Their number shows which exchanges are complete, even if
a script was killed or suspended before its announcement. So all processes agree, although none holds a lock. An incomplete or mismatched
exchange is repeated through the daemon.
"""

from __future__ import annotations

from collections.abc import Callable
from struct import Struct
from typing import Final, Protocol, cast

from grapevine.protocols.shared_calls.encoding import decode, encode
from grapevine.protocols.shared_calls.exchange import is_unanimous
from grapevine.protocols.shared_calls.messages import ShardReport

#: The number of exchanges in a window. Their reports stay on the board until the next window.
WINDOW: Final = 64
#: After this wait, a script asks the daemon to close the window. Only the leader decides whether a peer is a straggler.
WAIT_SECONDS: Final = 0.1
#: The rank of the daemon's inbox.
DAEMON: Final = -1
PERMIT, LAST_PERMIT = b"-", b"!"
#: A message to an inbox: its kind, and how many of the window's exchanges are complete.
ANNOUNCEMENT: Final = Struct("HH")
OPENED, COMPLETED, CLOSED = range(3)


class Board(Protocol):
    """Shared memory, a queue of permits, and an inbox for each process. A script's rank is its index among the sorted peer ids."""

    address: tuple[str, ...]

    def write(self, rank: int, index: int, data: bytes) -> bool:
        """Store a report for the window's exchange with this index. Return False if it is too large."""

    def read(self, index: int) -> list[bytes]:
        """Return each rank's report for a complete exchange."""

    def add_permits(self, permits: bytes) -> None: ...

    def take_permits(self, count: int) -> bytes:
        """Atomically remove and return up to `count` permits."""

    def send(self, rank: int, data: bytes) -> None: ...

    def receive(self, rank: int) -> bytes:
        """Empty an inbox without waiting, and return its contents."""

    def wait(self, rank: int, seconds: float) -> bool:
        """Wait until an inbox has a message. Return False after a timeout."""


def matching_reports(board: Board, peers: tuple[int, ...], index: int) -> dict[int, ShardReport] | None:
    """Return the reports of a complete exchange, or None if they need the leader's decision."""
    try:
        reports = cast("dict[int, ShardReport]", dict(zip(peers, map(decode, board.read(index)), strict=True)))
    except ValueError:  # one script's invalid report must not end the others or the daemon
        return None
    return reports if len({each.position for each in reports.values()}) == 1 and is_unanimous(reports) else None


class Participant:
    """A script's side of the direct exchanges.

    Attributes:
        rank: The index of this peer in `peers`.
        index: The index of its next exchange in the window.
    """

    def __init__(self, board: Board, peers: tuple[int, ...], slot: int) -> None:
        self.rank = peers.index(slot)
        self.index = 0
        self._board = board
        self._peers = peers
        self._num_complete = 0
        self._is_open = False
        self._takes_part = False  # whether this script has finished all earlier exchanges of the window

    def can_exchange(self) -> bool:
        """Return whether this script may write to the board, and call `exchange`."""
        if not (self._is_open and self._takes_part):  # otherwise the lack of a permit shows that the window has closed
            self._receive()
        return self._is_open and self._takes_part and self.index < WINDOW

    def leave(self) -> None:
        """Stop using the current window. Call this before sending a report to the daemon."""
        self._receive()
        self._takes_part = False

    def exchange(self, report: ShardReport, request_close: Callable[[], object]) -> dict[int, ShardReport] | None:
        """Return the reports of all peers, or None if they must go to the daemon. `request_close` raises if the daemon is lost."""
        board = self._board
        self._takes_part = False  # after an exception, it must not take a second permit for this exchange
        if not (board.write(self.rank, self.index, encode(report)) and (permit := board.take_permits(1))):
            return None
        if permit == LAST_PERMIT:
            self._num_complete = self.index + 1
            announcement = ANNOUNCEMENT.pack(COMPLETED, self._num_complete)
            # The daemon is first, so that it can log the entry before it handles any later request.
            for rank in range(DAEMON, len(self._peers)):
                if rank != self.rank:
                    board.send(rank, announcement)
        while self._num_complete <= self.index:
            if not self._is_open:
                return None
            if not board.wait(self.rank, WAIT_SECONDS):
                request_close()
            self._receive()
        reports = matching_reports(board, self._peers, self.index)
        self.index += 1
        self._takes_part = reports is not None
        return reports

    def _receive(self) -> None:
        for kind, num_complete in ANNOUNCEMENT.iter_unpack(self._board.receive(self.rank)):
            if kind == OPENED:
                self.index = self._num_complete = 0
                self._is_open = self._takes_part = True
            elif self._is_open:
                self._num_complete = num_complete
                self._is_open = kind != CLOSED
