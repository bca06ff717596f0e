"""Saves and restores the counters of a script, such as its running loss or the patience of its early stopping.

Skipped steps have small placeholder batches, so a sum like `total += loss.item() * len(x)` is wrong in them. The script gets the numbers
of the run instead, at the same statement of the same step at which the run has recorded them."""

import os
import weakref
from collections import deque
from collections.abc import Iterable
from contextlib import suppress
from tempfile import gettempdir
from typing import Any, Final, NamedTuple, NotRequired, TypedDict

import torch

from grapevine.checkpoints.encoding import Unsupported, decode, encode
from grapevine.scripts.runtime.recovery.plain_containers import MAPPINGS, leaves_of, merged
from grapevine.scripts.runtime.recovery.user_numbers import MAX_ITEMS, UserNumbers, user_frames, user_numbers
from grapevine.scripts.runtime.state.read_keys import read_key
from grapevine.scripts.runtime.state.scope import join_scope

#: Lists of floats up to this length are saved.
MAX_FLOATS: Final = 100_000
#: The log has the counters of each epoch, so it leaves out lists with more floats than this.
MAX_BRIEF_FLOATS: Final = 64


class SavedCounters(TypedDict):
    """The counters of a script at one moment.

    Attributes:
        statement: Identifies the statement that the script was running.
        values: The numbers, the strings and the lists of floats, by their paths.
        sizes: For each of them, the tensor dimensions and list lengths that it equals.
        containers: The encoded containers of numbers and strings. Only the state that ends a replay has them.
        host_specific: Replaces `sizes` in format 3: the paths of the numbers that equal any size.
    """

    statement: str
    values: dict[str, Any]
    sizes: NotRequired[dict[str, list[str]]]
    containers: NotRequired[dict[str, Any]]
    host_specific: NotRequired[list[str]]


class _First(NamedTuple):
    """A container when it was first seen.

    Attributes:
        mark: A hash of its content.
        keys: Those of a short dict, whose values may be options.
        tensors: Those that have had its length ever since, by their paths. If the script replaces one, both belong to its batch.
    """

    mark: int
    keys: frozenset[object]
    tensors: dict[str, weakref.ref[Any]]


class Counters:
    """Saves and restores the script's numbers, strings and containers that change during training. Options are left alone.

    Attributes:
        has_diverged: Whether a skipped evaluation had other results than in the run, so that the script may have taken another branch.
    """

    def __init__(self) -> None:
        self.has_diverged = False
        self._first_containers: dict[str, _First] = {}
        self._first_values: dict[str, Any] = {}
        self._changed: set[str] = set()
        self._corrections: dict[str, float] = {}

    def observe(self) -> None:
        """Record the first values of new variables. Call this early in each epoch, before its sums are complete."""
        with user_numbers() as numbers:
            self._changed_values(numbers, MAX_FLOATS)
            self._observe_containers(numbers)

    def save(self, *, is_brief: bool = False) -> SavedCounters:
        """Return the current counters. With `is_brief`, the only containers are short lists of floats."""
        with user_numbers() as numbers:
            values = self._changed_values(numbers, MAX_BRIEF_FLOATS if is_brief else MAX_FLOATS)
        sizes = {path: found for path in values if (found := numbers.equal_sizes(path))}
        saved = SavedCounters(statement=_present_statement(), values=values, sizes=sizes)
        if not is_brief:
            saved["containers"] = self._changed_containers(numbers)
        return saved

    def restore(self, saved: SavedCounters) -> bool:
        """Overwrite the counters if the script runs the statement at which they were saved. Return whether it does."""
        if saved["statement"] != _present_statement():
            return False
        self._changed.update(saved["values"])
        with user_numbers(writes=True) as numbers:
            # After another branch, the script's own paths name other checkpoints. The run's files are visible after the replay.
            unfinished, keeps_paths = numbers.unfinished_sums(), not (self.has_diverged and "containers" in saved)
            for path in saved["values"].keys() & numbers.variables.keys():
                variable, new = numbers.variables[path], saved["values"][path]
                own = variable.plain()
                if variable.name in numbers.times or _is_own_size(numbers, path, saved):
                    continue
                if _has_own_path([own], [new], keeps_folders=keeps_paths):
                    continue
                if path in unfinished and isinstance(own, int | float) and isinstance(new, int | float):
                    self._corrections[path] = new - own
                else:
                    variable.overwrite(new)
            for path, tree in saved.get("containers", {}).items():
                with suppress(Exception):  # such as a frozen dict, or a variable that the script lacks
                    self._restore_container(numbers, path, decode(tree, (), torch.device("cpu")))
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

    def _observe_containers(self, numbers: UserNumbers) -> None:
        unset = {path: each for path, each in numbers.variables.items() if each.value is None}
        for path, (_, _, value) in (unset | numbers.containers).items():
            equal = {} if value is None else numbers.tensors.get(len(value), {})
            with suppress(RuntimeError):  # another thread has resized it
                if (first := self._first_containers.get(path)) is None:
                    keys = frozenset(value if type(value) in MAPPINGS and len(value) <= MAX_ITEMS else ())
                    tensors = {name: weakref.ref(each) for name, each in equal.items()}
                    self._first_containers[path] = _First(hash(leaves_of(value)), keys, tensors)
                else:
                    for name in first.tensors.keys() - equal.keys():
                        del first.tensors[name]

    def _changed_containers(self, numbers: UserNumbers) -> dict[str, Any]:
        self._observe_containers(numbers)
        found = {}
        for path, (_, _, value) in numbers.containers.items() if join_scope() is None else ():
            with suppress(Unsupported, RuntimeError, KeyError):
                first = self._first_containers[path]
                is_of_batch = any(old() is not numbers.tensors[len(value)][name] for name, old in first.tensors.items())
                if (is_of_batch and type(value) in (list, tuple)) or (leaves := leaves_of(value)) is None:
                    continue
                if path in self._changed or hash(leaves) != first.mark:
                    self._changed.add(path)
                    found[path] = encode(value, lambda tensor: None)
        return found

    def _restore_container(self, numbers: UserNumbers, path: str, new: Any) -> None:
        owner, name, own = numbers.containers.get(path) or numbers.variables[path]
        if name in numbers.times or (leaves := leaves_of(own)) is None:
            return
        if _has_own_path(leaves, leaves_of(new) or (), keeps_folders=not self.has_diverged):
            return
        # The inventory resizes the lists with one element per sample, along with those of tensors. A few integers may be a shape.
        is_shape = len(leaves) <= MAX_ITEMS and all(type(each) is int for each in leaves)
        if type(own) in (list, tuple, deque) and (len(own) != len(new) or is_shape) and not self.has_diverged:
            return
        self._changed.add(path)
        first, kept = self._first_containers.get(path), set[object](numbers.times)
        if first is not None and len(new) <= MAX_ITEMS:  # these are restored as variables of their own
            kept |= {
                key
                for key in first.keys
                if any(f"{path}/{key}" in each for each in (numbers.variables, numbers.containers))
            }
        if (value := merged(own, new, kept, is_deep=not self.has_diverged)) is not own:
            owner[name] = value


def _is_own_size(numbers: UserNumbers, path: str, saved: SavedCounters) -> bool:
    """Return whether a variable equals the same size here as in the run, like `n` after `n = len(x)`. It must then keep its value."""
    own = numbers.equal_sizes(path)
    if "sizes" not in saved:
        return bool(own) and path in saved["host_specific"]
    return not set(own).isdisjoint(saved["sizes"].get(path, ()))


def _has_own_path(own: Iterable[object], new: Iterable[object], *, keeps_folders: bool) -> bool:
    """Return whether there is a temporary file, or with `keeps_folders` a path in a folder that the run lacks, as with a time stamp."""
    folders, others = ({os.path.dirname(each) for each in values if isinstance(each, str)} for values in (own, new))
    return gettempdir() in folders or (keeps_folders and any(map(os.path.isdir, folders - others)))


def _present_statement() -> str:
    """Return a key for the statement that the user's code runs now."""
    frame = next(user_frames(), None)
    return (frame and read_key("counters", frame)) or ""
