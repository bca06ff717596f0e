"""The storage format of log entries. They stay encoded, so the daemon can serve them without decoding."""

import struct
from collections.abc import Iterable
from functools import lru_cache
from typing import Final, NamedTuple

from grapevine.scripts.forward.protocol.encoding import decode, encode
from grapevine.scripts.forward.protocol.messages import GRADIENTS, LogEntry, Position, join, split

#: The retention tiers. Permanent data are kept for the entire run. Each other tier keeps only its newest `WINDOW_BYTES`.
#: Checkpoints contain these numbers.
PERMANENT, GRADIENT_SUMS, OTHER_SUMS, TRAINING_RESULTS, EVALUATION_RESULTS = range(5)
#: Older values of such a tier are zeros in a fast-forward.
WINDOW_BYTES: Final = 1 << 28
#: Data up to this size are permanent, except for gradients.
TINY_BYTES: Final = 1000
#: The name of the entries with the values that a script has read. They are permanent, because a fast-forward stops without them.
READS: Final = "reads"
#: The memory that an entry needs besides its encoded bytes.
ENTRY_BYTES: Final = 500
#: The approximate size of the records that are read, written or sent at a time.
BATCH_BYTES: Final = 1 << 20


class LogRecord(NamedTuple):
    """An encoded log entry whose large values can be dropped separately.

    Attributes:
        key: The entry's position, encoded by `key_of`.
        seconds: The duration of a replicated pass.
        gap: The seconds since the previous entry.
        tier: The retention tier of `full`.
        brief: The encoded entry with only its permanent data.
        full: The encoded entry with all data; empty if all data are permanent, or if the rest was dropped.
    """

    key: bytes
    seconds: float
    gap: float
    tier: int
    brief: bytes
    full: bytes = b""

    @property
    def encoded(self) -> bytes:
        return self.full or self.brief

    @property
    def num_bytes(self) -> int:
        return ENTRY_BYTES + len(self.brief) + len(self.full)


def key_of(position: Position) -> bytes:
    """Return bytes that sort like the position. Its numbers are at least -1."""
    return struct.pack(f">{len(position)}Q", *[number + 1 for number in position])


def position_of(key: bytes) -> Position:
    return tuple(number - 1 for number in struct.unpack(f">{len(key) // 8}Q", key))


def record_of(entry: LogEntry, encoded: bytes = b"") -> LogRecord:
    """Return the record of an entry. `encoded` is the result of `encode(entry)`, if the caller already has it."""
    key = key_of(entry.position)
    encoded = encoded or encode(entry)
    tier, permanent = _classify(entry)
    if len(permanent) == len(entry.data):
        return LogRecord(key, entry.seconds, entry.gap, PERMANENT, encoded)
    return LogRecord(key, entry.seconds, entry.gap, tier, encode(entry._replace(data=permanent)), encoded)


@lru_cache(maxsize=1)  # the peers of a daemon receive the same entry in turn
def parse_record(encoded: bytes) -> tuple[Position, LogRecord]:
    """Return the position and the record of an encoded entry. Raises ValueError if it is invalid."""
    entry = decode(encoded)
    if not isinstance(entry, LogEntry):
        raise ValueError("invalid message")
    return entry.position, record_of(entry, encoded)


def _classify(entry: LogEntry) -> tuple[int, bytes]:
    """Return the tier of an entry, and its permanent data."""
    if entry.name.startswith(GRADIENTS):
        return GRADIENT_SUMS, b""
    if len(entry.data) <= TINY_BYTES or entry.name == READS:
        return PERMANENT, entry.data
    if entry.is_all_reduce:
        return OTHER_SUMS, b""
    tier = TRAINING_RESULTS if entry.position[1:2] == (0,) else EVALUATION_RESULTS
    try:  # each shard consists of a description, small values and large values
        return tier, join(join(split(shard)[:2]) for shard in split(entry.data))
    except ValueError:
        return tier, b""


def take_batch(records: Iterable[LogRecord]) -> tuple[list[LogRecord], bool]:
    """Return the first records, and whether they fill a batch. If not, there are no more."""
    taken = []
    num_bytes = 0
    for record in records:
        taken.append(record)
        num_bytes += record.num_bytes
        if num_bytes > BATCH_BYTES:
            return taken, True
    return taken, False
