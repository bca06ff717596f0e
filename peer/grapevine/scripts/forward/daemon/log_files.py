"""Stores the default engine's replicated log in a checkpoint folder, as append-only files that successive checkpoints share.

Only the process that has created a file appends to it. A checkpoint lists the size and the checksum of the prefix that it needs from
each file (`LogPart`), so a later write can't damage it. Other hosts can read or copy a file meanwhile without a lock. A SQLite
database allows neither on a network file system.

Each file has the records of one retention tier, in log order. A record consists of `HEAD`, the key, and the encoded entry.
"""

import os
import secrets
import struct
import zlib
from collections import defaultdict
from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Final

from grapevine.scripts.checkpoints import script_checkpoints as files
from grapevine.scripts.checkpoints.script_checkpoints import Header, LogPart
from grapevine.scripts.forward.protocol.encoding import encode
from grapevine.scripts.forward.protocol.messages import SharedValue, join
from grapevine.scripts.forward.protocol.records import GRADIENT_SUMS, PERMANENT, WINDOW_BYTES, LogRecord

#: The sizes of the key and of the entry, then `seconds`, `gap` and `tier` of the record.
HEAD: Final = struct.Struct("<IIddB")
#: A new file begins at this size, so that old large values can be deleted.
FILE_BYTES: Final = 1 << 26


def read_records(folder: Path, parts: Sequence[LogPart]) -> Iterator[LogRecord]:
    """Yield the log of a checkpoint that `read_newest` has verified. Raises OSError."""
    large = {tier: _read_tier(folder, parts, tier) for tier in {part.tier for part in parts} - {PERMANENT}}
    upcoming = {tier: next(records, None) for tier, records in large.items()}
    for record in _read_tier(folder, parts, PERMANENT):
        if (full := upcoming.get(record.tier)) is not None and full.key == record.key:
            upcoming[record.tier] = next(large[record.tier], None)
            yield record._replace(full=full.encoded)
        else:
            yield record


def _read_tier(folder: Path, parts: Sequence[LogPart], tier: int) -> Iterator[LogRecord]:
    for part in (each for each in parts if each.tier == tier):
        try:
            with (folder / part.name).open("rb") as file:
                left = part.size
                while left > 0:
                    key_size, size, seconds, gap, own_tier = HEAD.unpack(file.read(HEAD.size))
                    yield LogRecord(file.read(key_size), seconds, gap, own_tier, file.read(size))
                    left -= HEAD.size + key_size + size
        except OSError:
            if tier == PERMANENT or (folder / part.name).exists():  # a host that still trains deletes old large values
                raise


class LogWriter:
    """Writes the checkpoints of one process, with their log."""

    def __init__(self, folder: Path) -> None:
        self._folder = folder
        self._sizes: dict[str, int] = {}  # the size of each file that this writer created

    def can_extend(self, header: Header) -> bool:
        """Return whether a checkpoint has log files, and all of them still exist."""
        try:
            return bool(header.parts) and all(
                (self._folder / each.name).stat().st_size >= each.size for each in header.parts
            )
        except FileNotFoundError:
            return False

    def write(
        self, header: Header, batches: Iterable[Sequence[LogRecord]], facts: Iterable[SharedValue], state: memoryview
    ) -> Header:
        """Write a checkpoint whose log consists of `header.parts` and these batches, and return its header.

        Raises OSError, and then frees the space that it has taken."""
        parts, before = [*header.parts], dict(self._sizes)
        try:
            for batch in batches:
                for tier, data in _pack(batch).items():
                    self._append(parts, tier, data)
            for name in self._changed(before):
                with (self._folder / name).open("r+b") as file:
                    os.fsync(file.fileno())
            header = header._replace(parts=_within_windows(parts))
            files.write(self._folder, header, join(map(encode, facts)), state)
        except OSError:
            self._roll_back(before)
            raise
        self._sizes = {each.name: self._sizes[each.name] for each in header.parts if each.name in self._sizes}
        return header

    def _append(self, parts: list[LogPart], tier: int, data: bytearray) -> None:
        part = next((each for each in reversed(parts) if each.tier == tier), None)
        if part is None or part.size != self._sizes.get(part.name) or part.size >= FILE_BYTES:
            parts.append(part := LogPart(f"script-{secrets.token_hex(8)}{files.LOG_SUFFIX}", tier, 0, 0))
        self._sizes[part.name] = size = part.size + len(data)
        with (self._folder / part.name).open("r+b" if part.size else "xb") as file:
            file.seek(part.size)
            file.write(data)
        parts[parts.index(part)] = part._replace(size=size, checksum=zlib.crc32(data, part.checksum))

    def _changed(self, before: dict[str, int]) -> list[str]:
        return [name for name, size in self._sizes.items() if size != before.get(name)]

    def _roll_back(self, before: dict[str, int]) -> None:
        with suppress(OSError):
            used = {(each.name, each.size) for each in files.parts_in(self._folder)}
            for name in self._changed(before):
                if (name, self._sizes[name]) in used:  # the failure came after the checkpoint was complete
                    continue
                if name in before:
                    os.truncate(self._folder / name, before[name])
                    self._sizes[name] = before[name]
                else:
                    del self._sizes[name]
                    (self._folder / name).unlink(missing_ok=True)


def _pack(records: Iterable[LogRecord]) -> dict[int, bytearray]:
    """Serialize records by retention tier. Reduced gradients are omitted, because the saved state already includes their effect."""
    packed: dict[int, bytearray] = defaultdict(bytearray)
    for key, seconds, gap, tier, brief, full in records:
        packed[PERMANENT] += HEAD.pack(len(key), len(brief), seconds, gap, tier) + key + brief
        if full and tier != GRADIENT_SUMS:
            packed[tier] += HEAD.pack(len(key), len(full), seconds, gap, tier) + key + full
    return packed


def _within_windows(parts: Sequence[LogPart]) -> tuple[LogPart, ...]:
    """Drop the log files whose values are all outside their tier's retention window."""
    kept = []
    newer_bytes: dict[int, int] = defaultdict(int)
    for part in reversed(parts):
        if part.tier == PERMANENT or newer_bytes[part.tier] < WINDOW_BYTES:
            kept.append(part)
        newer_bytes[part.tier] += part.size
    return tuple(reversed(kept))
