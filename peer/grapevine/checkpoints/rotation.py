"""Adds a checkpoint to a folder and deletes the oldest ones, for both snapshots and script checkpoints."""

from __future__ import annotations

import errno
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import NamedTuple

from grapevine.system.output import write_whole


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
                if error.errno != errno.ENOSPC or not self.makes_room or len(earlier := self.oldest_first()) < 2:
                    raise
                earlier[0].unlink(missing_ok=True)
        for old in self.oldest_first()[: -self.num_kept]:
            old.unlink(missing_ok=True)
