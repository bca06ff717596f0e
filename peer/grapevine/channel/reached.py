"""The file in which a script tells its launcher how far it is."""

from __future__ import annotations

import contextlib
import json
import os
from collections.abc import Sequence
from pathlib import Path
from typing import Final, NamedTuple

#: The start of the notice for a script that has written its results, but whose run lacked a site at its end.
ENDED_WITHOUT: Final = "the run ended without"


class Reached(NamedTuple):
    """How far a script is. unsaved: the files that it has not written, because it was fast-forwarding.

    missing_sites: the notice that starts with ENDED_WITHOUT, or an empty string."""

    steps: int = 0
    unsaved: Sequence[str] = ()
    missing_sites: str = ""

    def save(self, folder: Path) -> None:
        with contextlib.suppress(OSError):
            (folder / "reached.new").write_text(json.dumps(self))
            os.replace(folder / "reached.new", folder / "reached")

    @classmethod
    def load(cls, folder: Path) -> Reached:
        with contextlib.suppress(OSError, ValueError):
            return cls(*json.loads((folder / "reached").read_text()))
        return cls()
