"""Walks from the script's variables to the objects that they refer to, without running the code of any object.

Two peers at the same step have the same variables, so a reference path such as `__main__:train/pool/images/3` identifies an object.
Checkpoints contain these paths. Other threads may change the objects during a walk.
"""

import io
import linecache
import os
import re
import sys
import traceback
from collections import deque
from collections.abc import Callable, Container, Iterable, Iterator
from contextlib import suppress
from functools import cache, partial
from inspect import CO_OPTIMIZED
from itertools import accumulate
from queue import Queue
from types import FrameType, FunctionType, GeneratorType, LazyImportType, MethodType, ModuleType, SimpleNamespace
from typing import Any, Final, NamedTuple

import numpy
from torch import Tensor, nn
from torch.amp.grad_scaler import GradScaler
from torch.optim import Optimizer
from torch.utils.data import DataLoader, Dataset

from grapevine.scripts.system.torch_internals import LoaderIterator
from grapevine.system.user_code import global_value, globals_of, is_user_file, origin_of
from grapevine.training.torch_internals import CHILDREN

#: A walk follows at most this many references inside the objects of libraries. The user's own objects have no limit.
MAX_LIBRARY_REFERENCES: Final = 100_000
#: Marks the elements of a set in a path. They have no name that another process could follow.
UNNAMED: Final = "<element "
CONTAINERS: Final = (dict, list, tuple, deque)
#: A walk finds the objects of exactly these classes like tensors.
BUFFERS: Final = frozenset({numpy.ndarray, bytes, bytearray, io.BytesIO})
#: A substitute reaches its place through this many nested tuples.
MAX_TUPLES: Final = 4
_LEAVES: Final = (
    str,
    bytes,
    int,
    float,
    type(None),
    ModuleType,
    LazyImportType,
    numpy.ndarray,
    numpy.generic,
    GradScaler,
    LoaderIterator,
)
#: The objects of these packages belong to Grapevine or to other threads.
_CLOSED: Final = frozenset({"grapevine", "logging", "threading", "queue", "concurrent", "multiprocessing", "asyncio"})
_OF_MODULES: Final = {name for name in vars(nn.Module()) if name != CHILDREN and not name.endswith("hooks")}
_OF_OPTIMIZERS: Final = {"state", "param_groups", "defaults"}
#: The parts of a qualified name that only checkpoints from Python 3.11 have, as in `train.<locals>.<listcomp>` or `<listcomp>.<lambda>`.
_COMPREHENSION: Final = re.compile(r"(\.<locals>)?(\.?<(list|set|dict)comp>)+$|<(list|set|dict)comp>\.")


class Reference(NamedTuple):
    """An object, and how a walk has reached it.

    Attributes:
        parent: The object that refers to it. None for the variables of a function or a module.
        is_users: Whether the user's own code holds it, and not a library.
        is_in_dataset: Whether it is a dataset or belongs to one.
    """

    path: str
    value: Any
    parent: Reference | None
    is_users: bool
    is_in_dataset: bool = False

    def is_a(self, *classes: type) -> bool:
        """Return whether the object has one of these classes. `isinstance` could run the code of a proxy."""
        return issubclass(type(self.value), classes)

    def owners(self) -> Iterator[Reference]:
        """Yield the objects on the path, the nearest first."""
        owner = self.parent
        while owner is not None and owner.parent is not None:
            yield owner
            owner = owner.parent

    @property
    def name(self) -> str:
        """The path as a Python expression, for messages."""
        if self.parent is None:
            return ""
        key = self.path[len(self.parent.path) + 1 :]
        if self.parent.parent is not None and self.parent.is_a(*CONTAINERS):
            return f"{self.parent.name}[{key if key.isdigit() else repr(key)}]"
        return f"{self.parent.name}.{key}".lstrip(".")


def walk(
    enters: Callable[[Reference], bool] = lambda _: True,
    paths: Container[str] | None = None,
    datasets: tuple[type, ...] = (),
) -> list[Reference]:
    """Return each reference to a tensor, an array or bytes, and the shortest path to each other object that may hold one.

    Args:
        enters: Returns whether to search inside an object.
        paths: Follow exactly these paths, even if an object has a shorter one, and also to None.
        datasets: Further classes that count as a `Dataset`.
    """
    queue, sets, found = deque(_roots()), deque[Reference](), list[Reference]()
    seen, num_left = {id(each.value): each.value for each in queue}, MAX_LIBRARY_REFERENCES
    is_leaf, is_users, has_threads = cache(_is_leaf), cache(_is_users), cache(_has_threads)
    while queue or sets:
        owner = (queue or sets).popleft()
        if paths is None and num_left < 0 and not owner.is_users:
            continue
        items = _items(owner.value)
        num_left -= 0 if owner.is_users else len(items)
        for index, (key, value) in enumerate(items):
            if type(value) is LazyImportType and f"{owner.path}/{key}" in (paths or ()):
                value = global_value(owner.value, key)  # only a skipped step has used it
            kind: Any = type(value)
            if type(kind).__hash__ is None:
                continue
            if owner.is_users and issubclass(kind, Queue) and not has_threads():
                kind = type(value := vars(value).get("queue"))
            if is_leaf(kind) and (paths is None or value is not None):
                continue
            path = f"{owner.path}/{_text(key, index)}"
            if paths is not None and type(key) is str and path not in paths:  # formats 2 and 3 have file names in paths
                path = f"{owner.path}/{key}"
            if id(value) in seen if paths is None else path not in paths:
                continue
            if issubclass(kind, Tensor) or kind in BUFFERS:
                found.append(Reference(path, value, owner, owner.is_users, owner.is_in_dataset))
                continue
            seen[id(value)] = value
            if issubclass(kind, (*CONTAINERS, set, SimpleNamespace, partial, MethodType, FunctionType, GeneratorType)):
                is_own = owner.is_users
            else:
                is_own = is_users(kind) or (issubclass(kind, type) and _is_users(value))
            is_data = issubclass(kind, (Dataset, DataLoader, *datasets)) or owner.is_in_dataset
            found.append(reference := Reference(path, value, owner, is_own, is_data))
            if enters(reference):
                (sets if issubclass(kind, set | frozenset) else queue).append(reference)
    return found


def follow(paths: Iterable[str]) -> dict[str, Reference]:
    """Return the objects at these paths and on the way to them. A path that does not exist is left out."""
    prefixes = {start for path in paths for start in accumulate(path.split("/"), "{}/{}".format)}
    return {each.path: each for each in walk(paths=prefixes)}


def substitute(new: dict[int, Any], find: Callable[[], list[Reference]]) -> list[Reference]:
    """Make the script refer to new objects instead of those with these ids. Return the references of `find` that can't change."""
    if not new:
        return []
    replaced = []  # keeps their ids in use
    for frame in _frames():
        if _are_users(frame.f_globals) and frame.f_code.co_flags & CO_OPTIMIZED:
            frame.f_locals.update({name: new[id(old)] for name, old in variables_of(frame).items() if id(old) in new})
    for _ in range(MAX_TUPLES + 1):
        owners = {id(each.parent.value): each.parent.value for each in find() if each.parent and id(each.value) in new}
        if not owners:
            return []
        replaced.append(owners)
        for owner in owners.values():
            with suppress(TypeError, AttributeError):
                _substitute_in(owner, new)
    return [each for each in find() if id(each.value) in new]


def _substitute_in(owner: Any, new: dict[int, Any]) -> None:
    kind: Any = type(owner)
    if issubclass(kind, tuple):
        new[id(owner)] = tuple.__new__(kind, [new.get(id(each), each) for each in elements_of(owner)])
        return
    for key, each in _content(owner):
        if id(each) in new and kind is FunctionType and key in owner.__code__.co_freevars:
            owner.__closure__[owner.__code__.co_freevars.index(key)].cell_contents = new[id(each)]
        elif id(each) in new:
            owner[key] = new[id(each)]
    assign: Any = setattr if issubclass(kind, type) else object.__setattr__
    for name, each in _attributes(owner):
        if id(each) in new:
            assign(owner, name, new[id(each)])


def without_comprehensions(path: str) -> str:
    root, slash, rest = path.partition("/")
    return _COMPREHENSION.sub("", root) + slash + rest


def _text(key: Any, index: int) -> str:
    """Return a key for a path. An object, an `id()` or a file's folder can differ between runs, so a position stands for it."""
    return str(key) if _is_portable(key) else f"#{index}"


def _is_portable(key: Any) -> bool:
    if issubclass(kind := type(key), tuple):
        return all(map(_is_portable, key))
    if issubclass(kind, str):
        return os.sep not in key or not (os.path.isabs(key) or os.path.splitext(key)[1])
    return issubclass(kind, float) or (issubclass(kind, int | numpy.integer) and key < 1 << 32)


def _is_leaf(kind: type) -> bool:
    if issubclass(kind, Tensor) or kind in BUFFERS:
        return False
    return issubclass(kind, _LEAVES) or any(_module_of(each).partition(".")[0] in _CLOSED for each in kind.__mro__)


def _module_of(kind: type) -> str:
    return str(type.__getattribute__(kind, "__dict__").get("__module__"))


def _has_threads() -> bool:
    """Return whether the user's code mentions threads. The content of its queues then depends on timing, as with prefetched batches."""
    files = (names.get("__file__") for names in map(globals_of, sys.modules.copy().values()) if _are_users(names))
    return any(re.search("threading|Thread", "".join(linecache.getlines(file))) for file in files if type(file) is str)


def _is_users(kind: type) -> bool:
    return _are_users(globals_of(sys.modules.get(_module_of(kind))))


def _are_users(names: dict[str, Any]) -> bool:
    """Return whether these are the globals of one of the user's modules. A notebook has no file."""
    file = names.get("__file__")
    return names.get("__name__") == "__main__" or (type(file) is str and is_user_file(file))


def _is_grapevines(frame: FrameType) -> bool:
    return origin_of(frame.f_code.co_filename) == "grapevine"


def _frames() -> list[FrameType]:
    """Return the running frames up to that of a module, the innermost first. After `sys.exit`, return those that it has left."""
    frames = [sys._getframe(2)]  # the caller's own frame would refer to itself
    while frames[-1].f_code.co_name != "<module>" and frames[-1].f_back is not None:
        frames.append(frames[-1].f_back)
    if _is_grapevines(frames[-1]) and isinstance(error := sys.exception(), SystemExit):
        return [frame for frame, _ in traceback.walk_tb(error.__traceback__)][::-1]
    return frames


def _roots() -> list[Reference]:
    """Return the variables of the running functions, the outermost first, and those of the user's modules."""
    stack: list[tuple[str, dict[str, Any], bool]] = []
    for frame in _frames():
        module = str(frame.f_globals.get("__name__"))
        if not (module.startswith(("torch.", "contextlib")) or _is_grapevines(frame)):
            code, is_users = frame.f_code, _are_users(frame.f_globals)
            name = "" if code.co_name == "<module>" else code.co_qualname
            stack += [(f"{module}:{name}", variables_of(frame), is_users), (module, frame.f_globals, is_users)]
    modules = ((name, globals_of(module)) for name, module in sys.modules.copy().items())
    roots: dict[str, Reference] = {}
    seen: set[int] = set()
    for path, names, is_users in (*reversed(stack), *((*each, True) for each in modules if _are_users(each[1]))):
        if id(names) not in seen:
            seen.add(id(names))
            while path in roots:  # a recursive call
                path += "'"
            roots[path] = Reference(path, names, None, is_users)
    # A module's frame has variables of its own only during a comprehension, so other paths are preferred.
    return sorted(roots.values(), key=lambda each: (each.path.endswith(":"), not each.is_users))


def variables_of(frame: FrameType) -> dict[str, Any]:
    names = frame.f_locals
    return {} if names is frame.f_globals else dict(names)


def elements_of(container: Any) -> list[Any]:
    """Return the values of a dict, list, tuple or deque. This is one operation, so no other thread can interfere."""
    base: Any = next(each for each in CONTAINERS if issubclass(type(container), each))
    if base is dict:
        return list(dict.values(container))
    while True:
        with suppress(RuntimeError):  # a deque has changed between these two calls
            return list(base.__iter__(container))


def _items(owner: Any) -> list[tuple[Any, Any]]:
    """Return what an object refers to, by key, index or name."""
    for _ in range(8):
        with suppress(RuntimeError):  # another thread has resized a container
            return [*_content(owner), *_attributes(owner)]
    return []


def _content(owner: Any) -> Iterable[tuple[Any, Any]]:
    kind = type(owner)
    if issubclass(kind, dict):
        return [each for each in list(dict.items(owner)) if not (type(each[0]) is str and each[0] == "__builtins__")]
    if issubclass(kind, CONTAINERS):
        return enumerate(elements_of(owner))
    if kind in (set, frozenset):
        return [(f"{UNNAMED}{id(each)}>", each) for each in list(owner)]
    if kind is FunctionType and not str(owner.__globals__.get("__name__")).startswith("grapevine."):
        found = [("__defaults__", owner.__defaults__), ("__kwdefaults__", owner.__kwdefaults__)]
        for name, cell in zip(owner.__code__.co_freevars, owner.__closure__ or (), strict=True):
            with suppress(ValueError):  # the variable has no value yet
                found.append((name, cell.cell_contents))
        return found
    if kind is GeneratorType and (frame := owner.gi_frame) and not owner.gi_running and _are_users(frame.f_globals):
        return variables_of(frame).items()
    if kind is partial:
        return [("func", owner.func), ("args", owner.args), ("keywords", owner.keywords)]
    return [("__self__", owner.__self__)] if kind is MethodType else ()


def _attributes(owner: Any) -> Iterable[tuple[Any, Any]]:
    kind = type(owner)
    if kind in CONTAINERS:
        return ()
    if issubclass(kind, type):
        return vars(owner).copy().items() if _is_users(owner) else ()
    try:
        state: Any = object.__getstate__(owner)
    except Exception:  # an empty slot runs `__getattr__`
        return ()
    attributes, slots = state if type(state) is tuple else (state, {})
    known = _OF_MODULES if issubclass(kind, nn.Module) else _OF_OPTIMIZERS if issubclass(kind, Optimizer) else ()
    return [pair for pair in {**(attributes or {}), **slots}.items() if pair[0] not in known]
