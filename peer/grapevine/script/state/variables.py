"""Finds and restores the small tensors in a script's variables, such as its best loss or a running sum.

A fast-forward may have computed them from zeros, so they are part of the transferred state. The sender and the receiver are at the same
step, so the reference path from a variable to a tensor identifies that tensor.
"""

from __future__ import annotations

import re
import sys
import weakref
from collections import deque
from collections.abc import Container, Iterable, Iterator, Mapping
from contextlib import suppress
from itertools import accumulate, islice
from types import FrameType, FunctionType, ModuleType
from typing import Any, Final

import torch
from torch import Tensor, nn
from torch.optim import Optimizer
from torch.utils.data import DataLoader, Dataset

from grapevine.script.devices.transfers import overwrite
from grapevine.script.state.read_keys import COMPREHENSIONS
from grapevine.script.state.scope import join_scope
from grapevine.script.state.weights import can_travel
from grapevine.system.torch_internals import CHILDREN, version_of

#: The size limits for one small tensor, and for all of them together.
SMALL_BYTES, TOTAL_BYTES = 1 << 17, 1 << 23
#: The maximum number of references that the search follows from one object, and in total.
MAX_ITEMS, MAX_REFERENCES = 20_000, 300_000
_SKIPPED: Final = (str, int, float, type(None), type, ModuleType, FunctionType, Tensor, Optimizer, DataLoader, Dataset)
_OF_MODULES: Final = vars(nn.Module()).keys() - {CHILDREN}
#: The parts of a qualified name that only Python 3.11 has, as in `train.<locals>.<listcomp>` or `<listcomp>.<lambda>`.
_COMPREHENSION: Final = re.compile(r"(\.<locals>)?(\.?<(list|set|dict)comp>)+$|<(list|set|dict)comp>\.")


def small_tensors(paths: Container[str] | None = None) -> dict[str, Tensor]:
    """Return the small tensors that the running functions can reach, by their paths.

    With `grapevine.join`, these are only the tensors that the training loop has created or changed.

    Args:
        paths: Follow exactly these paths. By default, the search follows the first path to each object. Which one that is depends on
            the order of a function's variables, and so on the version of Python.
    """
    found, room = dict[str, Tensor](), TOTAL_BYTES
    for path, tensor, _ in reachable_tensors(paths, SMALL_BYTES):
        if tensor.nbytes <= room:
            found[path], room = tensor, room - tensor.nbytes
    return found


def reachable_tensors(
    paths: Container[str] | None = None, max_bytes: int = sys.maxsize
) -> Iterator[tuple[str, Tensor, Any]]:
    """Yield (path, tensor, the object that contains it) for the tensors up to a size. See `small_tensors`."""
    scope = join_scope()
    seen, queue = set[int](), deque(roots := _roots())
    num_left = MAX_REFERENCES + len(roots)
    while queue and num_left > 0:
        path, owner = queue.popleft()
        for name, value in list(islice(_items(owner), MAX_ITEMS)):
            num_left -= 1
            if paths is not None and f"{path}/{_text(name)}" not in paths:
                continue
            if type(value) is Tensor:
                if not value.is_nested and can_travel(value) and value.nbytes <= max_bytes:
                    if scope is not None and (scope.is_in_module(value) or not scope.is_written(value)):
                        continue
                    yield f"{path}/{_text(name)}", value, owner
            elif not issubclass(type(value), _SKIPPED) and (paths is not None or id(value) not in seen):
                seen.add(id(value))
                queue.append((f"{path}/{_text(name)}", value))


class Variables:
    """Restores the small tensors that a fast-forward created or changed. The others are kept, because they may hold new options."""

    def __init__(self) -> None:
        self._before = {id(each): (weakref.ref(each), _version(each)) for each in small_tensors().values()}

    def restore(self, saved: Mapping[str, Tensor]) -> None:
        # Format 2 has the frames of comprehensions in its paths. Their variables come later, and hide those of their functions.
        saved = {_without_comprehensions(path): value for path, value in saved.items()}
        paths = {start for path in saved for start in accumulate(path.split("/"), "{}/{}".format)}
        for path, tensor in small_tensors(paths).items():
            reference, version = self._before.get(id(tensor), (lambda: None, None))
            if reference() is tensor and version is not None and version == _version(tensor):
                continue
            value = saved.get(path)
            fits = value is not None and (value.shape, value.dtype) == (tensor.shape, tensor.dtype)
            if value is not None and fits and not torch.equal(tensor.cpu(), value):  # data can be in read-only memory
                overwrite(tensor, value)


def _version(tensor: Tensor) -> int | None:
    return None if tensor.is_inference() else version_of(tensor)


def _text(name: object) -> str:
    return str(name) if isinstance(name, str | int | float | tuple) else f"object {id(name)}"


def _without_comprehensions(path: str) -> str:
    root, slash, rest = path.partition("/")
    return _COMPREHENSION.sub("", root) + slash + rest


def _roots() -> list[tuple[str, Any]]:
    """Return the variables of the script's running functions and of their modules, the outermost first.

    The variables of a comprehension belong to its function, as they do since Python 3.12."""
    roots: dict[str, Any] = {}
    of_comprehensions: dict[str, Any] = {}
    frame: FrameType | None = sys._getframe()
    while frame is not None:
        if not (module := str(frame.f_globals.get("__name__"))).startswith(("grapevine.", "torch.")):
            roots[module] = frame.f_globals
            variables = ({} if frame.f_locals is frame.f_globals else dict(frame.f_locals)) | of_comprehensions
            if frame.f_code.co_name == "<module>":
                # Python 3.12 hides the variables of a comprehension outside a function, so other paths are preferred.
                return [*reversed(roots.items()), (f"{module}:", variables)]
            if frame.f_code.co_name in COMPREHENSIONS:
                of_comprehensions = variables
            else:
                roots[_without_comprehensions(f"{module}:{frame.f_code.co_qualname}")] = variables
                of_comprehensions = {}
        frame = frame.f_back
    return [*reversed(roots.items())]


def _items(owner: Any) -> Iterable[tuple[Any, Any]]:
    """Return what an object contains, without running its code."""
    kind = type(owner)
    if issubclass(kind, dict):
        return dict.items(owner)
    for sequence in (list, tuple, deque):
        if issubclass(kind, sequence):
            return enumerate(sequence.__iter__(owner))
    if not str(kind.__module__).startswith(("grapevine.", "torch.utils.data", "logging")):
        with suppress(AttributeError, TypeError):
            state: Any = object.__getstate__(owner)
            attributes, slots = state if isinstance(state, tuple) else (state, {})
            known = _OF_MODULES if issubclass(kind, nn.Module) else ()
            return [pair for pair in {**(attributes or {}), **slots}.items() if pair[0] not in known]
    return ()
