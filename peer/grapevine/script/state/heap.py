"""All heap scans, which find objects through the garbage collector. docs/reference/limits.md lists their purposes.

An optimizer knows neither its modules nor its schedulers, so Grapevine asks the garbage collector. A search also finds objects that are
unrelated to the training; scope.py decides which ones may be sent or overwritten."""

from __future__ import annotations

import gc
from collections.abc import Iterator
from typing import Any

from torch import nn
from torch.nn.parameter import is_lazy

from grapevine.system.torch_internals import CHILDREN, own_children


def instances_of(*classes: type) -> list[Any]:
    """Return all instances of these classes. This avoids `isinstance`, which could run the code of a proxy."""
    return [each for each in gc.get_objects() if issubclass(type(each), classes)]


def all_referents() -> Iterator[Any]:
    """Yield all objects to which another one refers. This includes those that the collector does not list, such as generators of torch."""
    for each in gc.get_objects():
        yield from gc.get_referents(each)


def referrers_of(*objects: object) -> list[Any]:
    """Return the objects that refer directly to any of these."""
    return gc.get_referrers(*objects) if objects else []


def all_modules() -> list[nn.Module]:
    """Return all constructed modules."""
    return [each for each in instances_of(nn.Module) if CHILDREN in vars(each)]


def outermost_modules(*, with_lazy: bool = False) -> list[nn.Module]:
    """Return the modules that have no parent. `with_lazy` includes those with uninitialized parameters."""
    modules = all_modules()
    children = {id(child) for module in modules for child in own_children(module).values()}
    roots = [module for module in modules if id(module) not in children]
    return [root for root in roots if with_lazy or not any(map(is_lazy, root.parameters()))]
