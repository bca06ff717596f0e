"""Merges the logs of a replay with those of the interrupted run, so that each row exists once, with the values that the run wrote."""

import os
import struct
from collections.abc import Iterable
from pathlib import Path
from typing import Final

from grapevine.scripts.runtime.file_access.disk import head_of

SQLITE_HEADER: Final = b"SQLite format 3\0"
SQLITE_SUFFIXES: Final = ("-journal", "-wal", "-shm")
#: A record of TensorBoard begins with the length of its data, and has this many other bytes.
RECORD_LENGTH, RECORD_FRAME = struct.Struct("<Q"), 16


def is_database(path: Path) -> bool:
    return path.name.endswith(SQLITE_SUFFIXES) or head_of(path, len(SQLITE_HEADER)) == SQLITE_HEADER


def is_event_file(path: Path) -> bool:
    return ".tfevents." in path.name


def with_earlier_rows(replayed: bytes, earlier: bytes) -> bytes:
    """Return as many rows as the replay has written. Each one comes from the earlier log, if it is complete there."""
    new, old = replayed.split(b"\n"), earlier.split(b"\n")
    common = min(len(new), len(old)) - 1
    return b"\n".join(old[:common] + new[common:])


def event_records(path: Path) -> list[int]:
    """Return the offset after each complete record of a TensorBoard file. The first record is a header."""
    ends, size = [0], path.stat().st_size
    with path.open("rb") as file:
        while len(head := file.read(RECORD_LENGTH.size)) == RECORD_LENGTH.size:
            if (end := ends[-1] + RECORD_FRAME + RECORD_LENGTH.unpack(head)[0]) > size:
                break
            ends.append(file.seek(end))
    return ends[1:]


def drop_events(path: Path, number: int, descriptors: Iterable[int]) -> int:
    """Delete up to `number` events from the start of a TensorBoard file, and return how many it had of them."""
    if len(ends := event_records(path)[: number + 1]) < 2:
        return 0
    data = path.read_bytes()
    rewrite(path, data, data[: ends[0]] + data[ends[-1] :], descriptors)
    return len(ends) - 1


def rewrite(path: Path, old: bytes, new: bytes, descriptors: Iterable[int]) -> None:
    """Replace the start of a log in place, so that its writers can continue."""
    if new == old:
        return
    with path.open("r+b") as file:
        file.seek(len(old))
        rest = file.read()
        file.seek(0)
        file.write(new + rest)
        file.truncate()
    for each in descriptors:
        os.lseek(each, 0, os.SEEK_END)
