"""Follows the references between the Python objects of a task."""

import gc
import sys
import sysconfig
import weakref
from argparse import Namespace
from collections import Counter, deque
from collections.abc import Iterable, Iterator
from functools import cache
from types import CodeType, FunctionType, ModuleType, SimpleNamespace
from typing import Any, Final

from torch import Tensor, nn
from torch.utils.data import Dataset

from grapevine.training.task import Task

CONTAINERS: Final = (dict, list, set, deque)
#: A longer container holds data instead of training state.
MAX_ITEMS: Final = 10_000
#: `is_held` gives up after this many objects.
MAX_OBJECTS: Final = 1_000_000
_SCALARS: Final = {bool, int, float, str, bytes, type(None)}
_LIBRARIES: Final = tuple(sysconfig.get_path(name) for name in ("stdlib", "purelib", "platlib"))


def reachable(roots: Iterable[object], *, without: Iterable[object] = ()) -> Iterator[Any]:
    """Yield the roots and the objects inside them, each once. An object's attributes appear as its `__dict__`.

    The search enters containers, the user's own classes, and objects with a `state_dict`. It does not enter datasets, or other objects of
    libraries, such as files and loggers, which other threads may use.
    """
    pending, seen = [*roots], {id(each): each for each in without}
    while pending:
        if (kind := type(value := pending.pop())) in _SCALARS or id(value) in seen:
            continue
        seen[id(value)] = value
        yield value
        if isinstance(value, (*CONTAINERS, tuple)):
            if len(value) <= MAX_ITEMS:
                pending += dict.values(value) if isinstance(value, dict) else value
        elif has_state(kind) and hasattr(value, "__dict__"):  # type: ignore[arg-type]
            pending.append(vars(value))


def tensors_in(roots: Iterable[object], *, without: Iterable[object] = ()) -> list[Tensor]:
    return [each for each in reachable(roots, without=without) if isinstance(each, Tensor)]


def kept_in(task: Task, names: Iterable[str] | None = None) -> list[object]:
    """Return the values of a task's attributes, or of those with these names. A short list, tuple or dict counts with its items."""
    values = [vars(task)[name] for name in (vars(task) if names is None else names)]
    short = [each for each in values if isinstance(each, list | tuple | dict) and len(each) <= MAX_ITEMS]
    return [*values, *(item for each in short for item in (each.values() if isinstance(each, dict) else each))]


@cache
def has_state(kind: type) -> bool:
    """Return whether a search enters the attributes of an object of this class."""
    if issubclass(kind, Task | nn.Parameter | SimpleNamespace | Namespace):
        return True
    if issubclass(kind, Dataset | type) or kind.__module__.startswith("datasets."):
        return False
    bases = (base for base in kind.__mro__[:-1] if base.__module__ not in ("abc", "typing"))
    return hasattr(kind, "load_state_dict") or all(map(_is_users, bases))


def _is_users(kind: type) -> bool:
    path = getattr(sys.modules.get(kind.__module__), "__file__", None)
    return path is not None and not path.startswith(_LIBRARIES) and not kind.__module__.startswith("grapevine.")


def is_held(box: list[nn.Module]) -> bool:
    """Return whether any code can reach a layer or a tensor of a module, other than through `box`, the caller's only reference to it.

    Like the garbage collector, it compares each reference count with the references from inside. So it also finds global variables and
    closures. In doubt, the result is True.
    """
    if not _has_outside_references(box):
        return False
    gc.collect()  # the references may be garbage
    return _has_outside_references(box)


def _has_outside_references(box: list[nn.Module]) -> bool:
    objects, edges = _graph(box)
    if len(objects) > MAX_OBJECTS:
        return True
    inside = Counter(target for targets in edges.values() for target in targets)
    objects[0] = []  # nobody else refers to this list, so it shows what the counting itself adds
    counts = {key: sys.getrefcount(objects[key]) - inside[key] for key in objects}
    pending = [key for key in objects if counts[key] > counts[0] and key != id(box)]
    parts = {*map(id, box[0].modules()), *map(id, box[0].parameters()), *map(id, box[0].buffers())}
    held: set[int] = set()
    while pending:
        if (key := pending.pop()) not in held:
            held.add(key)
            pending += edges[key]
    return not held.isdisjoint(parts) or any(map(weakref.getweakrefcount, box[0].parameters()))


def _graph(root: object) -> tuple[dict[int, object], dict[int, list[int]]]:
    """Return the objects that `root` keeps alive, and the references between them, by id."""
    objects, edges, pending = {id(root): root}, {}, [root]
    while pending and len(objects) <= MAX_OBJECTS:
        value = pending.pop()
        is_function = isinstance(value, FunctionType)
        targets = [value.__closure__, value.__defaults__, vars(value)] if is_function else gc.get_referents(value)  # type: ignore[attr-defined]
        targets = [
            t for t in targets if gc.is_tracked(t) and not issubclass(type(t), (type, ModuleType, CodeType, Task))
        ]
        edges[id(value)] = [*map(id, targets)]
        for target in targets:
            if id(target) not in objects:
                objects[id(target)] = target
                pending.append(target)
    return objects, edges


def attributes_of(data: object) -> list[object]:
    """Return the attributes of a dataset, and of those that it wraps."""
    found: list[object] = [getattr(data, "__dict__", None)]
    seen = {id(data)}
    for attributes in found:
        inner = [each for each in reachable([attributes]) if isinstance(each, Dataset) and id(each) not in seen]
        seen.update(map(id, inner))
        found += [getattr(each, "__dict__", None) for each in inner]
    return found
