"""The request of a script that `grapevine run` starts it again, because its fast-forward can't skip the batches of a loader.

With `--split loader`, a script makes this request if it has ended in skipped steps. After the restart, it skips none."""

from __future__ import annotations

import io
import json
from contextlib import suppress
from pathlib import Path
from typing import Final, NamedTuple

ALL_LOADERS: Final = "*"
_FILE: Final = "reload.json"


class Reload(NamedTuple):
    """The name of a loader or ALL_LOADERS, and why its batches must be loaded."""

    loader: str
    reason: str

    def save(self, folder: Path) -> None:
        with suppress(OSError), io.FileIO(folder / _FILE, "w") as file:  # a fast-forward redirects `open`
            file.write(json.dumps(self).encode())

    @classmethod
    def load(cls, folder: Path) -> Reload | None:
        with suppress(OSError, ValueError):
            return cls(*json.loads((folder / _FILE).read_bytes()))
        return None
