"""One peer's copy of the replicated log, which has the results of all forward passes and all-reduces.

A peer that is behind fast-forwards: its script reads these results instead of computing them.
"""

from bisect import bisect_left, bisect_right, insort
from collections.abc import Iterator, Sequence
from contextlib import suppress
from itertools import takewhile
from typing import Final, NamedTuple, Protocol

from grapevine.scripts.forward.protocol.encoding import decode
from grapevine.scripts.forward.protocol.messages import START, LogEntry, Position
from grapevine.scripts.forward.protocol.records import LogRecord, key_of, position_of, record_of, take_batch

#: The memory budget for the newest entries. Older ones move to the store on disk.
TAIL_BYTES: Final = 1 << 23
#: The memory limit while the store is failing. Beyond it, the log is incomplete, and a new peer trains alone.
MAX_BYTES: Final = 1 << 28
#: This number of the newest entries always stays complete and in memory, because the script is about to read them.
NUM_NEWEST: Final = 2
#: A peer is "near", so that the others wait for it, if it is behind by at most this many seconds or this many entries.
NEAR_SECONDS: Final = 2.0
NEAR_ENTRIES: Final = 3
#: A fast-forward is worthwhile if the forward passes that it skips took more than this fraction of the time.
MIN_SKIPPED_FRACTION: Final = 0.08


class Backlog(NamedTuple):
    """How far a script is behind the end of the log.

    Attributes:
        seconds: How long the cluster took for the remaining entries. A lower bound unless `is_near`.
        is_near: Whether the backlog is short enough for the other peers to wait.
        may_skip: Whether a fast-forward is worthwhile.
    """

    seconds: float
    is_near: bool
    may_skip: bool


class RecordStore(Protocol):
    """Disk storage for the older records. Several logs can share one store.

    Its methods raise OSError, and key ranges include both ends.

    Attributes:
        end: The store has all records up to this key.
    """

    end: bytes

    def append(self, records: Sequence[LogRecord]) -> None:
        """Add the records that follow `end`, either all or none."""

    def records(self, first: bytes, last: bytes) -> Iterator[LogRecord]: ...

    def timings(self, first: bytes, last: bytes) -> Iterator[tuple[float, float]]:
        """Yield `seconds` and `gap` of each record."""


class ReplicatedLog:
    """Maps positions to entries. The newest entries are in memory, and the others in a store.

    If the store fails or there is none, memory use grows to `max_bytes`. The log then drops the large values of its oldest entries, and
    finally the entries themselves.

    Attributes:
        forgotten: The position of the last entry that was lost.
        num_bytes: The memory in use.
    """

    def __init__(
        self, store: RecordStore | None = None, *, tail_bytes: int = TAIL_BYTES, max_bytes: int = MAX_BYTES
    ) -> None:
        self.forgotten: Position = ()
        self.num_bytes = 0
        self._store = store
        self._max_bytes = max_bytes
        self._tail_bytes = min(tail_bytes, max_bytes // 8)
        self._records: dict[bytes, LogRecord] = {}
        self._keys: list[bytes] = []
        self._evicted = b""  # the memory has only the records after this key
        self._added_bytes = 0  # since the last trim

    def __contains__(self, position: Position) -> bool:
        return self._find(position) is not None

    def get(self, position: Position) -> LogEntry | None:
        if (record := self._find(position)) is None:
            return None
        entry = decode(record.encoded)
        assert isinstance(entry, LogEntry)
        return entry

    def _find(self, position: Position) -> LogRecord | None:
        key = key_of(position)
        if key > self._evicted:
            return self._records.get(key)
        return next(self._stored(key, key), None)

    def after(self, position: Position, *, inclusive: bool = False) -> Iterator[LogRecord]:
        """Yield the records after a position, in their order. Check `forgotten` afterwards, because the store can fail."""
        first = key_of(position) + (b"" if inclusive else b"\0")
        yield from self._stored(first, self._evicted)
        yield from self._in_memory(first)

    def batch(self, after: Position, last: Position) -> tuple[list[LogRecord], Position]:
        """Return the next batch of the records up to `last`, and the position up to which it is complete."""
        end = key_of(last)
        records, is_full = take_batch(takewhile(lambda each: each.key <= end, self.after(after)))
        return records, position_of(records[-1].key) if is_full else last

    def _stored(self, first: bytes, last: bytes) -> Iterator[LogRecord]:
        """Yield a range of records from the store. If the store fails, all its records count as lost."""
        if self._store is not None and last and first <= last:
            try:
                yield from self._store.records(first, last)
            except OSError:
                self.forgotten = position_of(self._evicted)
                self._store = None

    def _in_memory(self, first: bytes) -> Iterator[LogRecord]:
        return (self._records[self._keys[index]] for index in range(bisect_left(self._keys, first), len(self._keys)))

    def backlog(self, position: Position) -> Backlog:
        """Measure the backlog after a position. Reading stops as soon as the backlog is too long to wait for."""
        seconds = computing = 0.0
        for count, (duration, gap) in enumerate(self._timings(key_of(max(position, START)) + b"\0"), 1):
            seconds += gap
            computing += duration
            if seconds > NEAR_SECONDS and count > NEAR_ENTRIES:
                return Backlog(seconds, False, computing > MIN_SKIPPED_FRACTION * seconds)
        return Backlog(seconds, True, False)

    def _timings(self, first: bytes) -> Iterator[tuple[float, float]]:
        if self._store is not None and first <= self._evicted:
            with suppress(OSError):  # the next read of records handles it
                yield from self._store.timings(first, self._evicted)
        yield from ((each.seconds, each.gap) for each in self._in_memory(first))

    # changes

    def add(self, entry: LogEntry, encoded: bytes = b"") -> None:
        """Add an entry, unless its position is taken. Call `trim` afterwards.

        Pass `encoded` if the encoded entry is at hand, to avoid encoding it again.
        """
        self.put(record_of(entry, encoded))

    def put(self, record: LogRecord) -> None:
        """Like `add`, for a record."""
        key = record.key
        if key > self._evicted and key not in self._records:
            self._records[key] = record
            insort(self._keys, key)
            num_bytes = record.num_bytes
            self.num_bytes += num_bytes
            self._added_bytes += num_bytes

    def adopt(self, frontier: Position, head: Position) -> Position:
        """Adopt the entries up to `head` that other logs wrote to the shared store. Return how far this log is now complete."""
        if self._store is None:
            return frontier
        end = min(self._store.end, key_of(head))
        if end <= key_of(frontier):
            return frontier
        self._evict(end)
        return position_of(end)

    def trim(self, frontier: Position) -> None:
        """Move old entries to the store to free memory. Only entries up to `frontier` move, because later ones can have gaps."""
        if self._added_bytes < self._tail_bytes // 16:  # the store is faster with many records at a time
            return
        # After a failure, the store catches up gradually, so that no call takes long.
        excess = min(self.num_bytes - self._tail_bytes, 2 * self._added_bytes)
        self._added_bytes = 0
        store = self._store
        end = key_of(frontier)
        records = [each for each in self._oldest(excess) if each.key <= end]
        if records and store is not None and store.end >= self._evicted:
            with suppress(OSError):
                if new := [each for each in records if each.key > store.end]:
                    store.append(new)
                self._evict(records[-1].key)
        if self.num_bytes > self._max_bytes:
            self._shrink(self._max_bytes * 7 // 8)

    def _oldest(self, num_bytes: int) -> Iterator[LogRecord]:
        """Yield the oldest records in memory until they total `num_bytes`."""
        for index in range(len(self._keys) - NUM_NEWEST):
            if num_bytes <= 0:
                return
            record = self._records[self._keys[index]]
            yield record
            num_bytes -= record.num_bytes

    def _shrink(self, target: int) -> None:
        """Reduce memory use to `target` bytes by discarding large values first, and then entire records."""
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
        """Remove the records up to the key `last` from memory."""
        count = bisect_right(self._keys, last)
        self.num_bytes -= sum(self._records.pop(key).num_bytes for key in self._keys[:count])
        del self._keys[:count]
        self._evicted = max(self._evicted, last)
