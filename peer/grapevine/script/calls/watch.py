"""Notices whether a call keeps something in Python objects, and undoes that.

It watches the attributes of the modules, the containers and objects in them, and the variables outside that the code of the script's own
modules names. A global number that changes does not count as kept, because scripts count calls in them. It is restored all the same."""

from __future__ import annotations

import random
import sys
import sysconfig
from collections import deque
from collections.abc import Collection, Iterable, Sequence
from contextlib import suppress
from functools import cache
from operator import is_
from types import CellType, CodeType, FunctionType, ModuleType
from typing import Any, Final

import numpy
from torch import Tensor, nn

from grapevine.script.calls.trees import PLAIN

#: Containers are watched down to this depth. Of larger ones, only the length is watched.
MAX_DEPTH: Final = 3
MAX_ITEMS: Final = 2000
LIBRARIES: Final = tuple({sysconfig.get_path(name) for name in ("stdlib", "purelib", "platlib")})
_CONTAINERS: Final = (dict, list, set, deque)
_MISSING: Final = object()
#: What each module has, apart from its parameters, buffers and children.
_HOOKS: Final = frozenset(vars(nn.Module())) - {"_parameters", "_buffers", "_modules"}


class Watch:
    """The present state of modules and of other objects. changing, ignored: tensors, and attributes of the objects, that may change."""

    def __init__(
        self,
        layers: Sequence[nn.Module],
        changing: Iterable[Tensor] = (),
        objects: Iterable[object] = (),
        ignored: Collection[str] = (),
    ) -> None:
        self._copies: list[tuple[Any, Any]] = []
        self._lengths: list[tuple[Any, int]] = []
        self._variables: list[tuple[dict[str, Any] | CellType, str, Any]] = []
        self._versions: list[tuple[Tensor, int]] = []
        self._seen = {id(each) for each in changing}
        self._random = random.getstate(), _numpy_state()
        for layer in layers:
            self._add_attributes(layer, _HOOKS, 0)
        for each in objects:
            self._variables += [(vars(each), name, value) for name, value in vars(each).items() if name not in ignored]
            for name, value in vars(each).items():
                if name not in ignored:
                    self._add(value, 1)
        self._num_attributes = len(self._variables)
        for kind in {type(each) for each in (*layers, *objects)}:
            for function in _own_functions(kind):
                self._add_variables(function, 0)

    def _add_attributes(self, owner: object, skipped: Collection[str], depth: int) -> None:
        attributes = vars(owner)
        self._copies.append((attributes, attributes.copy()))
        for name, value in attributes.items():
            if name not in skipped and not isinstance(value, PLAIN):
                self._add(value, depth + 1)

    def _add(self, value: Any, depth: int) -> None:
        if isinstance(value, (*PLAIN, nn.Module, nn.Parameter)) or id(value) in self._seen or depth > MAX_DEPTH:
            return
        self._seen.add(id(value))
        if isinstance(value, Tensor):
            if not value.is_inference():
                self._versions.append((value, value._version))
        elif isinstance(value, (*_CONTAINERS, tuple)):
            if len(value) > MAX_ITEMS:
                self._lengths.append((value, len(value)))
                return
            if not isinstance(value, tuple):
                self._copies.append((value, dict(value) if isinstance(value, dict) else list(value)))
            for item in list(value.values() if isinstance(value, dict) else value):
                self._add(item, depth + 1)
        elif (
            depth == 1
            and isinstance(getattr(value, "__dict__", None), dict)
            and not isinstance(value, ModuleType | type | FunctionType)
        ):
            self._add_attributes(value, (), depth)

    def _add_variables(self, function: FunctionType, depth: int) -> None:
        """Watch the variables outside that a function names, and those of the script's functions that it names."""
        if id(function) in self._seen or depth > MAX_DEPTH:
            return
        self._seen.add(id(function))
        places: list[tuple[Any, str]] = [
            (function.__globals__, name) for name in _names(function.__code__) if name in function.__globals__
        ]
        for place, name in (*places, *((cell, "") for cell in function.__closure__ or ())):
            value = _read(place, name)
            self._variables.append((place, name, value))
            if isinstance(value, FunctionType):
                if _is_own(value.__code__.co_filename):
                    self._add_variables(value, depth + 1)
            else:
                self._add(value, 1)

    def has_changed(self) -> bool:
        for number, (place, name, old) in enumerate(self._variables):
            new = _read(place, name)
            is_counter = (
                number >= self._num_attributes and isinstance(old, int | float) and isinstance(new, int | float)
            )
            if not (is_counter or _is_same(old, new)):
                return True
        return (
            any(_differs(container, old) for container, old in self._copies)
            or any(len(container) != length for container, length in self._lengths)
            or any(tensor._version != version for tensor, version in self._versions)
            or (random.getstate(), _numpy_state()) != self._random
        )

    def restore(self, *, only_modules: bool = False) -> None:
        """Undo the changes, except those inside tensors."""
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


def _own_functions(kind: type) -> list[FunctionType]:
    """Return the methods of a class that the script has written, except its constructor."""
    classes = [
        each
        for each in kind.__mro__
        if _is_own(getattr(sys.modules.get(each.__module__), "__file__", None) or LIBRARIES[0])
    ]
    methods = (
        getattr(value, "__wrapped__", value)
        for each in classes
        for name, value in vars(each).items()
        if name != "__init__"
    )
    return [method for method in methods if isinstance(method, FunctionType)]


@cache
def _names(code: CodeType) -> frozenset[str]:
    return frozenset(code.co_names).union(*(_names(inner) for inner in code.co_consts if isinstance(inner, CodeType)))
