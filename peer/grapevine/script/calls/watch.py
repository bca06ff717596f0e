"""Notices whether a call keeps something in Python objects, and undoes that.

It watches the attributes of the modules, the containers and objects in them, and the variables outside that the code of the script's own
modules names. A global number that changes does not count as kept, because scripts count calls in them. It is restored all the same."""

from __future__ import annotations

import os
import random
import sys
from collections import deque
from collections.abc import Collection, Iterable, Sequence
from contextlib import suppress
from functools import cache, lru_cache, partial
from itertools import chain, compress, filterfalse
from operator import is_
from types import CellType, CodeType, FunctionType, MethodType, ModuleType
from typing import Any, Final, cast

import numpy
import torch
from torch import Tensor, nn

from grapevine.script.calls.trees import PLAIN

#: Containers are watched down to this depth. Of larger ones, only the length is watched.
MAX_DEPTH: Final = 3
MAX_ITEMS: Final = 2000
#: Tensors with at most so many elements are copied, so that a change can be undone.
MAX_ELEMENTS: Final = 1 << 14
MAX_CLASSES: Final = 1024
LIBRARIES: Final = (os.path.dirname(os.__file__), os.path.dirname(torch.__path__[0]))
_CONTAINERS: Final = (dict, list, set, deque)
_SWITCHES: Final = frozenset({bool, int, float, str, type(None)})
_MISSING: Final = object()
#: The attributes that each module has.
_USUAL: Final = frozenset(vars(nn.Module()))


class Watch:
    """The present state of modules and of other objects. changing, ignored: tensors, and attributes of the objects, that may change."""

    def __init__(
        self,
        layers: Sequence[nn.Module],
        changing: Iterable[Tensor] = (),
        objects: Sequence[object] = (),
        ignored: Collection[str] = (),
    ) -> None:
        self._copies: list[tuple[Any, Any]] = []
        self._lengths: list[tuple[Any, int]] = []
        self._variables: list[tuple[dict[str, Any] | CellType, str, Any]] = [
            (vars(each), name, value) for each in objects for name, value in vars(each).items() if name not in ignored
        ]
        self._num_attributes = len(self._variables)
        self._versions: list[tuple[Tensor, int, Tensor | None]] = []
        self._functions: set[FunctionType] = set()
        self._seen = {id(each) for each in changing}
        self._random = random.getstate(), _numpy_state()
        for layer in layers:
            self._add_layer(layer)
        for _, _, value in self._variables[: self._num_attributes]:
            self._add(value, 1)
        for kind in {type(each) for each in (*layers, *objects)}:
            self._add_class(kind, 0)
        # Large models have thousands of containers, so the usual case is checked without a loop in Python.
        self._views = [dict.values(each) if isinstance(each, dict) else each for each, _ in self._copies]
        self._sizes, self._contents = [*map(len, self._views)], [*chain.from_iterable(self._views)]

    def _add_layer(self, layer: nn.Module) -> None:
        self._add_attributes(layer, _USUAL, 0)
        self._copies += (layer._parameters, dict(layer._parameters)), (layer._modules, dict(layer._modules))
        self._copies.append((layer._buffers, dict(layer._buffers)))
        for buffer in layer._buffers.values():
            self._add(buffer, 2)

    def _add_class(self, kind: type, depth: int) -> None:
        """Watch the attributes and methods of a class that the script has written, except its constructor."""
        for each in _own_classes(kind):
            for name, value in vars(each).items():
                if isinstance(value, _CONTAINERS) and not name.startswith("__"):
                    self._add(value, 1)
                elif name != "__init__" and isinstance(method := getattr(value, "__wrapped__", value), FunctionType):
                    self._add_variables(method, depth)

    def _add_attributes(self, owner: object, skipped: Collection[str], depth: int) -> None:
        attributes = vars(owner)
        self._copies.append((attributes, attributes.copy()))
        for name in filterfalse(skipped.__contains__, attributes):
            if type(value := attributes[name]) not in _SWITCHES:
                self._add(value, depth + 1)

    def _add(self, value: Any, depth: int) -> None:
        if _is_skipped(cast(type, type(value))) or id(value) in self._seen or depth > MAX_DEPTH:
            return
        self._seen.add(id(value))
        if isinstance(value, Tensor):
            if not (value.is_inference() or isinstance(value, nn.Parameter)):
                is_small = value.numel() <= MAX_ELEMENTS and type(value) is Tensor
                self._versions.append((value, value._version, value.detach().clone() if is_small else None))
        elif isinstance(value, FunctionType):
            self._add_variables(value, depth)
        elif isinstance(value, MethodType | partial):
            for each in (value.func, *value.args) if isinstance(value, partial) else (value.__func__,):
                self._add(each, depth)
        elif isinstance(value, type):
            self._add_class(value, depth)
        elif isinstance(value, (*_CONTAINERS, tuple)):
            if len(value) > MAX_ITEMS:
                self._lengths.append((value, len(value)))
                return
            if not isinstance(value, tuple):
                self._copies.append((value, dict(value) if isinstance(value, dict) else list(value)))
            for item in list(value.values() if isinstance(value, dict) else value):
                self._add(item, depth + 1)
        elif depth == 1 and isinstance(getattr(value, "__dict__", None), dict) and not isinstance(value, ModuleType):
            self._add_attributes(value, (), depth)

    def _add_variables(self, function: FunctionType, depth: int) -> None:
        """Watch the variables outside that a function names, and those of the script's functions that it names."""
        if function in self._functions or depth > MAX_DEPTH or not _is_own(function.__code__.co_filename):
            return
        self._functions.add(function)
        places: list[tuple[Any, str]] = [
            (function.__globals__, name) for name in _names(function.__code__) if name in function.__globals__
        ]
        for place, name in (*places, *((cell, "") for cell in function.__closure__ or ())):
            value = _read(place, name)
            self._variables.append((place, name, value))
            if isinstance(value, FunctionType):
                self._add_variables(value, depth + 1)
            else:
                self._add(value, 1)

    def switches(self, arguments: Iterable[object]) -> int:
        """Return a number for the options among the watched values and these arguments: truth values, texts, and which numbers are zero.
        Code often takes another branch if one of them changes."""
        attributes = chain.from_iterable([old.values() for _, old in self._copies if type(old) is dict])
        values = (*arguments, *attributes, *[variable[2] for variable in self._variables])
        options = compress(values, map(_SWITCHES.__contains__, map(type, values)))
        return hash(tuple([each if type(each) is str else not each for each in options]))

    def has_changed(self) -> bool:
        for number, (place, name, old) in enumerate(self._variables):
            new = _read(place, name)
            is_counter = (
                number >= self._num_attributes and isinstance(old, int | float) and isinstance(new, int | float)
            )
            if not (is_counter or _is_same(old, new)):
                return True
        now = chain.from_iterable(self._views)
        is_identical = [*map(len, self._views)] == self._sizes and all(map(is_, now, self._contents))
        return (
            (not is_identical and any(_differs(container, old) for container, old in self._copies))
            or any(len(container) != length for container, length in self._lengths)
            or any(tensor._version != version for tensor, version, _ in self._versions)
            or (random.getstate(), _numpy_state()) != self._random
        )

    def restore(self, *, only_modules: bool = False) -> None:
        """Undo the changes, except those inside large tensors."""
        for container, old in self._copies:
            if not _differs(container, old):
                continue
            if isinstance(container, dict):
                for key in container.keys() - old.keys():
                    del container[key]
                container.update(old)
            else:
                container.clear()
                (container.update if isinstance(container, set) else container.extend)(old)
        if only_modules:
            return
        for tensor, version, values in self._versions:
            if tensor._version != version and values is not None and values.shape == tensor.shape:
                tensor.data.copy_(values)
        for container, length in self._lengths:
            if isinstance(container, list):
                del container[length:]
        for place, name, old in self._variables:
            if old is not _MISSING and _read(place, name) is not old:
                if isinstance(place, CellType):
                    place.cell_contents = old
                else:
                    place[name] = old
        random.setstate(self._random[0])
        name, keys, *rest = self._random[1]
        if name:
            numpy.random.set_state((name, numpy.frombuffer(keys, numpy.uint32), *rest))


def _numpy_state() -> tuple[Any, ...]:
    state: Any = numpy.random.get_state(legacy=False)
    if state["bit_generator"] != "MT19937":
        return "", b""
    return "MT19937", state["state"]["key"].tobytes(), state["state"]["pos"], state["has_gauss"], state["gauss"]


def _read(place: dict[str, Any] | CellType, name: str) -> Any:
    if isinstance(place, dict):
        return place.get(name, _MISSING)
    with suppress(ValueError):
        return place.cell_contents
    return _MISSING


def _is_same(old: Any, new: Any) -> bool:
    return old is new or (type(old) is type(new) and isinstance(old, PLAIN) and old == new)


def _differs(container: Any, old: Any) -> bool:
    if len(container) != len(old):
        return True
    now, before = (container.values(), old.values()) if isinstance(container, dict) else (container, old)
    return not (all(map(is_, now, before)) or all(map(_is_same, before, now)))


def _is_own(path: str) -> bool:
    return not path.startswith(LIBRARIES) and "site-packages" not in path


@lru_cache(MAX_CLASSES)
def _is_skipped(kind: type) -> bool:
    return issubclass(kind, (*PLAIN, nn.Module))


@lru_cache(MAX_CLASSES)
def _own_classes(kind: type) -> tuple[type, ...]:
    """Return the class and its bases, as far as the script has written them."""
    files = (getattr(sys.modules.get(each.__module__), "__file__", None) for each in kind.__mro__)
    return tuple(each for each, file in zip(kind.__mro__, files, strict=True) if file and _is_own(file))


@cache
def _names(code: CodeType) -> frozenset[str]:
    return frozenset(code.co_names).union(*(_names(inner) for inner in code.co_consts if isinstance(inner, CodeType)))
