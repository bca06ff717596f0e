"""Finds the best score and the patience of early stopping in a framework's trainer, such as that of ultralytics or Lightning.

A detector's evaluation can't be replayed in skipped steps (step_reads.py), so these numbers must come from the run. They are selected by
name, because a framework's other numbers can be process ids or file offsets."""

import re
from collections import deque
from collections.abc import Iterable, Iterator
from contextlib import suppress
from types import FrameType, FunctionType, ModuleType
from typing import Any, Final

from torch import Tensor, nn
from torch.utils.data import DataLoader, Dataset

from grapevine.scripts.runtime.state.read_keys import callers, module_of
from grapevine.system.user_code import origin_of

#: The search follows this many references, as in `trainer.callback_handler.callbacks[0]`.
MAX_DEPTH: Final = 3
MAX_OBJECTS: Final = 1000
MAX_CALLBACKS: Final = 64
_SCORE: Final = re.compile(r"(?:^|_)(?:best|patience|bad)(?:_|$)|^wait(?:_count)?$")
_SKIPPED: Final = (type, ModuleType, FunctionType, Tensor, nn.Module, Dataset, DataLoader)


def framework_frames() -> Iterator[FrameType]:
    """Return the running methods of installed packages other than torch and Grapevine, the innermost first."""
    methods = (each for each in callers() if each.f_code.co_varnames[:1] == ("self",))
    installed = (each for each in methods if origin_of(each.f_code.co_filename) == "package")
    return (each for each in installed if not module_of(each).startswith(("torch.", "grapevine.")))


def framework_scores(trainers: Iterable[object]) -> Iterator[tuple[str, dict[str, Any], str]]:
    """Yield (path, attributes of its object, name) for each score in these objects and in those that they refer to."""
    roots = {id(each): each for each in trainers}
    seen, queue = set(roots), deque((type(each).__qualname__, each, 0) for each in roots.values())
    while queue:
        path, owner, depth = queue.popleft()
        attributes = _attributes(owner)
        yield from ((f"{path}/{name}", attributes, name) for name in [*attributes] if _SCORE.search(str(name)))
        if depth == MAX_DEPTH:
            continue
        children: list[tuple[object, Any]] = [*enumerate(owner)] if type(owner) is list else [*attributes.items()]
        for name, child in children:
            is_short_list = type(child) is list and len(child) <= MAX_CALLBACKS
            if id(child) not in seen and len(seen) < MAX_OBJECTS and (is_short_list or _attributes(child)):
                seen.add(id(child))
                queue.append((f"{path}/{name}", child, depth + 1))


def _attributes(owner: object) -> dict[str, Any]:
    with suppress(Exception):
        if not issubclass(type(owner), _SKIPPED) and not type(owner).__module__.startswith("grapevine."):
            attributes: dict[str, Any] = object.__getattribute__(owner, "__dict__")
            return attributes
    return {}
