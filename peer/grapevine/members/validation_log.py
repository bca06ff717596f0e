"""The validations that a task's hooks and plateau schedulers get, in the order that all peers share.

The evaluating peer appends each entry. Every peer publishes the head of its log, and copies a log with a higher head
(tasks/task_events.py). Each part of a partitioned run continues the log by itself. The head grows with the peers that an entry
stands for, so the larger part wins when they meet again.
"""

import json
import zlib
from collections.abc import Iterable, Sequence
from typing import Annotated, Any, Final, NamedTuple

from pydantic import Field, StrictInt, TypeAdapter

from grapevine.members.digest import MAX_COUNT
from grapevine.members.validation import MAX_METRICS

#: The weight of a log and its checksum, or () for an empty one.
Head = tuple[float, ...]
#: A peer accepts a log of at most this size, which holds about a million validations.
MAX_BYTES: Final = 1 << 27
_Count = Annotated[StrictInt, Field(ge=0, le=MAX_COUNT)]
_Metrics = Annotated[tuple[tuple[str, float], ...], Field(max_length=MAX_METRICS + 2, fail_fast=True)]
_FIELDS: Final = TypeAdapter[Any](Annotated[list[tuple[_Count, _Count, _Count, _Metrics]], Field(fail_fast=True)])


class Entry(NamedTuple):
    """One validation.

    Attributes:
        samples, round: The progress of the evaluated model.
        num_peers: How many peers have a part in that model.
        metrics: Empty if no validation was due, or if it has not counted.
    """

    samples: int
    round: int
    num_peers: int = 0
    metrics: tuple[tuple[str, float], ...] = ()


class ValidationLog:
    """Entries with increasing samples."""

    def __init__(self, entries: Iterable[Entry] = ()) -> None:
        self.entries: list[Entry] = []
        self._heads: list[Head] = [()]
        for entry in entries:
            self.append(entry)

    @property
    def head(self) -> Head:
        return self._heads[-1]

    @property
    def last(self) -> Entry:
        return self.entries[-1] if self.entries else Entry(0, 0)

    def head_at(self, length: int) -> Head | None:
        """Return the head of the first entries, or None if the log is shorter."""
        return self._heads[length] if length < len(self._heads) else None

    def count_until(self, samples: int) -> int:
        return sum(each.samples <= samples for each in self.entries)

    def append(self, entry: Entry) -> None:
        """Add an entry, unless the log already covers its samples."""
        if (more := entry.samples - self.last.samples) > 0:
            weight, checksum = self.head or (0.0, 0.0)
            self._heads.append(
                (weight + more * (1 + entry.num_peers), zlib.crc32(encode([entry]).encode(), int(checksum)))
            )
            self.entries.append(entry)


def encode(entries: Sequence[Entry]) -> str:
    return json.dumps(entries, separators=(",", ":"))


def decode(text: str | bytes) -> list[Entry]:
    """Invert `encode`. Raises ValueError."""
    try:
        return [Entry(*fields) for fields in _FIELDS.validate_python(json.loads(text))]
    except ValueError, RecursionError:
        raise ValueError("the log of the validations is invalid") from None
