"""Imports and instantiates a task, given its name on the command line."""

from __future__ import annotations

import copy
import importlib
import inspect
import os
import sys
from collections.abc import Mapping
from types import ModuleType
from typing import Final, NamedTuple
from weakref import WeakKeyDictionary

import torch

from grapevine.checkpoints.registered import Registry
from grapevine.system.user_modules import searched_first
from grapevine.training.devices import device_of_peer
from grapevine.training.seeding import SetupRandomness
from grapevine.training.task import BUILT_IN, Task, TaskError, explained, mentions, suggest

#: The import can't use the seed of the run, because the task's defaults are needed to resolve the options.
IMPORT_SEED: Final = 0


class Setup(NamedTuple):
    """The random state and the registered objects of a task's setup."""

    randomness: SetupRandomness
    registry: Registry


_IMPORTED: Final[WeakKeyDictionary[ModuleType, Setup]] = WeakKeyDictionary()


def load_task(spec: str, seed: int = 0) -> Task:
    """Return the task of `create_task`."""
    return create_task(spec, seed)[0]


def create_task(spec: str, seed: int, *, imports_again: bool = False) -> tuple[Task, Setup]:
    """Import and instantiate a task, with seeded generators. Raises TaskError.

    Args:
        spec: A key of `BUILT_IN`, or "module:Class". The module is searched in the current folder first, as by `python -m`.
        imports_again: Whether the task gets its own global variables, from another execution of its module.
    """
    task_class, imported = _load_class(spec, imports_again=imports_again)
    randomness = copy.copy(imported.randomness) if seed == IMPORT_SEED else SetupRandomness(seed)
    registry = Registry(imported.registry.objects)
    with explained(f"task {spec!r} could not be built without arguments"), randomness.resumed(), registry.active():
        task = task_class()
    task.name = task.name or BUILT_IN.get(spec, spec).partition(":")[2]
    return task, Setup(randomness, registry)


def load_task_class(spec: str) -> type[Task]:
    """Import the class of a task. Raises TaskError."""
    return _load_class(spec, imports_again=False)[0]


def device_of_task(spec: str, name: str, peer: int = 0) -> torch.device:
    """Return `device_of_peer` after the import of a task, whose module may register the device. Raises TaskError and ConfigError."""
    load_task_class(spec)
    return device_of_peer(name, peer)


def task_defaults(spec: str) -> Mapping[str, object]:
    """Return `Task.defaults`. The task is instantiated only if it computes them. Raises TaskError."""
    task_class = load_task_class(spec)
    defaults: object = task_class.defaults
    is_constant = isinstance(defaults, Mapping) and not mentions(task_class, "defaults")
    return task_class.defaults if is_constant else load_task(spec).defaults


def _load_class(spec: str, *, imports_again: bool) -> tuple[type[Task], Setup]:
    if spec == "timing":
        raise TaskError("task 'timing' has no model, so it works with `grapevine simulate` only: choose another task.")
    if ":" not in spec and spec not in BUILT_IN:
        raise TaskError(f"task {spec!r} is unknown; {suggest(spec, BUILT_IN)}, or give your own as module:Class.")
    module_name, _, class_name = BUILT_IN.get(spec, spec).partition(":")
    if not module_name or not class_name:
        raise TaskError(f"task {spec!r} is incomplete; write module:Class, for instance examples.my_task:Spirals.")
    if imports_again:
        sys.modules.pop(module_name, None)
    setup = Setup(SetupRandomness(IMPORT_SEED), Registry())
    with setup.randomness.resumed(), setup.registry.active():
        module = _import(module_name)
    return _find_class(module, class_name), _IMPORTED.setdefault(module, setup)


def _import(name: str) -> ModuleType:
    here = os.getcwd()
    with explained(f"module {name!r} could not be imported"), searched_first(here):
        try:
            return importlib.import_module(name)
        except ModuleNotFoundError as error:
            if error.name and (name == error.name or name.startswith(error.name + ".")):
                raise TaskError(f"there is no module {name!r} in {here} or on the python path.") from error
            raise


def _find_class(module: ModuleType, name: str) -> type[Task]:
    found = getattr(module, name, None)
    if found is None:
        tasks = [n for n, v in vars(module).items() if inspect.isclass(v) and issubclass(v, Task) and v is not Task]
        raise TaskError(f"module {module.__name__!r} has no class {name!r}; {suggest(name, tasks)}.")
    if not inspect.isclass(found) or not issubclass(found, Task):
        raise TaskError(f"{module.__name__}:{name} is not a subclass of grapevine.Task.")
    return found
