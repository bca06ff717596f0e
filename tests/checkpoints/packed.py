"""Reads a snapshot whose bytes are all in memory."""

from grapevine.checkpoints.snapshot import Snapshot, SnapshotReader


def unpack(data: bytes | bytearray) -> Snapshot:
    """Return the snapshot in these bytes. Raises BadSnapshot, and no other exception, if they are invalid."""
    reader = SnapshotReader()
    reader.add(memoryview(data), len(data))
    return reader.finish()
