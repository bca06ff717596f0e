"""Reads the log in script checkpoints of formats 1 and 2. These formats are frozen, so this module has its own copy of their fields.

A message consists of four bytes 0xff, the length of the header in four bytes, the header, and the raw data. The header is the JSON array
`[type, [field, ...]]`."""

from __future__ import annotations

import json
from typing import Any, Final

from grapevine.scripts.forward.protocol.fingerprints import Fingerprint
from grapevine.scripts.forward.protocol.messages import LogEntry, SharedValue
from grapevine.wire.encoding import valid

_ENTRY: Final = 0
_FACT: Final = 10


def decode_legacy(data: bytes) -> LogEntry | SharedValue:
    """Return one message of a stored log. Raises ValueError if the bytes are invalid."""
    end = 8 + int.from_bytes(data[4:8], "little")
    try:
        number, fields = json.loads(data[8:end])
        if number == _FACT:
            key, is_decided, _ = fields
            return SharedValue(
                key=_number(key), is_decided=valid(is_decided, type(is_decided) is bool), data=data[end:]
            )
        return _entry(valid(fields, number == _ENTRY), data[end:])
    except (TypeError, AttributeError, OverflowError, RecursionError):
        raise ValueError("invalid message") from None


def _entry(fields: Any, data: bytes) -> LogEntry:
    position, name, fingerprint, shard_sizes, sources, is_all_reduce, seconds, gap, _ = fields
    valid(fields, position and shard_sizes.keys() == sources.keys() and all(rows > 0 for rows in shard_sizes.values()))
    return LogEntry(
        position=tuple(map(_number, position)),
        name=valid(name, type(name) is str),
        fingerprint=None if fingerprint is None else _fingerprint(*fingerprint),
        shard_sizes={_number(int(shard)): _number(rows) for shard, rows in shard_sizes.items()},
        sources={_number(int(shard)): _number(peer) for shard, peer in sources.items()},
        is_all_reduce=valid(is_all_reduce, type(is_all_reduce) is bool),
        seconds=_seconds(seconds),
        gap=_seconds(gap),
        data=data,
    )


def _fingerprint(settings: Any, weights: Any, inputs: Any, tolerance: Any) -> Fingerprint:
    return Fingerprint(
        settings=tuple(map(float, settings)),
        weights=tuple(map(float, weights)),
        inputs=tuple(tuple(map(float, sums)) for sums in inputs),
        tolerance=float(tolerance),
    )


def _number(value: Any) -> int:
    return int(valid(value, type(value) is int and -1 <= value < 1 << 53))


def _seconds(value: Any) -> float:
    return float(valid(value, 0 <= value < float("inf")))
