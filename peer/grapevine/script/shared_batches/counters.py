"""Reads and overwrites the Python numbers in a script's variables, such as its running loss or the counter of its early stopping.

Skipped steps have small placeholder batches, so a sum like `total += loss.item() * len(x)` is wrong in them. The script gets the numbers
of the run instead, at the same statement of the same step at which the run has recorded them."""

from __future__ import annotations

import ctypes
import sys
import time
from collections import deque
from collections.abc import Iterator, MutableMapping
from contextlib import contextmanager
from inspect import CO_OPTIMIZED
from threading import Thread
from types import FrameType
from typing import Any, Final, NamedTuple, TypedDict

import numpy
from torch import Tensor
from torch.utils.data import DataLoader, Dataset

from grapevine.script.state.read_keys import COMPREHENSIONS, is_user_file, read_key

#: The search does not enter a container of other objects that is longer than this, and visits at most MAX_OBJECTS objects.
MAX_ITEMS: Final = 64
MAX_OBJECTS: Final = 2000
#: Longer lists of floats are not copied.
MAX_FLOATS: Final = 100_000
_NUMBERS: Final = (int, float, numpy.integer, numpy.floating, numpy.bool_)
_FIELDS: Final = (*_NUMBERS, str, list, deque, type(None))


class SavedCounters(TypedDict):
    """The numbers of a script at one moment.

    Attributes:
        statement: Identifies the statement that the script was running.
        values: The numbers and the lists of floats that have changed since the first step, by their paths.
        local: The paths of those that may be a time stamp or the size of the present batch.
    """

    statement: str
    values: dict[str, Any]
    local: list[str]


class _Variable(NamedTuple):
    owner: Any
    name: Any
    value: Any


class Counters:
    """The numbers in the user's own functions and objects. Those that the training does not change, such as options, are left alone."""

    def __init__(self) -> None:
        self._first: dict[str, Any] = {}
        self._clocks_at_start = _clocks()

    def record_start(self) -> None:
        """Record the values before the training. Call this at the first step."""
        with _user_variables(writes=False) as roots:
            self._first = {path: _plain(each.value) for path, each in _search(roots)[0].items()}

    def save(self, max_floats: int = MAX_FLOATS) -> SavedCounters:
        """Return the present values. Lists with more than `max_floats` elements are left out."""
        with _user_variables(writes=False) as roots:
            variables, sizes = _search(roots)
        values = {
            path: _plain(value)
            for path, (_, _, value) in variables.items()
            if value is not None and (isinstance(value, _NUMBERS) or len(value) <= max_floats)
        }
        values = {path: value for path, value in values.items() if value is not None and value != self._first.get(path)}
        local = [path for path, value in values.items() if self._is_local(value, sizes)]
        return SavedCounters(statement=present_statement(), values=values, local=local)

    def restore(self, saved: SavedCounters) -> bool:
        """Overwrite the variables if the script runs the statement at which they were saved. Return whether it does."""
        if saved["statement"] != present_statement():
            return False
        with _user_variables(writes=True) as roots:
            variables, sizes = _search(roots)
            for path in saved["values"].keys() & variables.keys():
                if path not in saved["local"] or not self._is_local(_plain(variables[path].value), sizes):
                    _overwrite(variables[path], saved["values"][path])
        return True

    def _is_local(self, value: Any, sizes: set[int]) -> bool:
        """Return whether a value is a reading of this host's clock, or the length of one of the script's tensors."""
        if isinstance(value, float):
            return any(start <= value <= now for start, now in zip(self._clocks_at_start, _clocks(), strict=True))
        return type(value) is int and value in sizes


def present_statement() -> str:
    """Return a key for the statement that the user's code runs now."""
    frame = next(_user_frames(), None)
    return (frame and read_key("counters", frame)) or ""


def _clocks() -> tuple[float, ...]:
    return time.time(), time.monotonic(), time.perf_counter()


def _plain(value: Any) -> Any:
    """Return a copy that consists of Python's own types, or None for a list that has other elements than numbers."""
    if isinstance(value, list | deque):
        return [*map(float, value)] if all(isinstance(each, _NUMBERS) for each in value) else None
    return value.item() if isinstance(value, numpy.generic) else value


def _overwrite(variable: _Variable, saved: Any) -> None:
    owner, name, own = variable
    if isinstance(own, list | deque) != isinstance(saved, list) or _plain(own) == saved:
        return
    if not isinstance(saved, list):
        owner[name] = type(own)(saved) if isinstance(own, numpy.generic) else saved
    elif len(own) == len(saved):  # otherwise it has one element for each sample
        own.clear()
        own.extend(saved)


def _user_frames() -> Iterator[FrameType]:
    frame: FrameType | None = sys._getframe()
    while frame is not None:
        if is_user_file(frame.f_code.co_filename) and frame.f_code.co_name not in COMPREHENSIONS:
            yield frame
        frame = frame.f_back


@contextmanager
def _user_variables(*, writes: bool) -> Iterator[dict[str, MutableMapping[str, Any]]]:
    """Yield the variables of the user's running functions and of their modules, the outermost first."""
    frames = [*_user_frames()][::-1]
    roots: dict[str, MutableMapping[str, Any]] = {
        str(each.f_globals.get("__name__")): each.f_globals for each in frames
    }
    functions = [(each, each.f_locals) for each in frames if each.f_code.co_flags & CO_OPTIMIZED]
    roots |= {f"{frame.f_globals.get('__name__')}:{frame.f_code.co_name}": names for frame, names in functions}
    try:
        yield roots
    finally:
        # Before Python 3.13, `f_locals` is a copy. It must be written back, and would keep the tensors of this step alive.
        if sys.version_info < (3, 13):
            for frame, names in functions:
                if writes:
                    ctypes.pythonapi.PyFrame_LocalsToFast(ctypes.py_object(frame), ctypes.c_int(0))
                for name in [name for name, value in names.items() if issubclass(type(value), Tensor)]:
                    del names[name]


def _search(roots: dict[str, MutableMapping[str, Any]]) -> tuple[dict[str, _Variable], set[int]]:
    """Return the numbers, lists of floats and Nones that these variables reach, by their paths, and the lengths of all tensors there."""
    found: dict[str, _Variable] = {}
    sizes: set[int] = set()
    seen: set[int] = set()
    queue: deque[tuple[str, Any]] = deque(roots.items())
    while queue and len(seen) < MAX_OBJECTS:
        path, owner = queue.popleft()
        items = enumerate(owner) if isinstance(owner, list | tuple) else owner.items()
        for name, value in list(items):
            kind = type(value)
            if not isinstance(name, str | int) or str(name).startswith("__"):
                continue
            if issubclass(kind, Tensor):
                sizes.update(() if value.is_nested else value.shape[:1])
            elif value is None or _is_number(kind) or _is_float_list(value):
                if not isinstance(owner, tuple):
                    found[f"{path}/{name}"] = _Variable(owner, name, value)
            elif id(value) not in seen and (content := _content(value)) is not None:
                seen.add(id(value))
                queue.append((f"{path}/{name}", content))
    return found, sizes


def _is_number(kind: type) -> bool:
    return kind in (int, float, bool) or (issubclass(kind, numpy.generic) and issubclass(kind, _NUMBERS))


def _is_float_list(value: Any) -> bool:
    return (
        type(value) in (list, deque) and 0 < len(value) <= MAX_FLOATS and isinstance(value[-1], float | numpy.floating)
    )


def _content(value: Any) -> Any:
    """Return the list, tuple or dict with the variables inside an object, or None if the search must not enter it.

    Of a library's objects, it enters only plain records, such as an average meter. Others can have process ids or file descriptors."""
    kind = type(value)
    if issubclass(kind, dict | list | tuple):
        return value if len(value) <= MAX_ITEMS else None
    if issubclass(kind, type | Dataset | DataLoader | Thread) or not kind.__dictoffset__:
        return None
    attributes = object.__getattribute__(value, "__dict__")
    if is_user_file(getattr(sys.modules.get(kind.__module__), "__file__", None) or "<"):
        return attributes
    is_record = attributes and all(issubclass(type(each), _FIELDS) for each in attributes.values())
    return attributes if is_record and not kind.__module__.startswith("grapevine.") else None
