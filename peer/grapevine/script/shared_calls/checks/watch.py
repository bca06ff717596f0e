"""Detects and undoes the side effects of a forward pass on Python objects.

It watches the attributes of the modules, the containers and objects in them, and the global and closure variables that the script's
own modules refer to. A change to a global number is tolerated, because scripts count forward passes that way. The shardability
check restores such a counter, and verifies that the outputs don't depend on it.
"""

from __future__ import annotations

import random
import sys
from collections import deque
from collections.abc import Collection, Hashable, Iterable, Sequence
from contextlib import suppress
from contextvars import copy_context
from functools import cache, lru_cache, partial
from itertools import chain, compress, filterfalse
from types import CellType, CodeType, FunctionType, MethodType, ModuleType
from typing import Any, Final, cast

import numpy
from torch import Tensor, nn

from grapevine.script.daemon_connection import ClusterError
from grapevine.script.shared_calls.checks.containers import ContainerSnapshot, is_renewed, is_same
from grapevine.script.shared_calls.checks.contents import KINDS, ContentSnapshot
from grapevine.script.shared_calls.tensors.trees import PLAIN
from grapevine.script.user_code import is_user_code
from grapevine.system.exit_codes import ExitCode
from grapevine.system.torch_internals import hooks_of, own_buffers, own_children, own_parameters

#: Containers are watched down to MAX_DEPTH. For those with more than MAX_ITEMS items, only the length is watched.
MAX_DEPTH: Final = 3
MAX_ITEMS: Final = 2000
MAX_CLASSES: Final = 1024
#: The layers of this package keep scratch values of their kernels in objects, and replace them in each call.
SCRATCH: Final = "bitsandbytes."
CANNOT_UNDO: Final = (
    "the model modified a parameter or a large buffer during a sharded forward pass, and Grapevine can't undo that; "
    "make this change outside the forward pass, or use --split loader"
)
_CONTAINERS: Final = (dict, list, set, deque)
_FLAG_TYPES: Final = frozenset({bool, int, float, str, type(None)})
_MISSING: Final = object()
#: The attributes that each module has.
_USUAL: Final = frozenset(vars(nn.Module()))


class StateWatcher:
    """A snapshot of the Python state that a forward pass can reach.

    Args:
        layers: The modules to watch.
        changing: Tensors that may change, such as running statistics.
        objects: Additional objects to watch, such as a trainer.
        ignored: The attributes of these objects that may change.
    """

    def __init__(
        self,
        layers: Sequence[nn.Module],
        changing: Iterable[Tensor] = (),
        objects: Sequence[object] = (),
        ignored: Collection[str] = (),
    ) -> None:
        self._dicts: list[Any] = []
        self._collections: list[Any] = []
        self._lengths: list[tuple[Any, int]] = []
        self._variables: list[tuple[dict[str, Any] | CellType, str, Any]] = [
            (vars(each), name, value) for each in objects for name, value in vars(each).items() if name not in ignored
        ]
        self._num_attributes = len(self._variables)
        self._held: list[Any] = [random, numpy.random]
        self._functions: set[FunctionType] = set()
        self._seen = {id(each) for each in changing}
        self._add_layers(layers)
        for _, _, value in self._variables[: self._num_attributes]:
            self._add(value, 1)
        for value in copy_context().values():  # transformers collects the results of inner layers there
            if isinstance(value, _CONTAINERS):
                self._add(value, 1)
        for cls in {type(each) for each in (*layers, *objects)}:
            self._add_class(cls, 0)
        self._contents = ContentSnapshot(self._held)
        self._script_layers = [each for each in layers if _script_classes(cast(type, type(each)))]
        self._containers = ContainerSnapshot(self._dicts, self._collections)

    def _add_layers(self, layers: Sequence[nn.Module]) -> None:
        """Watch the parameters, buffers, children, hooks and attributes of modules."""
        holders: list[Any] = [*map(own_parameters, layers), *map(own_buffers, layers)]
        tables = chain(holders, map(own_children, layers), chain.from_iterable(map(hooks_of, layers)))
        self._dicts += [each for each in tables if isinstance(each, dict)]  # the containers of TorchScript are no dicts
        for layer in layers:
            self._add_attributes(layer, _USUAL, 0)
        for holder in filter(None, holders):
            for tensor in holder.values():
                self._add(tensor, 2)

    def _add_class(self, cls: type, depth: int) -> None:
        """Watch the attributes and methods of a class that the script defines, except its constructor."""
        for each in _script_classes(cls):
            for name, value in vars(each).items():
                if isinstance(value, (*_CONTAINERS, *KINDS)) and not name.startswith("__"):
                    self._add(value, 1)
                elif name != "__init__":
                    method = getattr(value, "__wrapped__", value)
                    if isinstance(method, FunctionType):
                        self._add_variables(method, depth)

    def _add_attributes(self, owner: object, skipped: Collection[str], depth: int) -> None:
        """Watch an object's `__dict__`, and the contents of its attributes except those in `skipped`."""
        attributes = vars(owner)
        self._dicts.append(attributes)
        for name in filterfalse(skipped.__contains__, attributes):
            value = attributes[name]
            if type(value) not in _FLAG_TYPES:
                self._add(value, depth + 1)

    def _add(self, value: Any, depth: int) -> None:
        """Watch a value, and recursively what it contains."""
        if _is_skipped(cast(type, type(value))) or id(value) in self._seen or depth > MAX_DEPTH:
            return
        self._seen.add(id(value))
        if isinstance(value, KINDS):
            self._held.append(value)
        elif isinstance(value, FunctionType):
            self._add_variables(value, depth)
        elif isinstance(value, partial):
            for each in (value.func, *value.args):
                self._add(each, depth)
        elif isinstance(value, MethodType):
            self._add(value.__func__, depth)
        elif isinstance(value, type):
            self._add_class(value, depth)
        elif isinstance(value, (*_CONTAINERS, tuple)):
            if len(value) > MAX_ITEMS:
                self._lengths.append((value, len(value)))
                return
            if isinstance(value, dict):
                self._dicts.append(value)
            elif not isinstance(value, tuple):
                self._collections.append(value)
            for item in list(value.values() if isinstance(value, dict) else value):
                self._add(item, depth + 1)
        elif isinstance(value, ModuleType) or not (depth == 1 or _script_classes(cast(type, type(value)))):
            return
        elif isinstance(getattr(value, "__dict__", None), dict):
            self._add_attributes(value, (), depth)

    def _add_variables(self, function: FunctionType, depth: int) -> None:
        """Watch the global and closure variables that a function of the script uses, including those of the functions that it calls."""
        if function in self._functions or depth > MAX_DEPTH or not is_user_code(function.__code__.co_filename):
            return
        self._functions.add(function)
        names = _names(function.__code__)
        spaces = [function.__globals__]
        modules = (each for each in map(function.__globals__.get, names) if type(each) is ModuleType)
        spaces += [vars(each) for each in modules if (file := vars(each).get("__file__")) and is_user_code(file)]
        places: list[tuple[Any, str]] = [(space, name) for space in spaces for name in names if name in space]
        for place, name in (*places, *zip(function.__closure__ or (), function.__code__.co_freevars, strict=True)):
            value = _read(place, name)
            self._variables.append((place, name, value))
            if isinstance(value, FunctionType):
                self._add_variables(value, depth + 1)
            else:
                self._add(value, 1)

    def switches(self, arguments: Iterable[object], counters: Collection[str]) -> int:
        """Return a hash of the flags in the watched state and in these arguments: booleans, strings, and which numbers are zero.

        A model often takes another branch if one of them changes. The variables named in `counters` are left out.
        """
        attributes = self._containers.values
        values = (*arguments, *attributes, *[value for _, name, value in self._variables if name not in counters])
        options = compress(values, map(_FLAG_TYPES.__contains__, map(type, values)))
        return hash(tuple([each if type(each) is str else not each for each in options]))

    def numbers(self, counters: Collection[str]) -> dict[Hashable, object]:
        """Return the numbers that the script's own modules can read, such as the epoch."""
        named = [((id(place), name), value) for place, name, value in self._variables if name not in counters]
        named += [((id(layer), name), value) for layer in self._script_layers for name, value in vars(layer).items()]
        return {name: value for name, value in named if type(value) in (int, float)}

    def counters(self) -> set[str]:
        """Return the names of the global and closure variables that changed."""
        return {name for place, name, old in self._variables if _read(place, name) is not old}

    def has_changed(self, *, may_renew: bool = False) -> bool:
        """Return whether the state differs from the snapshot. With `may_renew`, replacing an object with an equivalent one is no change."""
        for number, (place, name, old) in enumerate(self._variables):
            new = _read(place, name)
            is_counter = (
                number >= self._num_attributes and isinstance(old, int | float) and isinstance(new, int | float)
            )
            if not (is_counter or is_same(old, new)):
                return True
        return (
            not all(may_renew and is_renewed(*each) for each in self._containers.changes())
            or any(len(container) != length for container, length in self._lengths)
            or self._contents.has_changed()
        )

    def undo_shard(self) -> None:
        """Undo the side effects of a shard.

        Raises:
            ClusterError: If it modified a parameter or a large tensor, of which there is no copy.
        """
        if not self.restore():
            raise ClusterError(CANNOT_UNDO, ExitCode.REFUSED)

    def restore(self, *, only_modules: bool = False) -> bool:
        """Undo the changes, and return False if some were to parameters or large tensors, which can't be restored.

        Args:
            only_modules: Restore only attributes and containers, but not variables, tensor values or generators.
        """
        self._containers.restore()
        if only_modules:
            return True
        for container, length in self._lengths:
            if isinstance(container, list):
                del container[length:]
        for place, name, old in self._variables:
            if old is not _MISSING and _read(place, name) is not old:
                if isinstance(place, CellType):
                    place.cell_contents = old
                else:
                    place[name] = old
        return self._contents.restore()


def _read(place: dict[str, Any] | CellType, name: str) -> Any:
    """Return the value of a variable in a namespace or a closure cell, or `_MISSING`."""
    if isinstance(place, dict):
        return place.get(name, _MISSING)
    with suppress(ValueError):
        return place.cell_contents
    return _MISSING


@lru_cache(MAX_CLASSES)
def _is_skipped(cls: type) -> bool:
    return issubclass(cls, (*PLAIN, nn.Module)) or str(cls.__module__).startswith(SCRATCH)


@lru_cache(MAX_CLASSES)
def _script_classes(cls: type) -> tuple[type, ...]:
    """Return those of a class and its bases that the script defines."""
    files = (getattr(sys.modules.get(each.__module__), "__file__", None) for each in cls.__mro__)
    return tuple(each for each, file in zip(cls.__mro__, files, strict=True) if file and is_user_code(file))


@cache
def _names(code: CodeType) -> frozenset[str]:
    """Return the global and attribute names that a code object uses, including its nested functions."""
    return frozenset(code.co_names).union(*(_names(inner) for inner in code.co_consts if isinstance(inner, CodeType)))
