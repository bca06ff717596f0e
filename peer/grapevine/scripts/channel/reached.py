"""The file through which a script reports its progress to its launcher, the `grapevine run` process on its host.

The file outlives a crash of the script. If several peers run in one folder, their launchers use it to decide whose results to keep.
"""

import contextlib
import json
import os
from collections.abc import Sequence
from pathlib import Path
from typing import NamedTuple


class ReachedStep(NamedTuple):
    """A script's progress, as its launcher sees it.

    Attributes:
        steps: The number of steps so far.
        unsaved: The files that the script did not write, because it was fast-forwarding.
        missing_sites: The warning that starts with `ENDED_WITHOUT`, or "".
    """

    steps: int = 0
    unsaved: Sequence[str] = ()
    missing_sites: str = ""

    def save(self, folder: Path) -> None:
        """Replace the file atomically, ignoring I/O errors."""
        with contextlib.suppress(OSError):
            (folder / "reached.new").write_text(json.dumps(self))
            os.replace(folder / "reached.new", folder / "reached")

    @classmethod
    def load(cls, folder: Path) -> ReachedStep:
        """Read the file, or return the defaults if it is missing or invalid."""
        with contextlib.suppress(OSError, ValueError):
            return cls(*json.loads((folder / "reached").read_text()))
        return cls()
