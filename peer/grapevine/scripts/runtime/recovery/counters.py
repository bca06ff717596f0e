"""Saves and restores the counters of a script, such as its running loss or the patience of its early stopping.

Skipped steps have small placeholder batches, so a sum like `total += loss.item() * len(x)` is wrong in them. The script gets the numbers
of the run instead, at the same statement of the same step at which the run has recorded them."""

import os
from collections import deque
from tempfile import gettempdir
from typing import Any, Final, NotRequired, TypedDict

from grapevine.scripts.runtime.recovery.user_numbers import UserNumbers, user_frames, user_numbers
from grapevine.scripts.runtime.state.read_keys import read_key

#: Lists of floats up to this length are saved.
MAX_FLOATS: Final = 100_000


class SavedCounters(TypedDict):
    """The counters of a script at one moment.

    Attributes:
        statement: Identifies the statement that the script was running.
        values: The numbers, the strings and the lists of floats, by their paths.
        sizes: For each of them, the tensor dimensions and list lengths that it equals.
        host_specific: Replaces `sizes` in format 3: the paths of the numbers that equal any size.
    """

    statement: str
    values: dict[str, Any]
    sizes: NotRequired[dict[str, list[str]]]
    host_specific: NotRequired[list[str]]


class Counters:
    """Saves and restores the script's numbers and strings that change during training. Constants, such as options, are left alone."""

    def __init__(self) -> None:
        self._first_values: dict[str, Any] = {}
        self._changed: set[str] = set()
        self._corrections: dict[str, float] = {}

    def observe(self) -> None:
        """Record the first values of new variables. Call this early in each epoch, before its sums are complete."""
        with user_numbers() as numbers:
            self._changed_values(numbers, MAX_FLOATS)

    def save(self, max_floats: int = MAX_FLOATS) -> SavedCounters:
        """Return the current counters. Lists with more than `max_floats` elements are left out."""
        with user_numbers() as numbers:
            values = self._changed_values(numbers, max_floats)
        sizes = {path: found for path in values if (found := numbers.equal_sizes(path))}
        return SavedCounters(statement=_present_statement(), values=values, sizes=sizes)

    def restore(self, saved: SavedCounters) -> bool:
        """Overwrite the counters if the script runs the statement at which they were saved. Return whether it does."""
        if saved["statement"] != _present_statement():
            return False
        self._changed.update(saved["values"])
        with user_numbers(writes=True) as numbers:
            unfinished = numbers.unfinished_sums()
            for path in saved["values"].keys() & numbers.variables.keys():
                variable, new = numbers.variables[path], saved["values"][path]
                own = variable.plain()
                if numbers.is_time(path) or _is_own_size(numbers, path, saved) or _is_own_path(own, new):
                    continue
                if path in unfinished and isinstance(own, int | float) and isinstance(new, int | float):
                    self._corrections[path] = new - own
                else:
                    variable.overwrite(new)
        return True

    def correct_sums(self) -> None:
        """Complete a restore inside a statement like `total += train_step(x, y)`. Call this after that statement."""
        if not self._corrections:
            return
        corrections, self._corrections = self._corrections, {}
        with user_numbers(writes=True) as numbers:
            for path in corrections.keys() & numbers.variables.keys():
                variable = numbers.variables[path]
                if isinstance(own := variable.plain(), int | float) and own:  # with 0, the script has reset it
                    variable.overwrite(own + corrections[path])

    def _changed_values(self, numbers: UserNumbers, max_floats: int) -> dict[str, Any]:
        values = {}
        for path, variable in numbers.variables.items():
            if isinstance(variable.value, list | deque) and len(variable.value) > max_floats:
                continue
            value = variable.plain()
            if self._first_values.setdefault(path, value) != value:
                self._changed.add(path)
            if path in self._changed and value is not None:
                values[path] = value
        return values


def _is_own_size(numbers: UserNumbers, path: str, saved: SavedCounters) -> bool:
    """Return whether a variable equals the same size here as in the run, like `n` after `n = len(x)`. It must then keep its value."""
    own = numbers.equal_sizes(path)
    if "sizes" not in saved:
        return bool(own) and path in saved["host_specific"]
    return not set(own).isdisjoint(saved["sizes"].get(path, ()))


def _is_own_path(own: object, new: object) -> bool:
    """Return whether a string is a temporary file, or a path in another folder than in the run, such as one with a time stamp."""
    folder = os.path.dirname(own) if isinstance(own, str) else ""
    return os.path.isdir(folder) and (folder != os.path.dirname(str(new)) or folder == gettempdir())


def _present_statement() -> str:
    """Return a key for the statement that the user's code runs now."""
    frame = next(user_frames(), None)
    return (frame and read_key("counters", frame)) or ""
