"""The daemon's side of the direct exchanges (direct.py): it opens and closes their windows, and logs their entries afterwards."""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from grapevine.protocols.shared_calls.direct import (
    ANNOUNCEMENT,
    CLOSED,
    DAEMON,
    LAST_PERMIT,
    OPENED,
    PERMIT,
    WINDOW,
    Board,
    matching_reports,
)
from grapevine.protocols.shared_calls.exchange import merge_unanimous
from grapevine.protocols.shared_calls.local_messages import BoardAddress
from grapevine.protocols.shared_calls.member import Member
from grapevine.protocols.shared_calls.messages import Position
from grapevine.protocols.shared_calls.records import record_of

#: Each script reads the reports and vectors of all others, so the total work is quadratic in their number.
MAX_PEERS: Final = 16


class DirectWindows:
    """Keeps a window open while a lease covers only the peers of this daemon, and their scripts need nothing from it.

    The driver calls `collect` before each tick and each request of a script, and `close` before each message from another host. It calls
    `update` after every event, before it sends any resulting message.

    Args:
        make_board: Returns a board for so many peers and exchanges, or None.

    Attributes:
        address: Where the scripts find the board.
    """

    def __init__(self, make_board: Callable[[int, int], Board | None]) -> None:
        self.address: BoardAddress | None = None
        self._make_board = make_board
        self._members: dict[int, Member] = {}
        self._board: Board | None = None
        self._peers: tuple[int, ...] = ()  # those of the board
        self._met_at: Position | None = None
        self._is_open = False
        self._num_logged = 0

    def add(self, member: Member, now: float) -> None:
        self._drop_board(now)
        self._members[member.slot] = member

    def remove(self, member: Member, now: float) -> None:
        self._drop_board(now)
        self._members.pop(member.slot, None)

    def _drop_board(self, now: float) -> None:
        """Never reuse a board with other peers, because a script that has left can still be suspended in the middle of an exchange."""
        self.close(now)
        self._board = self.address = None
        self._peers = ()

    def update(self, member: Member, now: float) -> None:
        """Open or close a window after an event of this member."""
        lease = member.leader.lease
        if member.needs_request:
            self.close(now)
        if (
            not lease.is_active
            or lease.leader != member.slot
            or lease.terms.node_leaders.keys() != self._members.keys()
        ):
            return
        if not self._peers and len(self._members) <= MAX_PEERS:
            self._peers = tuple(sorted(self._members))
            self._board = self._make_board(len(self._peers), WINDOW)
            self.address = None if self._board is None else BoardAddress(self._peers, self._board.address)
        if lease.met_at != self._met_at:
            self._met_at = lease.met_at
            self.close(now)
            if lease.met_at and not any(each.needs_request for each in self._members.values()):
                self._open()

    def _open(self) -> None:
        """Open a window. All scripts are waiting for the daemon, so none still uses the previous one."""
        if self._board is not None:
            self._is_open = True
            self._num_logged = 0
            self._board.receive(DAEMON)
            self._board.add_permits((PERMIT * (len(self._peers) - 1) + LAST_PERMIT) * WINDOW)
            self._announce(self._board, OPENED, 0)

    def collect(self, now: float) -> None:
        """Log the exchanges that the scripts have announced."""
        if self._is_open and self._board is not None:
            for _, num_complete in ANNOUNCEMENT.iter_unpack(self._board.receive(DAEMON)):
                self._log(self._board, num_complete, now)

    def close(self, now: float) -> None:
        """Prevent further direct exchanges, and log all complete ones."""
        if self._is_open and self._board is not None:
            self._is_open = False
            num_complete = WINDOW - self._board.take_permits(WINDOW * len(self._peers)).count(LAST_PERMIT)
            self._announce(self._board, CLOSED, num_complete)
            self._log(self._board, num_complete, now)

    def _announce(self, board: Board, kind: int, num_complete: int) -> None:
        for rank in range(len(self._peers)):
            board.send(rank, ANNOUNCEMENT.pack(kind, num_complete))

    def _log(self, board: Board, num_complete: int, now: float) -> None:
        for index in range(self._num_logged, num_complete):
            if (reports := matching_reports(board, self._peers, index)) is not None:
                record = record_of(merge_unanimous(reports))
                for member in self._members.values():
                    member.record_direct(record, reports, now)
        self._num_logged = num_complete
