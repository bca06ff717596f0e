"""Keeps a peer's log complete by fetching the entries that it did not receive from the leader."""

from collections.abc import Mapping

from grapevine.scripts.forward.protocol.log import ReplicatedLog
from grapevine.scripts.forward.protocol.messages import FetchedEntries, FetchEntries, PeerStatus, Position, join, split
from grapevine.scripts.forward.protocol.records import key_of, parse_record, position_of, take_batch


class LogReplica:
    """Synchronizes the local log with those of other peers, and serves its entries to them and to the script.

    Attributes:
        log: The local log.
        frontier: The log is complete up to this position.
        is_lost: Whether entries that this peer needs are no longer available.
        serial: The serial number of the last large all-reduce.
    """

    def __init__(self, log: ReplicatedLog | None = None) -> None:
        self.log = log or ReplicatedLog()
        self.frontier: Position = ()
        self.is_lost = False
        self.serial = 0
        self._source: int | None = None  # the peer that has not answered a `FetchEntries` yet

    def has(self, position: Position) -> bool:
        """Return whether the log has the entry at this position, or shows that there is none."""
        return position <= self.frontier or position in self.log

    def advance_to(self, position: Position) -> None:
        """Record that the script has logged or received all entries before this position."""
        self.frontier = max(self.frontier, before(position))

    def head(self, others: Mapping[int, PeerStatus]) -> Position:
        """Return how far the logs of the other peers reach."""
        return max((status.frontier for status in others.values()), default=())

    def fetch(self, others: Mapping[int, PeerStatus], position: Position) -> tuple[int, FetchEntries] | None:
        """Return a request and its receiver, if a peer has entries that the script at this position will need."""
        if self._source in others or self.is_lost:
            return None
        head = self.head(others)
        has_current_entry = head[:1] <= position[:1] and position in self.log
        if head <= self.frontier or head < position or has_current_entry:
            self._source = None
            return None
        self._source = max(others, key=lambda slot: others[slot].frontier)
        self.frontier = self.log.adopt(self.frontier, head)
        return self._source, FetchEntries(self.frontier)

    def serve(self, after: Position) -> FetchedEntries:
        """Return the reply to a `FetchEntries`."""
        records, frontier = self.log.batch(after, self.frontier)
        return FetchedEntries(frontier, after < self.log.forgotten, join(each.encoded for each in records))

    def extend(self, source: int, reply: FetchedEntries) -> None:
        """Handle the reply to a `FetchEntries`. Raises ValueError if it is invalid."""
        if source != self._source:
            return
        self._source = None
        self.is_lost = reply.is_lost
        if self.is_lost:
            return
        for encoded in split(reply.data):
            self.log.put(parse_record(encoded)[1])
        self.frontier = max(self.frontier, reply.frontier)

    def read(self, position: Position, cached: Position) -> tuple[list[bytes], Position]:
        """Return the next encoded entries for the script, and the position up to which they are complete.

        Entries up to `cached` are omitted, because the script already has them. It never gets more than one batch in advance.
        """
        records, is_full = take_batch(self.log.after(position, inclusive=True))
        if () < position <= self.log.forgotten:
            self.is_lost = True
        frontier = min(position_of(records[-1].key), self.frontier) if is_full else self.frontier
        known = key_of(cached)
        return [each.encoded for each in records if each.key > known], max(frontier, cached)


def before(position: Position) -> Position:
    """Return a position just before this one, but after all earlier events, including nested ones."""
    return (*position[:-1], position[-1] - 1, 1 << 52) if position else ()
