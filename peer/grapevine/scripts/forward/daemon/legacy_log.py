"""Reads the log in script checkpoints of formats 1 and 2. These formats are frozen, so this module has its own copy of their fields.

A message consists of four bytes 0xff, the length of the header in four bytes, the header, and the raw data. The header is the JSON array
`[type, [field, ...]]`."""

import json
from typing import Any, Final

from pydantic import StrictBool, TypeAdapter

from grapevine.scripts.forward.protocol.fingerprints import Fingerprint
from grapevine.scripts.forward.protocol.messages import LogEntry, SharedValue
from grapevine.wire.encoding import Amount, Number, valid

_ENTRY: Final = 0
_FACT: Final = 10
_Fingerprint = tuple[tuple[float, ...], tuple[float, ...], tuple[tuple[float, ...], ...], float]
_Shards = dict[Number, Number]
_ENTRY_FIELDS: Final = TypeAdapter(
    tuple[tuple[Number, ...], str, _Fingerprint | None, _Shards, _Shards, StrictBool, Amount, Amount, Any]
)
_FACT_FIELDS: Final = TypeAdapter(tuple[Number, StrictBool, Any])


def decode_legacy(data: bytes) -> LogEntry | SharedValue:
    """Return one message of a stored log. Raises ValueError if the bytes are invalid."""
    end = 8 + int.from_bytes(data[4:8], "little")
    try:
        number, fields = json.loads(data[8:end])
        if number == _FACT:
            key, is_decided, _ = _FACT_FIELDS.validate_python(fields)
            return SharedValue(key=key, is_decided=is_decided, data=data[end:])
        return _entry(valid(fields, number == _ENTRY), data[end:])
    except ValueError, TypeError, RecursionError:
        raise ValueError("invalid message") from None


def _entry(fields: Any, data: bytes) -> LogEntry:
    position, name, fingerprint, shard_sizes, sources, is_all_reduce, seconds, gap, _ = _ENTRY_FIELDS.validate_python(
        fields
    )
    valid(fields, position and shard_sizes.keys() == sources.keys() and all(rows > 0 for rows in shard_sizes.values()))
    return LogEntry(
        position=position,
        name=name,
        fingerprint=None if fingerprint is None else _fingerprint(*fingerprint),
        shard_sizes=shard_sizes,
        sources=sources,
        is_all_reduce=is_all_reduce,
        seconds=seconds,
        gap=gap,
        data=data,
    )


def _fingerprint(settings: Any, weights: Any, inputs: Any, tolerance: Any) -> Fingerprint:
    return Fingerprint(settings=settings, weights=weights, inputs=inputs, tolerance=tolerance)
