"""Finds the journal of a run. Several commands and working folders can share the folder of the journals."""

import os
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple
from zlib import crc32

from grapevine.scripts.runtime.file_access import disk
from grapevine.scripts.runtime.file_access.history import History
from grapevine.scripts.runtime.file_access.journal import FileJournal
from grapevine.scripts.runtime.file_access.paths import is_inside


class Run(NamedTuple):
    """What is known about a run before the script's first line.

    Attributes:
        journals: The folder of the journals.
        name: The id of the run, or a constant if the engine has none.
        is_resumed: Whether a journal of this name belongs to this run. None if only the first steps will show that.
        has_checkpoint: Whether this host has a checkpoint of the run.
    """

    journals: Path
    name: str
    is_resumed: bool | None = True
    has_checkpoint: bool = False

    def find_journal(self, history: History, words: Sequence[str], *, is_standby: bool) -> FileJournal | None:
        """Return the journal of this command, or else the newest one of its folder, because the arguments may have changed."""
        own = self._folder(history, words)
        similar = sorted(self.journals.glob(f"{own.stem}.*"), key=disk.modification_time, reverse=True)
        folder = next(filter(Path.is_dir, (own, *similar, self.journals / self.name)), None)  # the last is from 0.3.0
        return None if folder is None else FileJournal(folder, history.results.home, is_standby=is_standby)

    def new_journal(self, history: History, words: Sequence[str]) -> FileJournal:
        """Begin the journal of a new run, and delete those of earlier runs of this command."""
        own, home = self._folder(history, words), history.results.home
        for name in disk.names_in(self.journals):
            if name.partition(".")[2] in ("", own.name.partition(".")[2]):
                FileJournal(self.journals / name, home).discard()
        with suppress(OSError):  # so that the listing has it
            self.journals.mkdir(parents=True, exist_ok=True)
        journal = FileJournal(own, home)
        journal.begin_run(history.survey())
        journal.reach(0)
        return journal

    def empty_journal(self, history: History, words: Sequence[str]) -> FileJournal:
        """Begin a journal for a run whose start is unknown."""
        with suppress(OSError):
            self._folder(history, words).mkdir(0o700, parents=True)
        return FileJournal(self._folder(history, words), history.results.home)

    def _folder(self, history: History, words: Sequence[str]) -> Path:
        home = history.results.home
        where = "" if is_inside(self.journals, home) else str(home)  # a journal inside the folder moves with it
        keys = [f"{crc32(os.fsencode(each)):08x}" for each in (where, "\0".join(words))]
        return self.journals / ".".join([self.name, *keys])
