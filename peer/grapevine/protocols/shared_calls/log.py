"""The log of one machine: the entries of all calls, from which a machine that is behind fast-forwards its script."""

from __future__ import annotations

from bisect import bisect_left, bisect_right, insort
from collections import deque
from collections.abc import Iterator
from typing import Final, NamedTuple

from grapevine.protocols.shared_calls.messages import START, Entry, Position, join, split

#: The memory of a log.
MAX_BYTES: Final = 1 << 28
#: What an entry needs besides its data.
ENTRY_BYTES: Final = 1000
#: Data of this size are kept as long as their entry.
TINY_BYTES: Final = 1000
#: The newest entries stay complete, because scripts are about to read them: so many, and those in this fraction of the memory.
NUM_NEWEST: Final = 2
NEWEST: Final = 0.125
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


class Log:
    """Entries by their position.

    A full log first forgets old sums, which a state replaces. Then it forgets the values of old training results, then those of
    evaluations, and last whole entries. It spares the newest ones. forgotten: the last entry that it has forgotten.

    spare_bytes: how much more memory it takes before it forgets whole entries."""

    def __init__(self, max_bytes: int = MAX_BYTES, spare_bytes: int = 0) -> None:
        self.forgotten: Position = ()
        self.num_bytes = 0
        self._max_bytes, self._spare_bytes = max_bytes, spare_bytes
        self._entries: dict[Position, Entry] = {}
        self._positions: list[Position] = []
        self._large: tuple[deque[Position], ...] = deque(), deque(), deque()  # in the order of forgetting
        self._newest: deque[Entry] = deque()
        self._newest_bytes = 0

    def get(self, position: Position) -> Entry | None:
        return self._entries.get(position)

    def add(self, entry: Entry) -> None:
        """Store an entry, unless there is one at its position."""
        if entry.position in self._entries or entry.position <= self.forgotten:
            return
        self._entries[entry.position] = entry
        insort(self._positions, entry.position)
        self.num_bytes += _size(entry)
        self._newest.append(entry)
        self._newest_bytes += _size(entry)
        while len(self._newest) > NUM_NEWEST and self._newest_bytes > NEWEST * self._max_bytes:
            old = self._newest.popleft()
            self._newest_bytes -= _size(old)
            if len(old.data) > TINY_BYTES:
                self._large[0 if old.is_sum else 1 if old.position[1:2] == (0,) else 2].append(old.position)
        while self._is_full and len(self._positions) > len(self._newest):
            self._shrink()

    @property
    def _is_full(self) -> bool:
        return self.num_bytes > self._max_bytes + (0 if any(self._large) else self._spare_bytes)

    def _shrink(self) -> None:
        if (queue := next(filter(None, self._large), None)) is not None:
            if (entry := self._entries.get(queue.popleft())) is not None:
                data = b"" if entry.is_sum else _without_values(entry.data)
                self._entries[entry.position] = entry._replace(data=data)
                self.num_bytes -= len(entry.data) - len(data)
            return
        count = (len(self._positions) - len(self._newest)) // 8 + 1
        for position in self._positions[:count]:
            self.num_bytes -= _size(self._entries.pop(position))
            self.forgotten = position
        del self._positions[:count]

    def after(self, position: Position, *, inclusive: bool = False) -> Iterator[Entry]:
        """Yield the entries after a position, in their order."""
        first = (bisect_left if inclusive else bisect_right)(self._positions, position)
        return (self._entries[self._positions[index]] for index in range(first, len(self._positions)))

    def backlog(self, position: Position) -> Backlog:
        """Describe the entries after a position. It reads only as many as it needs to see that they are not near."""
        seconds = computing = 0.0
        for count, entry in enumerate(self.after(max(position, START)), 1):
            seconds, computing = seconds + entry.gap, computing + entry.seconds
            if seconds > NEAR_SECONDS and count > NEAR_ENTRIES:
                return Backlog(seconds, False, computing > SKIPPED * seconds)
        return Backlog(seconds, True, False)


def _size(entry: Entry) -> int:
    return ENTRY_BYTES + len(entry.data)


def _without_values(data: bytes) -> bytes:
    """Return the results of all shards with their descriptions only. Each consists of a description, small values and other values."""
    try:
        return join(join(split(shard)[:2]) for shard in split(data))
    except ValueError:
        return b""
