"""Values that all peers must agree on, such as the order of a directory listing. The first value to reach the leader wins."""

import struct
from collections import OrderedDict
from collections.abc import Iterator, Sequence
from typing import Final

from grapevine.scripts.forward.protocol.messages import Position, SharedValue

#: The memory limit for all values, and the overhead of each value.
MAX_BYTES: Final = 1 << 24
FACT_BYTES: Final = 100
#: Keys from TRANSIENT upwards are short-lived, because their values are also logged. Only the newest NUM_TRANSIENT are kept.
TRANSIENT: Final = 1 << 48
NUM_TRANSIENT: Final = 256
#: The key of the total time between the run's checkpoints and their resumptions.
DOWNTIME: Final = 1 << 43
#: The key of the positions at which new jobs have continued the run, after the script had ended by itself.
JOB_STARTS: Final = DOWNTIME + 1
#: A script that reads the clock proposes this key when it ends by itself.
JOB_ENDED: Final = DOWNTIME + 2
#: A larger time from a peer is invalid, and would overflow when it is rounded.
MAX_SECONDS: Final = 1e12
_SECONDS: Final = struct.Struct("<d")
_POSITION: Final = struct.Struct("<2q")


def pack_seconds(seconds: float) -> bytes:
    return _SECONDS.pack(seconds)


def unpack_seconds(data: bytes, default: float) -> float:
    """Decode a duration, or return `default` if it is invalid."""
    seconds: float = _SECONDS.unpack(data)[0] if len(data) == _SECONDS.size else default
    return seconds if abs(seconds) < MAX_SECONDS else default


def add_downtime(facts: Sequence[SharedValue], seconds: float) -> list[SharedValue]:
    """Return a checkpoint's shared values, with `seconds` added to the run's total downtime."""
    earlier = next((unpack_seconds(fact.data, 0.0) for fact in facts if fact.key == DOWNTIME), 0.0)
    total = SharedValue(DOWNTIME, True, pack_seconds(earlier + max(seconds, 0.0)))
    return [total, *(fact for fact in facts if fact.key != DOWNTIME)]


def add_job(facts: Sequence[SharedValue], position: Position) -> list[SharedValue]:
    """Return a checkpoint's shared values, with the start of a new job at its position."""
    earlier = next((fact.data for fact in facts if fact.key == JOB_STARTS), b"")
    starts = SharedValue(JOB_STARTS, True, earlier + _POSITION.pack(*position[:2]))
    return [starts, *(fact for fact in facts if fact.key != JOB_STARTS)]


def unpack_jobs(data: bytes) -> list[Position]:
    """Decode the value of JOB_STARTS. An invalid one has no positions."""
    return [] if len(data) % _POSITION.size else [*_POSITION.iter_unpack(data)]


class SharedValues:
    """Stores the agreed values by key. Values beyond the memory limit are not stored."""

    def __init__(self) -> None:
        self._values: dict[int, bytes] = {}
        self._transient = OrderedDict[int, bytes]()
        self._num_bytes = 0

    def __iter__(self) -> Iterator[SharedValue]:
        return (SharedValue(key, True, data) for key, data in (self._values | self._transient).items())

    def __contains__(self, key: int) -> bool:
        return key in self._values or key in self._transient

    def decide(self, fact: SharedValue) -> SharedValue:
        """Return the agreed value for a proposal's key. If there is none yet, the proposal becomes that value."""
        if fact.key >= TRANSIENT:
            data = self._transient.setdefault(fact.key, fact.data[:FACT_BYTES])
            if len(self._transient) > NUM_TRANSIENT:
                self._transient.popitem(last=False)
            return SharedValue(fact.key, True, data)
        if fact.key not in self._values and self._num_bytes + FACT_BYTES + len(fact.data) <= MAX_BYTES:
            self._values[fact.key] = fact.data
            self._num_bytes += FACT_BYTES + len(fact.data)
        return SharedValue(fact.key, True, self._values.get(fact.key, fact.data))
