"""Passes the location of the file journal (scripts/runtime/file_access/journal.py) from the launcher to its scripts."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Final, NamedTuple

NAME: Final = "journal.json"
#: The name of the folder with the journals, inside that of `--checkpoint`.
JOURNALS: Final = ".journal"


class JournalPlace(NamedTuple):
    """The location of the journals, stored as a file in the command's temporary folder.

    A journal records how a run changed the script's files, so that a restarted peer can undo these changes.

    Attributes:
        folder: The absolute path of the folder with the journals.
    """

    folder: str

    def save(self, temporary: Path) -> None:
        (temporary / NAME).write_text(json.dumps(self))

    @classmethod
    def load(cls, temporary: Path) -> JournalPlace | None:
        """Read the location, or return None if the command needs no journal."""
        try:
            return cls(*json.loads((temporary / NAME).read_text()))
        except (OSError, ValueError):
            return None
