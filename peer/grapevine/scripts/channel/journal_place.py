"""Passes the location of the file journal (scripts/runtime/file_access/journal.py) from the launcher to its scripts."""

import json
from pathlib import Path
from typing import Final

#: The file in the command's temporary folder that has this location.
NAME: Final = "journal.json"
#: The name of the folder with the journals, inside that of `--checkpoint`.
JOURNALS: Final = ".journal"


def save_place(journals: Path, temporary: Path) -> None:
    (temporary / NAME).write_text(json.dumps(str(journals)))


def load_place(temporary: Path) -> Path | None:
    """Return the absolute path of the folder with the journals, or None if the command needs no journal."""
    try:
        return Path(json.loads((temporary / NAME).read_text()))
    except OSError, ValueError:
        return None
