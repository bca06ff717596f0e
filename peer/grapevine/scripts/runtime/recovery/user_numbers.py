"""Finds the Python numbers, strings and containers in the user's running functions, their modules and their objects, and overwrites them.

The search looks at arbitrary objects, which other threads may change meanwhile. So it skips whatever raises an exception."""

import linecache
import re
import sys
from collections import defaultdict, deque
from collections.abc import Iterator, Mapping
from contextlib import contextmanager, suppress
from copy import copy
from inspect import CO_OPTIMIZED
from threading import Thread
from types import FrameType
from typing import Any, Final, NamedTuple

import numpy
from torch import Tensor, nn
from torch.utils.data import DataLoader, Dataset, Subset

from grapevine.scripts.runtime.recovery.framework_scores import framework_frames, framework_scores
from grapevine.scripts.runtime.recovery.number_roles import file_of, is_set_by_loop, number_roles
from grapevine.scripts.runtime.recovery.plain_containers import CONTAINERS
from grapevine.scripts.runtime.recovery.references import variables_of
from grapevine.scripts.runtime.state.read_keys import callers
from grapevine.system.user_code import is_user_file

#: The search does not enter a container of other objects that is longer than this, and visits at most MAX_OBJECTS objects.
MAX_ITEMS: Final = 64
MAX_OBJECTS: Final = 2000
#: A longer string counts as data. One in a list is restored with that list.
MAX_CHARACTERS: Final = 1000
_NUMBERS: Final = (int, float, numpy.integer, numpy.floating, numpy.bool_)
_FIELDS: Final = (*_NUMBERS, str, list, deque, type(None))
#: Matches `total += ...` and `total = total + ...`, also for an attribute or an item.
_ADDITION: Final = re.compile(r"""\s*([\w.\["'\]]+)\s*(?:\+=|=\s*\1\s*\+)""")


class Variable(NamedTuple):
    """A script variable, stored at `owner[name]`, whose value is a number, a string, None, or a list or tuple with floats."""

    owner: Any
    name: Any
    value: Any

    def plain(self) -> Any:
        """Return a copy of the value that JSON can encode, or None if there is none."""
        if not isinstance(self.value, list | deque | tuple):
            return self.value if type(self.value) is str else _plain(self.value)
        elements = [*map(_plain, copy(self.value))]
        return None if None in elements else elements

    def overwrite(self, new: Any) -> None:
        """Set the value. A numpy scalar keeps its type, and a list keeps its length."""
        own = self.value
        if isinstance(own, list | deque | tuple) != isinstance(new, list) or self.plain() == new:
            return
        with suppress(Exception):  # such as a frozen dict
            if not isinstance(own, list | deque):
                keeps_type = type(own) is tuple or (isinstance(own, numpy.generic) and type(own.item()) is type(new))
                self.owner[self.name] = type(own)(new) if keeps_type else new
            elif len(own) == len(new):  # otherwise it has one element for each sample
                own.clear()
                own.extend(new)


class _LoopAttributes(dict[str, Any]):
    """The attributes of a dataset that only the loop changes, such as a curriculum's level. The others belong to this process."""

    def __init__(self, dataset: type, attributes: dict[str, Any]) -> None:
        super().__init__({name: each for name, each in attributes.items() if is_set_by_loop(dataset, name)})
        self._attributes = attributes

    def __setitem__(self, name: str, value: Any) -> None:
        self._attributes[name] = value


class UserNumbers:
    """The variables with numbers and strings that are reachable from the given stack frames.

    Attributes:
        variables: All variables that the search has found, by their paths.
        containers: Those with a list, tuple, deque, set or dict, whatever it holds.
        tensors: The tensors and arrays outside of models, by their lengths and their paths.
    """

    def __init__(self, frames: dict[FrameType, dict[str, Any]]) -> None:
        self.variables: dict[str, Variable] = {}
        self.containers: dict[str, Variable] = {}
        self.tensors: dict[int, dict[str, Any]] = {}
        # the paths of the first dimension of all tensors and arrays, and of all dimensions of those in a model, by their sizes
        self._sizes = defaultdict[int, list[str]](list)
        trainers = [names.get("self") for frame, names in frames.items() if not is_user_file(frame.f_code.co_filename)]
        frames = {frame: names for frame, names in frames.items() if is_user_file(frame.f_code.co_filename)}
        self._frames = frames
        self._files = {frame.f_code.co_filename for frame in frames}  # and those of the classes of all searched objects
        roots: dict[str, Any] = {str(frame.f_globals.get("__name__")): frame.f_globals for frame in frames}
        for frame, names in frames.items():
            if names is not frame.f_globals:
                roots[f"{frame.f_globals.get('__name__')}:{frame.f_code.co_name}"] = names
        self._roots = {id(names) for names in roots.values()}
        self._search(roots)
        for path, owner, name in framework_scores(trainers):
            if (value := owner.get(name)) is None or _is_number(type(value)):
                self.variables[path] = Variable(owner, name, value)

    @property
    def times(self) -> set[str]:
        """The names of the variables that the script computes from its clock."""
        return number_roles(frozenset(self._files)).times

    def equal_sizes(self, path: str) -> list[str]:
        """Return the paths of the tensor dimensions and list lengths that a variable equals, and that it may describe.

        A running sum describes none. A count can only describe a list in its own object, as in a replay buffer."""
        variable, roles = self.variables[path], number_roles(frozenset(self._files))
        names = set(path.split("/")[-1 if isinstance(variable.owner, Mapping) else -2 :])
        if type(variable.value) is not int or names & (roles.sums - roles.counts):
            return []
        siblings = [] if id(variable.owner) in self._roots else _items(variable.owner)
        lists = [str(name) for name, value in siblings if type(value) in (list, deque) and len(value) == variable.value]
        return lists if names & roles.counts else lists + self._sizes[variable.value][:MAX_ITEMS]

    def unfinished_sums(self) -> set[str]:
        """Return the paths of the targets of running statements like `total += f()`, which would overwrite a restored value."""
        paths = set()
        for frame, names in self._frames.items():
            if found := _ADDITION.match(linecache.getline(frame.f_code.co_filename, frame.f_lineno or 0)):
                with suppress(Exception):
                    parts = re.findall(r"\w+", found[1])
                    owner = names if parts[0] in names else frame.f_globals
                    for part in parts[:-1]:
                        owner = _content(owner[part])
                    paths |= {
                        path for path, each in self.variables.items() if each.owner is owner and each.name == parts[-1]
                    }
        return paths

    def _search(self, roots: dict[str, Any]) -> None:
        seen: set[int] = set()
        queue = deque((path, names, False) for path, names in roots.items())
        while queue and len(seen) < MAX_OBJECTS:
            path, owner, is_in_model = queue.popleft()
            for name, value in _items(owner):
                with suppress(Exception):
                    kind = type(value)
                    if kind in CONTAINERS and not (isinstance(owner, tuple) or id(value) in self._roots):
                        self.containers[f"{path}/{name}"] = Variable(owner, name, value)
                    if issubclass(kind, Tensor | numpy.ndarray):
                        for dim, size in enumerate(value.shape if is_in_model else value.shape[:1]):
                            self._sizes[size].append(f"{path}/{name}/{dim}")
                            if not is_in_model:
                                self.tensors.setdefault(size, {})[f"{path}/{name}"] = value
                    elif _is_restorable(value, owner):
                        if not isinstance(owner, tuple):
                            self.variables[f"{path}/{name}"] = Variable(owner, name, value)
                    elif isinstance(owner, _LoopAttributes) and not (issubclass(kind, Dataset) or kind is dict):
                        continue  # its samples would exhaust the search
                    elif id(value) not in seen and (content := _content(value)) is not None:
                        seen.add(id(value))
                        if kind.__module__.partition(".")[0] not in sys.stdlib_module_names:
                            self._files.add(file_of(kind))
                        queue.append((f"{path}/{name}", content, is_in_model or issubclass(kind, nn.Module)))


@contextmanager
def user_numbers(*, writes: bool = False) -> Iterator[UserNumbers]:
    """Search the variables of this thread. With `writes`, they may be overwritten inside the `with` block."""
    stack = [*user_frames(), *framework_frames()][::-1]
    before = {frame: variables_of(frame) for frame in stack if frame.f_code.co_flags & CO_OPTIMIZED}
    frames = {frame: dict(before[frame]) if frame in before else frame.f_globals for frame in stack}
    yield UserNumbers(frames)
    for frame, old in before.items() if writes else ():
        frame.f_locals.update({name: value for name, value in frames[frame].items() if value is not old[name]})


def user_frames() -> Iterator[FrameType]:
    """Return the frames of the user's code in this thread, the innermost first."""
    return (each for each in callers() if is_user_file(each.f_code.co_filename))


def _items(owner: Any) -> list[tuple[str | int, Any]]:
    with suppress(Exception):
        if isinstance(owner, list | tuple):
            return [*enumerate(owner)]
        items = [*(dict.items(owner) if isinstance(owner, dict) else owner.items())]
        return [(name, value) for name, value in items if type(name) in (str, int) and not str(name).startswith("__")]
    return []


def _plain(value: Any) -> float | None:
    if not _is_number(type(value)):
        return None
    return value.item() if isinstance(value, numpy.generic) else value  # type: ignore[no-any-return]


def _is_number(kind: type) -> bool:
    if issubclass(kind, numpy.generic):
        return issubclass(kind, _NUMBERS) and kind not in (numpy.timedelta64, numpy.longdouble)
    return kind in (int, float, bool)


def _is_restorable(value: Any, owner: Any) -> bool:
    if (kind := type(value)) is str:
        return len(value) <= MAX_CHARACTERS and not isinstance(owner, list)
    is_record = kind is tuple and len(value) <= MAX_ITEMS and all(map(_is_number, map(type, value)))
    probes = value if is_record else [value[-1]] if kind in (list, deque) and value else ()
    return value is None or _is_number(kind) or any(issubclass(type(each), float | numpy.floating) for each in probes)


def _content(value: Any) -> Any:
    """Return the list, tuple or dict with the variables inside an object, or None if the search must not enter it.

    Of a library's objects, it enters only plain records, such as an average meter. Others can have process ids or file descriptors."""
    kind = type(value)
    if issubclass(kind, dict | list | tuple):
        return value if len(value) <= MAX_ITEMS else None
    if issubclass(kind, type | Tensor | Thread) or not kind.__dictoffset__:
        return None
    attributes = object.__getattribute__(value, "__dict__")
    if issubclass(kind, DataLoader | Subset):
        return {"dataset": attributes["dataset"]}
    if issubclass(kind, Dataset):
        return _LoopAttributes(kind, attributes)
    if is_user_file(file_of(kind)):
        return attributes
    is_record = attributes and all(issubclass(type(each), _FIELDS) for each in attributes.values())
    return attributes if is_record and not kind.__module__.startswith("grapevine.") else None
