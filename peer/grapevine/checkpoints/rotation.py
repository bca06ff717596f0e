"""Adds a checkpoint to a folder and deletes the oldest ones, for both snapshots and script checkpoints."""

import errno
import os
from collections.abc import Callable, Iterable, Sequence
from pathlib import Path
from typing import NamedTuple

from grapevine.system.output import replacing, write_whole


class Rotation(NamedTuple):
    """The retention policy of a checkpoint folder.

    Attributes:
        oldest_first: Lists the checkpoints.
        makes_room: Whether all but the newest one may be deleted early if the disk is full.
    """

    oldest_first: Callable[[], Sequence[Path]]
    num_kept: int
    makes_room: bool = False

    def write(self, path: Path, temporary: Path, *data: memoryview) -> None:
        """Write a checkpoint with `write_whole`, and delete the oldest ones.

        Raises OSError; the newest earlier checkpoint then still exists.
        """
        while True:
            try:
                write_whole(path, temporary, *data)
                break
            except OSError as error:
                temporary.unlink(missing_ok=True)
                if not self._make_room(error):
                    raise
        self._prune()

    def write_parts(self, path: Path, temporary: Path, parts: Iterable[tuple[int, memoryview]]) -> None:
        """Do the same as `write`, for pairs (offset, bytes) that are available only once."""
        try:
            temporary.unlink(missing_ok=True)
            with replacing(path, temporary) as file:
                for offset, data in parts:
                    done = 0
                    while done < len(data):
                        try:
                            file.seek(offset + done)
                            done += file.write(data[done:])
                        except OSError as error:
                            if not self._make_room(error):
                                raise
                file.seek(0, os.SEEK_END)
        except OSError as error:
            temporary.unlink(missing_ok=True)
            self._make_room(error)  # for the next checkpoint, if only fsync reports the full disk
            raise
        self._prune()

    def _make_room(self, error: OSError) -> bool:
        """Delete the oldest checkpoint if that is allowed and can cure the error. Return whether it is deleted."""
        if error.errno != errno.ENOSPC or not self.makes_room or len(earlier := self.oldest_first()) < 2:
            return False
        earlier[0].unlink(missing_ok=True)
        return True

    def _prune(self) -> None:
        for old in self.oldest_first()[: -self.num_kept]:
            old.unlink(missing_ok=True)
