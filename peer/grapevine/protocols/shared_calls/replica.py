"""Keeps the log of a machine complete: it fetches from other machines the entries that have not arrived with a result."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from itertools import takewhile
from typing import Final

from grapevine.protocols.shared_calls.log import ENTRY_BYTES, Log
from grapevine.protocols.shared_calls.messages import (
    GRADIENTS,
    Entries,
    Entry,
    Fetch,
    Position,
    Status,
    decode,
    encode,
    join,
    split,
)

#: One message has entries of about so many bytes.
BATCH_BYTES: Final = 1 << 20


class Replica:
    """frontier: the log is complete up to here. is_lost: the other machines have forgotten entries that this one needs.
    serial: the number of the last all-reduce."""

    def __init__(self, log: Log | None = None) -> None:
        self.log = log or Log()
        self.frontier: Position = ()
        self.is_lost = False
        self.serial = 0
        self._source: int | None = None  # the machine that has not answered a `Fetch` yet

    def has(self, position: Position) -> bool:
        """Return whether the log has the entry at this position, or shows that there is none."""
        return position <= self.frontier or self.log.get(position) is not None

    def pass_by(self, position: Position) -> None:
        """Record that the script has logged or received all entries before this position."""
        self.frontier = max(self.frontier, before(position))

    def entries_before(self, position: Position) -> list[Entry] | None:
        """Return what a fast-forward to this position needs, which is all but the gradients. None: the log has forgotten a part of it."""
        if self.log.forgotten:
            return None
        entries = takewhile(lambda each: each.position < position, self.log.after(()))
        return [each._replace(data=b"") if each.name.startswith(GRADIENTS) else each for each in entries]

    def head(self, others: Mapping[int, Status]) -> Position:
        """Return how far the logs of the other machines reach."""
        return max((status.frontier for status in others.values()), default=())

    def fetch(self, others: Mapping[int, Status], position: Position) -> tuple[int, Fetch] | None:
        """Return a request and its receiver, if a machine has entries that the script at this position will need."""
        if self._source in others or self.is_lost:
            return None
        head = self.head(others)
        if (
            head <= self.frontier
            or head < position
            or (self.log.get(position) is not None and head[:1] <= position[:1])
        ):
            self._source = None
            return None
        self._source = max(others, key=lambda slot: others[slot].frontier)
        return self._source, Fetch(self.frontier)

    def serve(self, after: Position) -> Entries:
        """Return the reply to a `Fetch`."""
        entries, frontier = _batch(
            (each for each in self.log.after(after) if each.position <= self.frontier), self.frontier
        )
        return Entries(frontier, after < self.log.forgotten, join(map(encode, entries)))

    def extend(self, source: int, reply: Entries) -> None:
        """Handle the reply to a `Fetch`. Raises ValueError if it is invalid."""
        if source != self._source:
            return
        self._source, self.is_lost = None, reply.is_lost
        for entry in map(decode, split(reply.data)):
            if not isinstance(entry, Entry):
                raise ValueError("invalid message")
            self.log.add(entry)
        self.frontier = max(self.frontier, reply.frontier)

    def read(self, position: Position, cached: Position) -> tuple[list[Entry], Position]:
        """Return (the next entries for the script, up to where they are complete). cached: as in `Ask`.

        The script never has more than one batch in advance."""
        self.is_lost |= () < position <= self.log.forgotten
        entries, frontier = _batch(self.log.after(position, inclusive=True), self.frontier)
        return [each for each in entries if each.position > cached], max(min(frontier, self.frontier), cached)


def before(position: Position) -> Position:
    """Return a position that is greater than those of all earlier events, also inside of calls, and less than this one."""
    return (*position[:-1], position[-1] - 1, 1 << 52) if position else ()


def _batch(entries: Iterable[Entry], frontier: Position) -> tuple[list[Entry], Position]:
    """Return (the first of the entries that fit into a message, the position of the last one if more follow, or else the frontier)."""
    taken: list[Entry] = []
    num_bytes = 0
    for entry in entries:
        if num_bytes > BATCH_BYTES:
            return taken, taken[-1].position
        taken.append(entry)
        num_bytes += ENTRY_BYTES + len(entry.data)
    return taken, frontier
