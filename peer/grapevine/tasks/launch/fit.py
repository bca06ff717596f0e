"""`grapevine.fit`: run `grapevine up` for a Python program, and return the trained model and the report.

The launcher runs in a new process (cli/fit_process.py). It needs the main thread for its signal handlers, fixed string hashes, and the only
event loop of its process, and it may exit at once. So the caller's process keeps its state, and can be a notebook kernel.
"""

import inspect
import linecache
import os
import sys
import tempfile
import types
from pathlib import Path
from typing import Any, NamedTuple

from torch import nn

from grapevine.options.plug_in_options import declarations, type_of
from grapevine.options.task_names import MAIN
from grapevine.system.caller_code import FOLDER_VARIABLE, store_class
from grapevine.system.exit_codes import ExitCode
from grapevine.tasks.launch.fit_files import Outcome, Request
from grapevine.tasks.launch.fit_launcher import run_launcher
from grapevine.tasks.launch.fit_model import trained_model
from grapevine.training.task import Task, TaskError, explained
from grapevine_topology.declared_option import DeclaredOption


class FitResult(NamedTuple):
    """The result of `fit`. Unpack it as ``model, report = grapevine.fit(...)``.

    Attributes:
        model: A new result of the task's `model()` in evaluation mode, with the final weights and buffers of the run.
        report: The content of the `--report` file, such as ``report["test_accuracy"]``.
    """

    model: nn.Module
    report: dict[str, Any]


class FitError(RuntimeError):
    """`fit` has failed. The message is the one that `grapevine up` prints.

    Attributes:
        exit_code: The exit code of that command, such as 2 for an invalid option and 8 for an error of the task.
        report: The report, or None if the run has not trained.
    """

    def __init__(self, message: str, exit_code: int = ExitCode.BUG, report: dict[str, Any] | None = None) -> None:
        super().__init__(message)
        self.exit_code, self.report = int(exit_code), report


def fit(task: type[Task] | str | os.PathLike[str], **options: Any) -> FitResult:
    """Train a task with several peers on this host, as `grapevine up` does.

    The peers are new processes. They import a class from its module. A class from a notebook or from the running script is copied to them
    with the global variables that it uses, so a script needs no ``if __name__ == "__main__"``.

    An interrupt stops the peers, and returns the model so far. A second one, or one before the first round, raises `KeyboardInterrupt`.

    Args:
        task: A subclass of `Task`, or a value of `--task`, such as ``"digits"`` or ``"job.py"``.
        **options: Options by their names in the config file, such as ``peers=4``, and the task's own options. ``config`` is the path of a
            config file. None leaves an option of Grapevine unset.

    Returns:
        The trained model and the report. The model is also saved, unless you pass ``save="none"``.

    Raises:
        FitError: If an option is invalid, or the task or the run fails.
        TypeError: If `task` is neither a subclass of `Task` nor a name.

    Example:
        ```python
        import grapevine

        model, report = grapevine.fit("digits", peers=2, max_rounds=100)
        print(report["test_accuracy"])
        ```
    """
    if FOLDER_VARIABLE in os.environ:
        raise FitError('fit() runs again when a peer imports the task; call it under `if __name__ == "__main__":`')
    with tempfile.TemporaryDirectory(prefix="grapevine-fit-") as name:
        folder = Path(name)
        try:
            spec = _name_for_peers(task, folder)
            with explained("an option can't be passed to the peers"):
                Request(spec, options).write(folder)
        except TaskError as error:
            raise FitError(str(error), ExitCode.CONFIG) from error.__cause__
        code, was_interrupted = run_launcher(folder)
        outcome = Outcome.read(folder)
        if outcome.error is not None:
            raise FitError(outcome.error, code, outcome.report)
        if outcome.report is None or outcome.model_file is None:
            if was_interrupted:
                raise KeyboardInterrupt
            how = f"signal {-code}" if code < 0 else f"exit code {code}"
            raise FitError(f"the run has ended without a model ({how})", max(code, ExitCode.BUG), outcome.report)
        try:
            config = outcome.report["config"] | {"task_options": outcome.task_options}
            model = trained_model(task if inspect.isclass(task) else None, config, outcome.model_file)
        except TaskError as error:
            kept = "" if outcome.model_file.is_relative_to(folder) else f" The weights are in {outcome.model_file}."
            raise FitError(f"{error}{kept}", ExitCode.TASK, outcome.report) from error.__cause__
        return FitResult(model, outcome.report)


def _name_for_peers(task: object, folder: Path) -> str:
    """Return the value of --task. Store a class in the folder if other processes can't import it. Raises TypeError and TaskError."""
    if isinstance(task, str | os.PathLike):
        return os.fspath(task)
    if isinstance(task, Task):
        name = type(task).__name__
        raise TypeError(
            f"each peer builds its own task, so pass the class and its options, as in fit({name}, hidden=256)"
        )
    if not (inspect.isclass(task) and issubclass(task, Task)):
        raise TypeError(f"task must be a subclass of grapevine.Task or a name such as 'job.py:Job', not {task!r:.100}")
    module = sys.modules.get(task.__module__)
    file = getattr(module, "__file__", None)
    if task.__module__ != MAIN and file and vars(module).get(task.__name__) == task:
        is_elsewhere = (
            "." not in task.__module__ and Path(file).stem == task.__module__ and Path(file).parent != Path.cwd()
        )
        return f"{file if is_elsewhere else task.__module__}:{task.__name__}"
    with explained(f"{task.__name__}, or a global variable that it uses, can't be copied to the peers"):
        store_class(_with_resolved_types(task), folder, _cell_labels())
    return f"{MAIN}:{task.__name__}"


def _with_resolved_types(task: type[Task]) -> type[Task]:
    """Return a subclass with the types of the options as objects. An annotation that is a string needs the names of this process."""
    hints = {name: type_of(task, name, option) for name, option in declarations(task, DeclaredOption).items()}
    members = {"__annotations__": hints, "__module__": task.__module__}
    return types.new_class(task.__name__, (task,), exec_body=lambda body: body.update(members)) if hints else task


def _cell_labels() -> dict[str, str]:
    """Return a name such as "Cell In[3]" for the file name of each notebook cell, as IPython's tracebacks show it."""
    shell = sys.modules["IPython"].get_ipython() if "IPython" in sys.modules else None
    label_of = getattr(getattr(shell, "compile", None), "format_code_name", lambda file: None)
    return {file: " ".join(label) for file in [*linecache.cache] if (label := label_of(file))}
