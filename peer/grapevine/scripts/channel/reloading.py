"""Lets a script request a restart from `grapevine run`, because its fast-forward can't skip the batches of a data loader.

With `--split loader`, a script requests this if it ended while skipping steps. After the restart, it skips none.
With gossip, it does so if it has loaded its own checkpoint of a running cluster. It then gets its files from the start of the run.
"""

import io
import json
from contextlib import suppress
from pathlib import Path
from typing import Final, NamedTuple

ALL_LOADERS: Final = "*"
_FILE: Final = "reload.json"


class Reload(NamedTuple):
    """A restart request, stored as a file.

    Attributes:
        loader: The name of the loader whose batches must not be skipped, or `ALL_LOADERS`.
        reason: Why its batches must be loaded.
    """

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
