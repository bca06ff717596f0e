"""Build the model that `grapevine.fit` returns, in the process of its caller."""

import importlib
import sys
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path
from typing import Any, Final

import torch
from safetensors.torch import load_file
from torch import Tensor, nn

from grapevine.monitoring.report.model_file import with_own_names
from grapevine.system.user_code import is_user_file
from grapevine.training.loading import instantiate, load_task_class, setup_of_import
from grapevine.training.task import Task, TaskError, build_model, explained, share_attribute

#: The user's modules that an earlier call has imported. The next call imports them again, because the peers see their edits too.
_IMPORTED: Final[set[str]] = set()


def trained_model(kind: type[Task] | None, config: Mapping[str, Any], file: Path) -> nn.Module:
    """Return a new model of the task with the `state_dict()` in a file. Raises TaskError.

    Args:
        kind: The class of the task, or None to import it.
        config: The options of the run, including those of this host.
    """
    spec, seed = config["task"], config["seed"]
    with torch.random.fork_rng(range(torch.cuda.device_count())):
        if kind is None:
            with _importing():
                kind = load_task_class(spec)
        task, setup = instantiate(kind, spec, seed, config["task_options"], setup_of_import(kind))
        with setup.registry.active():
            module = build_model(task, seed)
            if any(share_attribute(task, method, "model") for method in ("train_data", "test_data")):
                before = {**vars(task)}
                with explained(f"the data of task {task.name!r} could not be loaded"), setup.randomness.resumed():
                    task.train_data()
                    task.test_data()
                if any(before.get(name) is not value for name, value in vars(task).items()):
                    module = build_model(task, seed)
    with explained(f"the trained weights do not fit the model of task {task.name!r} in this process"):
        state, saved = module.state_dict(), load_file(file)
        tensors = {name: each for name, each in state.items() if isinstance(each, Tensor)}
        names = dict(zip(with_own_names(tensors), tensors, strict=True))
        if different := sorted(names.keys() ^ saved.keys()):
            raise TaskError(
                f"the model of task {task.name!r} in this process and the trained one differ in {different[0]!r}."
            )
        state.update({names[name]: each for name, each in saved.items()})
        module.load_state_dict(state)
    return module.eval()


@contextmanager
def _importing() -> Iterator[None]:
    """Import the current files of a task inside a `with` block, and restore `sys.path` afterwards."""
    for name in _IMPORTED:
        sys.modules.pop(name, None)
    _IMPORTED.clear()
    importlib.invalidate_caches()
    path, before = [*sys.path], {*sys.modules}
    try:
        yield
    finally:
        sys.path[:] = path
        files = {name: getattr(sys.modules[name], "__file__", None) for name in sys.modules.keys() - before}
        _IMPORTED.update(name for name, file in files.items() if isinstance(file, str) and is_user_file(file))
