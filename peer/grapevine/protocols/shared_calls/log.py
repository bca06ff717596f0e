"""The log of one peer: the entries of all calls, from which a peer that is behind fast-forwards its script."""

from __future__ import annotations

from bisect import bisect_left, bisect_right, insort
from collections.abc import Iterator, Sequence
from contextlib import suppress
from itertools import takewhile
from typing import Final, NamedTuple, Protocol

from grapevine.protocols.shared_calls.messages import START, Entry, Position, decode
from grapevine.protocols.shared_calls.records import Record, key_of, position_of, record_of, take_batch

#: The memory for the newest entries. Older ones move to the store.
TAIL_BYTES: Final = 1 << 23
#: The memory of a log while its store fails.
MAX_BYTES: Final = 1 << 28
#: This number of the newest entries always stays complete and in memory, because the script is about to read them.
NUM_NEWEST: Final = 2
#: The others wait for a machine that is behind by so many seconds, or by so many entries.
NEAR_SECONDS: Final = 2.0
NEAR_ENTRIES: Final = 3
#: A fast-forward pays if the forward passes that it skips have taken this fraction of the time.
SKIPPED: Final = 0.08


class Backlog(NamedTuple):
    """The entries after a position. seconds: how long they have taken. is_near: whether the others can wait for them. may_skip: whether it
    pays to skip their calls."""

    seconds: float
    is_near: bool
    may_skip: bool


class Store(Protocol):
    """All records up to the key `end`. Several logs can share a store. Its methods raise OSError, and ranges include both ends."""

    end: bytes

    def append(self, records: Sequence[Record]) -> None:
        """Add the records that follow `end`, either all or none."""

    def records(self, first: bytes, last: bytes) -> Iterator[Record]: ...

    def timings(self, first: bytes, last: bytes) -> Iterator[tuple[float, float]]:
        """Yield `seconds` and `gap` of each record."""


class Log:
    """Entries by their position. The newest ones are in memory, and the others in a store.

    If the store fails or there is none, the memory grows to `max_bytes`. Then the log drops the large values of its oldest entries, and
    finally whole entries. forgotten: the position of the last entry that is lost. num_bytes: the memory in use."""

    def __init__(self, store: Store | None = None, *, tail_bytes: int = TAIL_BYTES, max_bytes: int = MAX_BYTES) -> None:
        self.forgotten: Position = ()
        self.num_bytes = 0
        self._store, self._max_bytes = store, max_bytes
        self._tail_bytes = min(tail_bytes, max_bytes // 8)
        self._records: dict[bytes, Record] = {}
        self._keys: list[bytes] = []
        self._evicted = b""  # the memory has only the records after this key
        self._added_bytes = 0  # since the last trim

    def __contains__(self, position: Position) -> bool:
        return self._find(position) is not None

    def get(self, position: Position) -> Entry | None:
        if (record := self._find(position)) is None:
            return None
        entry = decode(record.encoded)
        assert isinstance(entry, Entry)
        return entry

    def _find(self, position: Position) -> Record | None:
        if (key := key_of(position)) > self._evicted:
            return self._records.get(key)
        return next(self._stored(key, key), None)

    def after(self, position: Position, *, inclusive: bool = False) -> Iterator[Record]:
        """Yield the records after a position, in their order. Check `forgotten` afterwards, because the store can fail."""
        first = key_of(position) + (b"" if inclusive else b"\0")
        yield from self._stored(first, self._evicted)
        yield from self._in_memory(first)

    def batch(self, after: Position, last: Position) -> tuple[list[Record], Position]:
        """Return the next batch of the records up to `last`, and the position up to which it is complete."""
        end = key_of(last)
        records, is_full = take_batch(takewhile(lambda each: each.key <= end, self.after(after)))
        return records, position_of(records[-1].key) if is_full else last

    def _stored(self, first: bytes, last: bytes) -> Iterator[Record]:
        if self._store is not None and last and first <= last:
            try:
                yield from self._store.records(first, last)
            except OSError:
                self.forgotten, self._store = position_of(self._evicted), None

    def _in_memory(self, first: bytes) -> Iterator[Record]:
        return (self._records[self._keys[index]] for index in range(bisect_left(self._keys, first), len(self._keys)))

    def backlog(self, position: Position) -> Backlog:
        """Describe the entries after a position. It reads only as many as it needs to see that they are not near."""
        seconds = computing = 0.0
        for count, (duration, gap) in enumerate(self._timings(key_of(max(position, START)) + b"\0"), 1):
            seconds, computing = seconds + gap, computing + duration
            if seconds > NEAR_SECONDS and count > NEAR_ENTRIES:
                return Backlog(seconds, False, computing > SKIPPED * seconds)
        return Backlog(seconds, True, False)

    def _timings(self, first: bytes) -> Iterator[tuple[float, float]]:
        if self._store is not None and first <= self._evicted:
            with suppress(OSError):  # the next read of records handles it
                yield from self._store.timings(first, self._evicted)
        yield from ((each.seconds, each.gap) for each in self._in_memory(first))

    # changes

    def add(self, entry: Entry, encoded: bytes = b"") -> None:
        """Add an entry, unless there is one at its position. encoded: as in `record_of`. Call `trim` afterwards."""
        self.put(record_of(entry, encoded))

    def put(self, record: Record) -> None:
        """Like `add`, for a record."""
        if (key := record.key) > self._evicted and key not in self._records:
            self._records[key] = record
            insort(self._keys, key)
            self.num_bytes += (num_bytes := record.num_bytes)
            self._added_bytes += num_bytes

    def adopt(self, frontier: Position, head: Position) -> Position:
        """Use the entries that other logs have put into the store, at most up to `head`. Return the new frontier."""
        if self._store is None or (end := min(self._store.end, key_of(head))) <= key_of(frontier):
            return frontier
        self._evict(end)
        return position_of(end)

    def trim(self, frontier: Position) -> None:
        """Free memory. frontier: the log is complete up to here, so only these entries can move to the store."""
        if self._added_bytes < self._tail_bytes // 16:  # the store is faster with many records at a time
            return
        # After a failure, the store catches up gradually, so that no call takes long.
        excess, self._added_bytes = min(self.num_bytes - self._tail_bytes, 2 * self._added_bytes), 0
        store, end = self._store, key_of(frontier)
        records = [each for each in self._oldest(excess) if each.key <= end]
        if records and store is not None and store.end >= self._evicted:
            with suppress(OSError):
                if new := [each for each in records if each.key > store.end]:
                    store.append(new)
                self._evict(records[-1].key)
        if self.num_bytes > self._max_bytes:
            self._shrink(self._max_bytes * 7 // 8)

    def _oldest(self, num_bytes: int) -> Iterator[Record]:
        for index in range(len(self._keys) - NUM_NEWEST):
            if num_bytes <= 0:
                return
            yield (record := self._records[self._keys[index]])
            num_bytes -= record.num_bytes

    def _shrink(self, target: int) -> None:
        large = (each for each in self._oldest(self.num_bytes - self._tail_bytes) if each.full)
        for record in sorted(large, key=lambda each: each.tier):
            if self.num_bytes <= target:
                return
            self._records[record.key] = record._replace(full=b"")
            self.num_bytes -= len(record.full)
        if lost := list(self._oldest(self.num_bytes - target)):
            self._evict(lost[-1].key)
            self.forgotten = position_of(self._evicted)

    def _evict(self, last: bytes) -> None:
        count = bisect_right(self._keys, last)
        self.num_bytes -= sum(self._records.pop(key).num_bytes for key in self._keys[:count])
        del self._keys[:count]
        self._evicted = max(self._evicted, last)
