"""The process in which `grapevine.fit` runs `grapevine up` (tasks/launch/fit.py). It writes the results to a file for its caller."""

import os
import shutil
import signal
import sys
import threading
from pathlib import Path

from grapevine.cli.app import run_cluster
from grapevine.cli.entry import run_command
from grapevine.cli.options import load_config, set_error_format
from grapevine.cli.task_flags import options_of_task
from grapevine.options.config import OPTIONS, Config, check_option
from grapevine.options.interfaces import FIT
from grapevine.options.plug_ins import overridden
from grapevine.system.caller_code import FOLDER_VARIABLE
from grapevine.system.exit_codes import ConfigError, ExitCode, Fatal
from grapevine.system.limits import check_sizes
from grapevine.tasks.launch.fit_files import Outcome, Request
from grapevine_topology import TopologyError
from grapevine_topology.suggestion import suggest

# This module imports torch, for which the fork server must not wait.
lazy from grapevine.tasks.launch.fit_results import FitResults


def main() -> None:
    folder, outcome, is_orphan = Path(os.environ[FOLDER_VARIABLE]), Outcome(), threading.Event()

    def train() -> None:
        try:
            _train(Request.read(folder), folder, outcome)
        except (Fatal, ConfigError, TopologyError) as error:  # the caller raises it, so it is not printed here
            outcome.error = str(error)
            sys.exit(error.code if isinstance(error, Fatal) else ExitCode.CONFIG)
        finally:
            if is_orphan.is_set():
                shutil.rmtree(folder, ignore_errors=True)
            else:
                outcome.write(folder)
        sys.exit(ExitCode.OK)

    caller = os.dup(0)
    with open(os.devnull) as nothing:  # for the task and the peers
        os.dup2(nothing.fileno(), 0)
    threading.Thread(target=_stop_without, args=(caller, is_orphan), name="caller", daemon=True).start()
    run_command(train)


def _stop_without(caller: int, is_orphan: threading.Event) -> None:
    """Stop the run when the caller has ended, as after the restart of a notebook kernel. That closes the pipe."""
    os.read(caller, 1)
    is_orphan.set()
    os.kill(os.getpid(), signal.SIGTERM)


def _train(request: Request, folder: Path, outcome: Outcome) -> None:
    config = _config_of(request)
    outcome.task_options = config.task_options
    run_cluster(config, make_results=lambda *given: FitResults(*given, folder=folder, outcome=outcome))


def _config_of(request: Request) -> Config:
    """Return the config for the arguments of `fit`. Raise ConfigError or Fatal."""
    known = {*OPTIONS, "config"}
    given = {name: value for name, value in request.options.items() if name in known and value is not None}
    own = {name: value for name, value in request.options.items() if name not in known}
    check_sizes({**given, "task": request.task, "task_options": own})
    file = Path(given.pop("config")) if "config" in given else None
    for name in sorted(given.keys() & OPTIONS):
        check_option(name, FIT)
    if own:
        set_error_format(given)
        declared = options_of_task(request.task)
        for name in sorted(own.keys() - declared.keys()):
            raise ConfigError(f"unknown option {name!r}; {suggest(name, (*OPTIONS, *declared))}")
        given = overridden(given, {"task_options": own})
    return load_config({**given, "task": request.task}, file)
