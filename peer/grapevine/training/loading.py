"""Imports and instantiates a task, given its name and its options on the command line."""

import copy
import importlib
import inspect
import os
import sys
from collections.abc import Mapping, Sequence
from contextlib import nullcontext
from numbers import Integral
from pathlib import Path
from types import ModuleType
from typing import Final, NamedTuple
from weakref import WeakKeyDictionary

import torch

from grapevine.checkpoints.registered import Registry
from grapevine.options.config import DECLARED, OPTIONS
from grapevine.options.plug_in_options import declarations, option_values
from grapevine.options.task_names import MAIN, is_own_task, split_task
from grapevine.system.caller_code import has_stored_class, load_stored_class
from grapevine.system.exit_codes import ConfigError
from grapevine.system.user_errors import note_user_module
from grapevine.system.user_modules import searched_first
from grapevine.training.devices import device_of_peer, share_default_device
from grapevine.training.seeding import SetupRandomness
from grapevine.training.task import BUILT_IN, Task, TaskError, explained, mentions, suggest
from grapevine_topology.declared_option import DeclaredOption
from grapevine_topology.suggestion import closest_name

#: The import can't use the seed of the run, because the task's defaults are needed to resolve the options.
IMPORT_SEED: Final = 0
#: Names that other trainers have for options of Grapevine.
_USUAL_NAMES: Final = {"learning_rate": "lr", "epochs": "max_epochs", "max_steps": "max_rounds"}


class Setup(NamedTuple):
    """The random state and the registered objects of a task's setup."""

    randomness: SetupRandomness
    registry: Registry


_IMPORTED: Final[WeakKeyDictionary[ModuleType, Setup]] = WeakKeyDictionary()
#: The folder that was searched first for each module. The search takes milliseconds, and each simulated peer would repeat it.
_SEARCHED: Final[WeakKeyDictionary[ModuleType, str]] = WeakKeyDictionary()
#: The name in `sys.modules` of the module that has the class from the caller of `grapevine.fit`.
_OF_CALLER: Final = "__grapevine_caller__"


def load_task(spec: str, seed: int = 0, options: Sequence[str] = ()) -> Task:
    """Return the task of `create_task`."""
    return create_task(spec, seed, options)[0]


def create_task(
    spec: str, seed: int, options: Sequence[str] = (), *, imports_again: bool = False
) -> tuple[Task, Setup]:
    """Import and instantiate a task, with seeded generators. Raises TaskError.

    Args:
        spec: A key of `BUILT_IN`, "module:Class", "job.py:Job" or "job.py". A module is searched in the current folder first, as by
            `python -m`.
        options: The task's options, as NAME=VALUE.
        imports_again: Whether the task gets its own global variables, from another execution of its module.
    """
    task_class, imported = _load_class(spec, imports_again=imports_again)
    return instantiate(task_class, spec, seed, options, imported)


def instantiate(
    task_class: type[Task], spec: str, seed: int, options: Sequence[str], imported: Setup
) -> tuple[Task, Setup]:
    """Instantiate the class of `spec`, as `create_task` does. `imported` is the setup after the import of its module."""
    values = _values(task_class, spec, options)
    randomness = copy.copy(imported.randomness) if seed == IMPORT_SEED else SetupRandomness(seed)
    registry = Registry(imported.registry.objects)
    with explained(f"task {spec!r} could not be built without arguments"), randomness.resumed(), registry.active():
        # The values are not in a subclass, as those of a plug-in are, because pickle could not send that to a DataLoader worker.
        task = task_class.__new__(task_class)
        vars(task).update(values)
        task_class.__init__(task)
        share_default_device()
    task.name = task.name or split_task(BUILT_IN.get(spec, spec))[1] or task_class.__name__
    return task, Setup(randomness, registry)


def load_task_class(spec: str) -> type[Task]:
    """Import the class of a task. Raises TaskError."""
    return _load_class(spec, imports_again=False)[0]


def setup_of_import(task_class: type[Task]) -> Setup:
    """Return the setup after the import of a task's module. It is empty if the caller has imported the module."""
    module = sys.modules.get(task_class.__module__)
    return (module and _IMPORTED.get(module)) or Setup(SetupRandomness(IMPORT_SEED), Registry())


def with_class_name(spec: str) -> str:
    """Return "job.py:Job" for "job.py", and any other name unchanged. Raises TaskError."""
    return f"{spec}:{load_task_class(spec).__name__}" if spec.endswith(".py") else spec


def declared_options(spec: str) -> dict[str, DeclaredOption]:
    """Return the options of a task by name. This imports it. Raises TaskError."""
    return declarations(load_task_class(spec), DeclaredOption) if is_own_task(spec) else {}


def per_host_options(spec: str) -> set[str]:
    """Return the names of the options of a task that may differ between hosts. This imports it. Raises TaskError."""
    return {name for name, option in declared_options(spec).items() if option.per_host}


def shared_options(spec: str, options: Sequence[str]) -> list[str]:
    """Return the texts NAME=VALUE without those that may differ between hosts. This imports the task. Raises TaskError."""
    own = per_host_options(spec)
    return [word for word in options if word.partition("=")[0] not in own]


def task_option_values(spec: str, options: Sequence[str]) -> dict[str, object]:
    """Return the values of all options of a task, including defaults. This imports it. Raises TaskError."""
    return _values(load_task_class(spec), spec, options) if is_own_task(spec) else {}


def _values(task_class: type[Task], spec: str, options: Sequence[str]) -> dict[str, object]:
    for name in sorted(declarations(task_class, DeclaredOption).keys() & vars(Task).keys() - {"eval_batch_size"}):
        raise TaskError(f"the option {name!r} of task {spec} hides Task.{name}; give it another name.")
    with explained(f"task {spec!r} failed to declare its options"):
        try:
            return option_values("--task-option", spec, task_class, options)
        except ConfigError as error:
            raise TaskError(str(error) if str(error).endswith("?") else f"{error}.") from None


def device_of_task(spec: str, name: str, peer: int = 0) -> torch.device:
    """Return `device_of_peer` after the import of a task, whose module may register the device. Raises TaskError and ConfigError."""
    load_task_class(spec)
    return device_of_peer(name, peer)


def task_defaults(spec: str, options: Sequence[str] = ()) -> Mapping[str, object]:
    """Return `Task.defaults` with the batch size of `Task.loader`, and validate their keys and the options. Raises TaskError.

    The task is instantiated only if it may compute one of the two attributes.
    """
    task_class = load_task_class(spec)
    _values(task_class, spec, options)
    is_constant = all(
        isinstance(getattr(task_class, name), Mapping) and not mentions(task_class, name)
        for name in ("defaults", "loader")
    )
    task = task_class if is_constant else load_task(spec, options=options)
    name = task.name or task_class.__name__
    with explained(f"defaults of task {name!r} failed"):
        defaults = dict(task.defaults)
    for key in defaults:
        if key == "task" or key not in OPTIONS:
            raise TaskError(f"defaults of task {name!r} has the key {key!r}, {_advice_for_key(str(key), task_class)}")
    with explained(f"loader of task {name!r} failed"):
        loader: object = task.loader
    size = loader.get("batch_size") if isinstance(loader, Mapping) else None
    if size is not None and (not isinstance(size, Integral) or int(size) < 1):
        raise TaskError(f"loader of task {name!r} has the batch_size {size!r}; use a positive integer.")
    if size is not None and str(defaults.setdefault("batch_size", int(size))) != str(size):
        raise TaskError(
            f"task {name!r} has the batch_size {size} in loader, but {defaults['batch_size']} in defaults; remove one of them."
        )
    return defaults


def _advice_for_key(key: str, task_class: type[Task]) -> str:
    """Return the end of the error message for a key that `Task.defaults` can't have."""
    if key in declarations(task_class, DeclaredOption):
        return f"which is an option of the task; set its default with {key} = option(VALUE)."
    if key == "task":
        return "but only --task selects the task; remove the key."
    if key in DECLARED:
        return "which is an option of `grapevine run`; remove the key."
    if key in vars(Task) and key not in _USUAL_NAMES:
        return f"which is not an option; define {key} in the class instead."
    if key in ("collate_fn", "num_workers", "pin_memory", "prefetch_factor", "sampler", "batch_sampler"):
        return "which is an argument of DataLoader; move it to the task's loader."
    if key in ("weight_decay", "momentum", "betas", "eps"):
        return "which is an argument of the optimizer; pass it in the task's optimizer()."
    close = _USUAL_NAMES.get(key) or closest_name(key, OPTIONS)
    return "which is not an option; " + (f"did you mean {close}?" if close else "`grapevine init` lists them.")


def _load_class(spec: str, *, imports_again: bool) -> tuple[type[Task], Setup]:
    if spec == "timing":
        raise TaskError("task 'timing' has no model, so it works with `grapevine simulate` only: choose another task.")
    if not is_own_task(spec) and spec not in BUILT_IN:
        raise TaskError(
            f"task {spec!r} is unknown; {suggest(spec, BUILT_IN)}, or give your own as file.py:Class or module:Class."
        )
    source, class_name = split_task(BUILT_IN.get(spec, spec))
    if not source or not (class_name or spec.endswith(".py")):
        raise TaskError(f"task {spec!r} is incomplete; write module:Class, for instance examples.my_task:Spirals.")
    setup = Setup(SetupRandomness(IMPORT_SEED), Registry())
    with setup.randomness.resumed(), setup.registry.active():
        if source == MAIN and has_stored_class():
            module = _module_of_caller(class_name, again=imports_again)
        elif source.endswith(".py"):
            module = _import_file(source, again=imports_again)
        else:
            module = _import(source, os.getcwd(), again=imports_again)
    share_default_device()
    note_user_module(module.__name__, getattr(module, "__file__", None))
    found = _find_class(module, class_name) if class_name else _only_class(module, source)
    return found, _IMPORTED.setdefault(module, setup)


def _import(name: str, folder: str, *, again: bool) -> ModuleType:
    if again:
        sys.modules.pop(name, None)
    if (module := sys.modules.get(name)) and _SEARCHED.get(module) == folder and folder in sys.path:
        return module
    with explained(f"module {name!r} could not be imported"), searched_first(folder):
        try:
            module = importlib.import_module(name)
        except ModuleNotFoundError as error:
            if error.name and (name == error.name or name.startswith(error.name + ".")):
                hint = f"; for a file, write {name}.py" if "/" in name else ""
                raise TaskError(f"there is no module {name!r} in {folder} or on the python path{hint}.") from error
            raise
    _SEARCHED[module] = folder
    return module


def _import_file(given: str, *, again: bool) -> ModuleType:
    """Import a file under the name that `import` would give it, so that DataLoader workers find its classes."""
    path = Path(os.path.abspath(os.path.expanduser(given)))
    if not path.is_file():
        raise TaskError(f"there is no file {path}.")
    if "." in path.stem:
        raise TaskError(f"Python can't import {given}, because its name has a second dot; rename the file.")
    root = path.parent
    while (root / "__init__.py").is_file() and root.name.isidentifier():
        root = root.parent
    if os.getcwd() not in sys.path:
        sys.path.append(os.getcwd())
    name = ".".join(path.relative_to(root).with_suffix("").parts)
    with searched_first(str(path.parent)) if root != path.parent else nullcontext():
        module = _import(name, str(root), again=again)
    if not path.samefile(found := getattr(module, "__file__", None) or root):
        raise TaskError(f"`import {name}` finds {found} instead of {given}; rename the file.")
    return module


def _module_of_caller(class_name: str, *, again: bool) -> ModuleType:
    if again or _OF_CALLER not in sys.modules:
        module = ModuleType(MAIN)
        with explained(f"the class {class_name} could not be loaded in a new process"):
            setattr(module, class_name, load_stored_class())
        sys.modules[_OF_CALLER] = module
    return sys.modules[_OF_CALLER]


def _tasks_in(module: ModuleType) -> dict[str, type[Task]]:
    return {n: v for n, v in vars(module).items() if inspect.isclass(v) and issubclass(v, Task) and v is not Task}


def _find_class(module: ModuleType, name: str) -> type[Task]:
    found = getattr(module, name, None)
    if found is None:
        raise TaskError(f"module {module.__name__!r} has no class {name!r}; {suggest(name, _tasks_in(module))}.")
    if not inspect.isclass(found) or not issubclass(found, Task):
        raise TaskError(f"{module.__name__}:{name} is not a subclass of grapevine.Task.")
    return found


def _only_class(module: ModuleType, file: str) -> type[Task]:
    """Return the one task that a file defines. Imported classes do not count, nor do abstract bases of a complete task."""
    own = {n: v for n, v in _tasks_in(module).items() if (v.__module__, v.__name__) == (module.__name__, n)}
    names = [name for name, each in own.items() if not inspect.isabstract(each)] or list(own)
    if not names:
        raise TaskError(f"{file} defines no subclass of grapevine.Task; to train a script, use `grapevine run {file}`.")
    if len(names) > 1:
        raise TaskError(f"{file} defines the tasks {', '.join(names)}; choose one, as in --task {file}:{names[0]}.")
    return own[names[0]]
