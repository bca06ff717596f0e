"""All heap scans, which find objects through the garbage collector.

An optimizer knows neither its modules nor its schedulers, so Grapevine asks the garbage collector. A search also finds objects that are
unrelated to the training; scope.py decides which ones may be sent or overwritten.

The scans look for:

    modules                     to find buffers, frozen weights, copies and the names of weights
    schedulers                  to copy those of the optimizers
    modules and tensors         to notice later what a `grapevine.join` block has changed
    lists and dicts of tensors  to copy an EMA from a checkpoint of version 0.3 or earlier
    BatchNorm layers            to give a shard two samples if they need that
    `itertools.cycle`           to keep placeholders out of batches that the script repeats
    `DistributedDataParallel`   to disable its reducer
    optimizers and generators   to warn about noise under a fixed seed, with `--partition own`
    trainers of frameworks      to find the progress of the training
"""

import gc
import weakref
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from itertools import chain, compress, starmap
from typing import Any, Final

from torch import nn
from torch.nn.parameter import is_lazy
from torch.optim.lr_scheduler import LRScheduler

from grapevine.training.torch_internals import CHILDREN, own_children

_OF_STATES: Final = (nn.Module, LRScheduler)
_scanned: Final = ContextVar[list[weakref.ref[Any]] | None]("scanned", default=None)


def _scan(source: Iterator[list[Any]], is_wanted: Callable[[int], bool]) -> list[Any]:
    """Return the objects in a lazily made list whose class has a wanted id. `is_wanted` must be a function in C.

    The collector also lists a tuple that another thread is still building, and that thread fails if it resumes while the tuple has a second
    reference. So one call into C makes the list, filters it and empties it. It runs no bytecode, so no other thread gets the interpreter.
    """
    objects: list[Any] = []
    fill, empty = map(objects.extend, source), starmap(objects.clear, [()])
    return list(chain(fill, compress(objects, map(is_wanted, map(id, map(type, objects)))), empty))[1:-1]


def _subclass_ids(classes: Iterable[type]) -> set[int]:
    return {number for each in classes for number in (id(each), *_subclass_ids(type.__subclasses__(each)))}


@contextmanager
def one_scan() -> Iterator[None]:
    """Answer all searches for modules and schedulers inside a `with` block from one scan, which takes most of the time of a state."""
    token = _scanned.set([*map(weakref.ref, instances_of(*_OF_STATES))])
    try:
        yield
    finally:
        _scanned.reset(token)


def instances_of(*classes: type) -> list[Any]:
    """Return all instances of these classes. This avoids `isinstance`, which could run the code of a proxy."""
    if (scanned := _scanned.get()) is not None and all(issubclass(each, _OF_STATES) for each in classes):
        return [found for each in scanned if issubclass(type(found := each()), classes)]
    return _scan(starmap(gc.get_objects, [()]), _subclass_ids(classes).__contains__)


def referred_instances_of(*classes: type) -> list[Any]:
    """Return the instances to which another object refers, also those that the collector does not list, such as torch's generators."""
    return _scan(starmap(gc.get_referents, starmap(gc.get_objects, [()])), _subclass_ids(classes).__contains__)


def referrers_of(*objects: object) -> list[Any]:
    """Return the objects that refer directly to any of these, except tuples."""
    return _scan(starmap(gc.get_referrers, [objects]), id(tuple).__ne__) if objects else []


def all_modules() -> list[nn.Module]:
    """Return all constructed modules."""
    return [each for each in instances_of(nn.Module) if CHILDREN in vars(each)]


def outermost_modules(*, with_lazy: bool = False) -> list[nn.Module]:
    """Return the modules that have no parent. `with_lazy` includes those with uninitialized parameters."""
    modules = all_modules()
    children = {id(child) for module in modules for child in [*own_children(module).values()]}
    roots = [module for module in modules if id(module) not in children]
    return [root for root in roots if with_lazy or not any(map(is_lazy, root.parameters()))]
