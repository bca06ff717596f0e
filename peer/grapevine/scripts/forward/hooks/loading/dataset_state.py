"""Finds what loading a batch changes, and repeats these changes in a process that has skipped the batch.

Random generators and the `state_dict()` of a streaming dataset can be restored. If loading changes a number or the length of a container
in the dataset, the batch can't be skipped. State that this search misses is found by the checksums of later batches (skipping.py)."""

import random
import sys
import zlib
from array import array
from collections import deque
from collections.abc import Iterator, Mapping
from contextlib import suppress
from functools import partial
from types import FunctionType, MethodType, ModuleType
from typing import Any, Final, NamedTuple

import numpy
import torch
from torch import nn

from grapevine.system.user_code import global_value

#: The search visits at most this many objects, and does not enter larger containers.
MAX_OBJECTS: Final = 2000
MAX_ITEMS: Final = 64
#: The key of a streaming dataset's `state_dict()` among the changes.
STREAM: Final = "state_dict()"
_GLOBAL_GENERATORS: Final = {"torch": torch.default_generator, "random": random, "numpy": numpy.random}
_GENERATORS: Final = (torch.Generator, random.Random, numpy.random.RandomState, numpy.random.Generator)
_CONTAINERS: Final = (list, dict, set, deque)
_LEAVES: Final = (str, bytes, int, float, type(None), type, ModuleType, torch.Tensor, numpy.ndarray)
#: The global variables that these methods use belong to the state of their object.
_METHODS: Final = ("__getitem__", "__getitems__", "__iter__", "__call__", "forward")
_MODULE_INTERNALS: Final = frozenset(vars(nn.Module()))


class DatasetSnapshot(NamedTuple):
    """The state of each generator, and the value of each number or length, by their paths."""

    generators: dict[str, Any]
    counters: dict[str, object]


class DatasetState:
    """The generators and counters that are reachable from a dataset and its `collate_fn`."""

    def __init__(self, dataset: object, collate_fn: object) -> None:
        self._generators: dict[str, Any] = dict(_GLOBAL_GENERATORS)
        self._counters: dict[str, tuple[Any, Any]] = {}  # a container and a key
        queue = deque([("dataset", dataset), ("collate_fn", collate_fn)])
        seen = {id(dataset): dataset, id(torch.default_generator): None}
        while queue and len(seen) < MAX_OBJECTS:
            owner_path, owner = queue.popleft()
            for container, key in _members(owner):
                path = f"{owner_path}.{key}"
                value = container[key]
                kind = type(value)
                if issubclass(kind, (int, float, numpy.number, *_CONTAINERS)):
                    self._counters[path] = container, key
                if issubclass(kind, _LEAVES) or kind is random.SystemRandom or id(value) in seen:
                    continue
                seen[id(value)] = value
                if issubclass(kind, _GENERATORS):
                    self._generators[path] = value
                else:
                    queue.append((path, value))

    def snapshot(self) -> DatasetSnapshot:
        """Return the current state of all generators and counters."""
        generators = {path: _get_state(generator) for path, generator in self._generators.items()}
        return DatasetSnapshot(generators, {path: _count(*place) for path, place in self._counters.items()})

    def changes_since(self, before: DatasetSnapshot) -> tuple[dict[str, Any], str]:
        """Return the new states of the generators that were used, and the path of a counter that has changed, if there is one."""
        after = self.snapshot()
        changes = {path: state for path, state in after.generators.items() if state != before.generators[path]}
        for path, state in changes.items():
            if isinstance(state, bytes):  # half of torch's state is padding
                changes[path] = zlib.compress(state, 1)
        return changes, next((path for path, value in after.counters.items() if value != before.counters[path]), "")

    def restore(self, changes: Mapping[str, Any]) -> None:
        """Set the generators to the states that `changes_since` returned, possibly in another process."""
        for path in changes.keys() & self._generators.keys():
            _set_state(self._generators[path], changes[path])


def _members(owner: Any) -> Iterator[tuple[Any, Any]]:
    """Yield a container and a key for each value to which an object refers, without running code of the object."""
    kind = type(owner)
    tables: list[Mapping[str, Any]] = []
    if kind in (list, tuple):
        if len(owner) <= MAX_ITEMS:
            yield from ((owner, index) for index in range(len(owner)))
    elif issubclass(kind, dict) and kind.__getitem__ is dict.__getitem__:
        if len(owner) <= MAX_ITEMS:
            tables.append(owner)
    elif kind is partial:
        tables.append({"func": owner.func, "args": owner.args, "keywords": owner.keywords})
    elif kind is MethodType:
        tables.append({"self": owner.__self__, "func": owner.__func__})
    elif kind is FunctionType:
        if not _is_in(owner, {"torch", "grapevine", *sys.stdlib_module_names}):
            for name in filter(owner.__globals__.__contains__, owner.__code__.co_names):
                global_value(owner.__globals__, name)
                yield owner.__globals__, name
            for name, cell in zip(owner.__code__.co_freevars, owner.__closure__ or (), strict=True):
                with suppress(ValueError):  # the variable has no value yet
                    tables.append({name: cell.cell_contents})
    elif not _is_in(kind, {"logging", "threading", "multiprocessing"}):
        with suppress(AttributeError):
            attributes = object.__getattribute__(owner, "__dict__")
            hidden = _MODULE_INTERNALS if issubclass(kind, nn.Module) else ()
            yield from ((attributes, name) for name in list(attributes) if name not in hidden)
        if issubclass(kind, nn.Module):
            tables.append(dict(nn.Module.named_children(owner)))
        tables.append({name: each for name in _METHODS if type(each := getattr(kind, name, None)) is FunctionType})
    for table in tables:
        yield from ((table, key) for key in list(table) if type(key) in (str, int))


def _is_in(definition: Any, packages: set[str]) -> bool:
    return str(definition.__module__).partition(".")[0] in packages


def _count(container: Any, key: Any) -> object:
    """Return a cheap summary of `container[key]` for detecting changes: a number's value or a container's length."""
    try:
        value = container[key]
    except LookupError:
        return None
    if isinstance(value, list | deque) and value and type(value[-1]) is int:  # such as the most recent indices
        return len(value), value[-1]
    if isinstance(value, _CONTAINERS):
        return len(value)
    return value if isinstance(value, int | float | numpy.number) and value == value else None


def _get_state(generator: Any) -> Any:
    """Return the state of a generator as values that `==` can compare."""
    if isinstance(generator, torch.Generator):
        return generator.get_state().numpy().tobytes()
    if generator is random or isinstance(generator, random.Random):
        version, words, gauss = generator.getstate()
        return version, array("I", words).tobytes(), gauss
    is_legacy = not isinstance(generator, numpy.random.Generator)
    return _without_arrays(generator.get_state(legacy=False) if is_legacy else generator.bit_generator.state)


def _set_state(generator: Any, state: Any) -> None:
    if isinstance(generator, torch.Generator):
        data = zlib.decompressobj().decompress(state, len(generator.get_state()))  # it comes from another peer
        generator.set_state(torch.frombuffer(bytearray(data), dtype=torch.uint8))
    elif generator is random or isinstance(generator, random.Random):
        version, words, gauss = state
        generator.setstate((version, tuple(array("I", words)), gauss))
    elif isinstance(generator, numpy.random.Generator):
        generator.bit_generator.state = _with_arrays(state)
    else:
        generator.set_state(_with_arrays(state))


def _without_arrays(state: Any) -> Any:
    if isinstance(state, dict):
        return {key: _without_arrays(value) for key, value in state.items()}
    return (state.tobytes(), state.dtype.str) if isinstance(state, numpy.ndarray) else state


def _with_arrays(state: Any) -> Any:
    if isinstance(state, dict):
        return {key: _with_arrays(value) for key, value in state.items()}
    return numpy.frombuffer(*state).copy() if isinstance(state, tuple) else state
