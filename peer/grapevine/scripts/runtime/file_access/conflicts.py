"""Keeps the files that something else has written while the run was interrupted."""

import hashlib
import os
from contextlib import suppress
from pathlib import Path

from grapevine.scripts.runtime.file_access import disk
from grapevine.scripts.runtime.file_access.history import History
from grapevine.scripts.runtime.file_access.withheld import Withheld
from grapevine.system.own_process import print_warning


class Conflicts:
    """Keeps both versions of a file. The script needs the name while it runs, so the foreign version gets it back at the end."""

    def __init__(self, history: History, withheld: Withheld) -> None:
        self._history, self._withheld = history, withheld
        self._aside: dict[Path, Path] = {}

    def set_aside(self, path: Path) -> None:
        """Keep a foreign file that the script is about to replace or move."""
        if path in self._aside:
            return
        disk.put(path, aside := disk.backup_name(path))
        self._aside[path] = aside
        if self._history.journal:
            self._history.journal.add("set aside", path, aside.name)
        self._withheld.cover(aside, None)
        name = self._history.name
        print_warning(
            f"{name(path)} was changed outside this run; that version is in {name(aside)} until the script ends"
        )

    def spare(self, path: Path) -> None:
        """Hide a foreign file instead of deleting it."""
        self._withheld.cover(path, None)
        print_warning(f"{self._history.name(path)} is not deleted, because it was changed outside this run")

    def move_folder(self, path: Path) -> None:
        """Rename a deleted folder that the script is about to replace, if it still has foreign files."""
        if disk.is_folder(path) and any(map(self._history.is_foreign, disk.tree(path))):
            path.rename(aside := disk.backup_name(path))
            self._withheld.cover(aside, None)
            print_warning(f"{self._history.name(aside)} has files that were changed outside this run")

    def restore(self) -> None:
        """Give the foreign files their names back, also those that a killed process has set aside."""
        history, journal = self._history, self._history.journal
        for path, aside in [*journal.aside.items()] if journal else ():
            if not history.is_foreign(path):
                self._aside.setdefault(path, aside)
        while self._aside:
            path, aside = self._aside.popitem()
            if journal:
                journal.add("set aside", path)
            with suppress(OSError):
                if not os.path.lexists(path) or _digest(path) == _digest(aside):
                    aside.replace(path)
                    continue
                history.labels.see_move(path, aside)
                history.see_saved(aside, disk.modification_time(path))
                disk.exchange(path, aside)
                print_warning(
                    f"this run's version of {history.name(path)} is in {history.name(aside)}, because the file was changed outside this run"
                )


def _digest(path: Path) -> bytes:
    with path.open("rb") as file:
        return hashlib.file_digest(file, "sha256").digest()
