"""Remembers the processes that have missed the end of a run, in a private file of the user.

Such a process may train on when it wakes. To the peers of the next run, it would look like a survivor from which they must copy the state.
"""

from collections.abc import Collection
from contextlib import suppress
from typing import Final

from grapevine.checkpoints.notes import read_note, write_note
from grapevine.members.run_id import RunId
from grapevine.security.secret import state_folder

#: The file keeps this many of the latest processes.
MAX_SLEEPERS: Final = 1024
FILE: Final = "sleepers.json"


def recall_sleepers() -> list[int]:
    note = read_note(state_folder() / FILE)
    return [each for each in note if isinstance(each, int)] if isinstance(note, list) else []


def keep_out_sleepers(run_id: RunId) -> None:
    if not run_id.tokens:  # otherwise checkpoints continue a run, whose sleepers may return
        run_id.sleepers = {*recall_sleepers()}


def remember_sleepers(processes: Collection[int]) -> None:
    if processes:
        with suppress(OSError):  # the id of the next run still keeps them out, once it has begun
            state_folder().mkdir(mode=0o700, parents=True, exist_ok=True)
            write_note(state_folder() / FILE, [*dict.fromkeys((*recall_sleepers(), *processes))][-MAX_SLEEPERS:])
