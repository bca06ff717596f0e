"""The plain values that the training has changed in a task and its model, such as a step counter, a dropout rate or `requires_grad`.

A plain value is a number, a flag, a string, None, a member of an enum, or a small list, tuple, set or deque of these. Its path leads
through attributes, dicts and lists. A value is state if it differs from the result of the task's setup, so constants and options are in no
checkpoint and no message. These changes are no state:

- a `per_host` option, and any value that contains its text,
- the key of a cache whose content can't be saved (cache_keys.py), because it would describe a content that is missing.

Loading only stores plain values in objects that exist. It calls no setter, and hides no method.
"""

import inspect
import json
import os
from collections import deque
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from enum import Enum
from typing import Any, Final, NamedTuple

import numpy as np
import torch
from torch import Tensor, nn

from grapevine.checkpoints.encoding import Unsupported, decode, encode
from grapevine.checkpoints.registered import Registry
from grapevine.options.plug_in_options import declarations
from grapevine.training.model.cache_keys import is_cache_key
from grapevine.training.model.references import has_state
from grapevine.training.model.rollback import refill
from grapevine.training.task import Task
from grapevine.training.torch_internals import BUFFERS, CHILDREN, PARAMETERS
from grapevine_topology.declared_option import DeclaredOption

#: A container with more items is data. Nested containers count together.
MAX_ITEMS: Final = 1000
#: The longest encoding of one value, and of the whole state, in characters.
MAX_VALUE_CHARS, MAX_CHARS = 1 << 16, 1 << 22
#: The longest path.
MAX_DEPTH: Final = 64

#: Who has written a value last: a hook, which a replay calls again, or other code.
HOOK, TRAINING = "hook", "training"

_SCALARS: Final = (bool, int, float, type(None))
_SEQUENCES: Final = (list, tuple, set, frozenset, deque)
_OF_TORCH: Final = (CHILDREN, BUFFERS, PARAMETERS)  # the plain value of a parameter is `requires_grad`
_OF_MODULE: Final = vars(nn.Module()).keys() - {"training", *_OF_TORCH}
_OF_TASK: Final = frozenset(vars(Task))
_DICT: Final = json.dumps(encode({}, id))
_ABSENT: Final = ""
_UNKNOWN: Final = object()

type Path = tuple[str | int, ...]


class Entry(NamedTuple):
    """One changed value. Its `text` is JSON, or "" if it was deleted. A public one reveals nothing of the data."""

    path: Path
    text: str
    writer: str = TRAINING
    is_public: bool = False


class Scan(NamedTuple):
    """All that a search has found, by path. A plain value is a text, and any other one a tuple that changes if it is replaced."""

    values: dict[Path, object]
    owners: dict[Path, Any]


class PlainState:
    """Saves and loads the plain values. The caller keeps other threads from changing them during a load.

    Args:
        views: The trainable parameters that the optimizer gets in place of the module's, with their names.
        registry, optimizers: These objects have their own way to be saved.
        progress: See `FlatModel`.

    Attributes:
        reported: The entries that a gradient process has reported, as from `to_text`.
        to_send: Those that were loaded since its last request, or None.
    """

    def __init__(
        self,
        task: Task | None,
        module: nn.Module,
        views: Collection[tuple[str, Tensor]],
        registry: Registry,
        optimizers: Collection[object],
        progress: Sequence[int],
    ) -> None:
        self._task, self._module, self._views = task, module, views
        self._registry, self._optimizers, self._progress = registry, optimizers, progress
        options = {} if task is None else declarations(type(task), DeclaredOption)
        per_host = [name for name, option in options.items() if option.per_host]
        self._hidden = _OF_TASK.union(per_host)
        self._secrets = [json.dumps(text)[1:-1] for name in per_host for text in _texts_in(getattr(task, name))]
        self._frozen = {id(each) for each in module.parameters() if not each.requires_grad}
        self._initial = self.scan().values
        self._of_hooks: dict[Path, object] = {}
        self.reported = ""
        self.to_send: str | None = None

    # the search

    def scan(self) -> Scan:
        groups = [group for each in self._optimizers for group in getattr(each, "param_groups", ())]
        others = [*self._registry.objects.values(), *self._optimizers, *groups]
        others += [getattr(each, "param_groups", None) for each in self._optimizers]
        found, seen = Scan({}, {}), {*map(id, others)} - {id(self._module)}
        seen.add(id(self._task))  # a layer may refer to the task
        self._visit(("model",), self._module, found, seen)
        seen.discard(id(self._task))
        self._visit(("task",), self._task, found, seen)
        return found

    def _visit(self, path: Path, value: Any, found: Scan, seen: set[int]) -> None:
        if (text := _text_of(value)) is not None:
            found.values[path] = text
        elif isinstance(value, Tensor):
            is_parameter = path[-2] == PARAMETERS
            found.values[path] = json.dumps(value.requires_grad) if is_parameter else (Tensor, id(value))
        elif id(value) in seen or len(path) == MAX_DEPTH or (items := self._items(value)) is None:
            found.values[path] = type(value), id(value)
        else:
            seen.add(id(value))
            found.values[path], found.owners[path] = _DICT if isinstance(value, dict) else (type(value),), value
            for key, each in items:
                self._visit((*path, key), each, found, seen)

    def _items(self, value: Any) -> list[tuple[Any, Any]] | None:
        """Return the parts of an object with their keys, or None if the search does not enter it."""
        if isinstance(value, dict):
            items = [*dict.items(value)] if len(value) <= MAX_ITEMS else None
            return items if items is None or all(type(key) in (str, int) for key, _ in items) else None
        if isinstance(value, list | tuple):
            return [*enumerate(value)] if len(value) <= MAX_ITEMS else None
        if isinstance(value, torch.optim.Optimizer) or not (has_state(type(value)) and hasattr(value, "__dict__")):  # type: ignore[arg-type]
            return None
        return [(key, each) for key, each in [*vars(value).items()] if not self._is_hidden(value, key)]

    def _is_hidden(self, owner: object, key: object) -> bool:
        of_owner = self._hidden if owner is self._task else _OF_MODULE if isinstance(owner, nn.Module) else ()
        return not isinstance(key, str) or key in of_owner or key.startswith("__")

    # saving

    def changes(self, since: Mapping[Path, object] | None = None, also: Collection[Path] = ()) -> list[Entry]:
        """Return the plain values that differ from those of an earlier `scan`, or else of the setup. A dict precedes its items."""
        before, (values, owners) = self._initial if since is None else since, self.scan()
        changed = {path: value for path, value in values.items() if value != before.get(path) or path in also}
        changed |= {path: _ABSENT for path in (*before, *also) if path not in values and path[:-1] in owners}
        lost: dict[Path, set[object]] = {}
        for path, value in changed.items():
            if not isinstance(value, str):
                is_of_layer = len(path) > 2 and path[-2] in _OF_TORCH
                lost.setdefault(path[: -1 - is_of_layer], set()).add(path[-1])
        entries, size = [], 0
        for path, text in changed.items():
            if not isinstance(text, str) or not self._may_hold(owner := owners.get(path[:-1]), path):
                continue
            # A dict's owner may keep the content of a cache in it, and the key beside it.
            names = lost.get(path[:-1], set()) | {each[-1] for each in lost if each[:-1] == path[:-1]}
            is_key = bool(lost.get(path[:-1])) if isinstance(owner, dict) else is_cache_key(owner, path[-1], names)
            whole = json.dumps(path) + text
            if is_key or self._has_secret(path, text, owners) or size + 2 * len(whole) + 40 > MAX_CHARS:
                continue
            size += 2 * len(whole) + 40
            writer = HOOK if self._of_hooks.get(path) == text else TRAINING
            entries.append(Entry(path, text, writer, self._is_public(owner, path, text)))
        return entries

    def _has_secret(self, path: Path, text: str, owners: Mapping[Path, object]) -> bool:
        """Return whether a value or one of its dict keys contains the text of a `per_host` option."""
        keys = [
            key for i, key in enumerate(path) if isinstance(owners.get(path[:i]), dict) and path[i - 1] not in _OF_TORCH
        ]
        strings = json.dumps([key for key in keys if isinstance(key, str)]) + text * ('"' in text)
        return any(each in strings for each in self._secrets)

    def save(self) -> list[Entry]:
        """Return the state."""
        return self.changes(also={*self._of_hooks})

    def _may_hold(self, owner: Any, path: Path) -> bool:
        """Return whether a plain value may be stored at this place of an object."""
        if isinstance(owner, dict):
            return path[-2] not in (CHILDREN, BUFFERS)
        if isinstance(owner, list):
            return isinstance(path[-1], int) and 0 <= path[-1] < len(owner)
        if owner is None or isinstance(owner, tuple) or self._is_hidden(owner, path[-1]):
            return False
        of_class = inspect.getattr_static(type(owner), str(path[-1]), None)
        is_code = callable(of_class) or (hasattr(of_class, "__get__") and not isinstance(of_class, DeclaredOption))
        return not is_code and path[-1] not in _OF_TORCH

    def _is_public(self, owner: object, path: Path, text: str) -> bool:
        """Return whether a value is `requires_grad`, the mode of a layer, or a count of the optimizer steps."""
        if path[-2] == PARAMETERS or (isinstance(owner, nn.Module) and path[-1] == "training"):
            return True
        with suppress(ValueError):
            return 0 < self._progress[0] == int(text) - int(str(self._initial.get(path, 0)))
        return False

    @contextmanager
    def setting_up(self) -> Iterator[None]:
        """Let a `with` block set constants. It does not overwrite the state."""
        state, before = self.changes(), self.scan().values
        yield
        after = self.scan().values
        kept = {path: value for path, value in self._initial.items() if path in after or path not in before}
        self._initial = kept | {path: value for path, value in after.items() if value != before.get(path)}
        self.apply(state)

    @contextmanager
    def in_hooks(self) -> Iterator[None]:
        """Note the values that the hooks in a `with` block set."""
        before = self.scan().values
        yield
        self._of_hooks |= {each.path: each.text for each in self.changes(before)}

    def forget_hooks(self) -> None:
        self._of_hooks = {}

    def _reset(self) -> None:
        """Undo the changes of the training, but not those of the hooks."""
        former = ((each.path, self._initial.get(each.path, _ABSENT)) for each in self.save() if each.writer != HOOK)
        self.apply([Entry(path, text) for path, text in former if isinstance(text, str)])

    # loading

    def load(self, entries: Collection[Entry], *, replaces: bool = False) -> None:
        """Load a result of `save`. If it `replaces` this state, the other values that the training has changed are reset first."""
        if replaces:
            self._reset()
        if replaces or entries:
            self.reported, self.to_send = "", to_text(entries)
        self.apply(entries)
        self._of_hooks |= {each.path: each.text for each in entries if each.writer == HOOK}

    def apply(self, entries: Collection[Entry]) -> None:
        """Store values. One that has no place in this task is skipped, because the code may have changed."""
        if not entries:
            return
        owners = self.scan().owners
        for path, text, *_ in entries:
            if not self._may_hold(owner := owners.get(path[:-1]), path):
                continue
            place: Any = owner if isinstance(owner, dict | list) else vars(owner)
            key: Any = path[-1]
            live = place[key] if isinstance(place, list) else dict.get(place, key)
            if path[-2] == PARAMETERS:
                self._set_trainable(live, text == "true")
            elif text == _ABSENT:
                if isinstance(place, dict) and _is_replaceable(live):
                    place.pop(key, None)
            elif text == _DICT and _is_replaceable(live):
                place[key] = owners[path] = live if isinstance(live, dict) else {}
            elif _is_replaceable(live) or text == "null":
                default = inspect.getattr_static(type(owner), str(key), None)
                value = _value_of(text, default if live is None else live)
                if type(live) is type(value) and type(live) in (list, set, deque) and _text_of(live) is not None:
                    refill(live, value)  # another attribute may refer to it
                elif value is not _UNKNOWN:
                    place[key] = value

    def _set_trainable(self, param: object, flag: bool) -> None:
        if isinstance(param, Tensor) and param.is_floating_point() and param.is_leaf and id(param) not in self._frozen:
            param.requires_grad_(flag)
            for name, view in self._views:
                if view.requires_grad != flag and self._module.get_parameter(name) is param:
                    view.requires_grad_(flag)


def _is_replaceable(live: object) -> bool:
    return isinstance(live, (dict, *_SEQUENCES)) or _text_of(live) is not None


def _texts_in(value: object) -> list[str]:
    if isinstance(value, (Mapping, *_SEQUENCES)):
        return [text for each in (value.values() if isinstance(value, Mapping) else value) for text in _texts_in(each)]
    # A text such as "." or "1" is a part of many values that have nothing to do with it.
    return [text] if isinstance(value, str | os.PathLike) and len(text := str(value)) > 3 else []


def _text_of(value: Any) -> str | None:
    """Return the encoding of a plain value, or None."""
    if type(value) in _SCALARS:
        with suppress(ValueError):  # an integer with thousands of digits
            return json.dumps(value)
    elif isinstance(value, Enum):
        return json.dumps(["enum", value.name, None])
    elif isinstance(value, (str, np.generic, *_SEQUENCES)) and _is_small_and_plain(value):
        with suppress(Unsupported, ValueError, RuntimeError):  # a pass may be changing it
            return text if len(text := json.dumps(encode(value, id))) <= MAX_VALUE_CHARS else None
    return None


def _is_small_and_plain(value: object) -> bool:
    pending = [value]
    for each in pending:
        if isinstance(each, (dict, *_SEQUENCES)):
            if len(pending) + len(each) > MAX_ITEMS + 1:
                return False
            pending += [*each, *each.values()] if isinstance(each, dict) else [*each]
        elif not isinstance(each, (*_SCALARS, str, np.generic)) or (
            isinstance(each, str) and len(each) > MAX_VALUE_CHARS
        ):
            return False
    return True


def _value_of(text: str, like: object) -> Any:
    """Decode a text. The member of an enum is taken from the class of `like`."""
    match tree := json.loads(text):
        case ["enum", str(name), None]:
            return type(like).__members__.get(name, _UNKNOWN) if isinstance(like, Enum) else _UNKNOWN
    if _text_of(value := decode(tree, [], torch.device("cpu"))) is None:
        return _UNKNOWN
    return value


def name_of(path: Path) -> str:
    """Return a path as the code of a task would write it."""
    root, *keys = (str(key) for key in path if key not in (CHILDREN, PARAMETERS))
    return ".".join(["self" if root == "task" else root, *keys, *["requires_grad"] * (path[-2] == PARAMETERS)])


def to_text(entries: Collection[Entry]) -> str:
    return json.dumps([*entries], separators=(",", ":")) if entries else ""


def from_text(text: object) -> list[Entry]:
    """Return the entries of `to_text`. Raises ValueError."""
    if not isinstance(text, str) or len(text) > 2 * MAX_CHARS:  # a gradient process adds its own entries
        raise ValueError("its plain values are too large")
    entries = []
    try:
        for each in json.loads(text or "[]"):
            match each:
                case [[_, _, *_] as path, str(value), "hook" | "training" as writer, bool(is_public)] if (
                    all(type(key) in (str, int) for key in path) and len(value) <= MAX_VALUE_CHARS
                ):
                    _value_of(value or "null", None)
                    entries.append(Entry((*path,), value, writer, is_public))
                case _:
                    raise TypeError
    except TypeError, LookupError, RecursionError, ArithmeticError, AttributeError:
        raise ValueError("its plain values are invalid") from None
    return entries


def selected_values(state: Mapping[str, Any], keeps: Callable[[Entry], bool]) -> dict[str, Any]:
    """Return the state of a replica with only some of its plain values. Raises ValueError."""
    if "plain" not in state:
        return {**state}
    return {**state, "plain": to_text([*filter(keeps, from_text(state["plain"]))])}
