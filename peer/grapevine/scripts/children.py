"""Distributes training that the script starts in a child process, as launchers do.

A Python child that the script waits for borrows the connections to the daemon. If it runs no forward pass, the script gets them back. For
any other child that may train, Grapevine prints a warning that it is not distributed.
"""

import os
import re
import shutil
import subprocess
import sys
import threading
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from functools import wraps
from multiprocessing.process import BaseProcess
from pathlib import Path
from typing import Any, Final

import torch

from grapevine.channel.variables import DAEMON, EVENTS, INPUT, UNUSED
from grapevine.scripts.cluster import Cluster
from grapevine.scripts.runtime.engine_connection import PeerNotNeeded
from grapevine.scripts.runtime.file_access.paths import is_path
from grapevine.scripts.runtime.patching import Method, patched
from grapevine.scripts.runtime.state.read_keys import callers, module_of
from grapevine.system.own_process import command, print_notice

#: These modules wait for the child that they start.
WAITING: Final = ("subprocess", "accelerate.commands.launch")
#: The interpreter options that a child's command line may contain.
FLAGS: Final = ("-u", "-B", "-O", "-OO", "-s")
MAY_TRAIN: Final = re.compile(r"\.(py|sh)\b|\b(torchrun|accelerate|deepspeed)\b|python\S* (-u )?-m (?!pip\b)")
NOT_SHARED: Final = (
    "the script starts a child process ({}); training in a child process is not distributed, so pass the training "
    "script itself to `grapevine run`"
)


class Children:
    """Lends the script's daemon connections to its child processes.

    Args:
        arguments: The first two command-line arguments of script_process.py.
        variables: Its environment variables.
        folder: A folder shared by all scripts of the daemon.

    Attributes:
        has_trained: Whether a child used the cluster.
    """

    def __init__(self, cluster: Cluster, arguments: Sequence[str], variables: Mapping[str, str], folder: Path) -> None:
        self.has_trained = False
        self._cluster, self._arguments, self._variables = cluster, arguments, variables
        self._unused = folder / f"unused-{os.getpid()}"
        self._borrower: subprocess.Popen[Any] | None = None
        self._has_noticed = False
        self._num_started = 0
        self._pid = os.getpid()

    @contextmanager
    def watched(self) -> Iterator[None]:
        """Watch the children that the script starts inside a `with` block."""
        with (
            patched(subprocess.Popen, "__init__", self._start),
            patched(subprocess.Popen, "wait", self._wait),
            patched(os, "system", self._noticing(str)),
            patched(BaseProcess, "start", self._noticing(_function_of)),
        ):
            yield

    def _start(self, old: Method) -> Method:
        @wraps(old)
        def new(process: Any, args: Any, *rest: Any, **options: Any) -> None:
            is_list = not is_path(args)
            args = [*args] if is_list and not isinstance(args, list | tuple) else args
            words = [os.fsdecode(word) for word in (args if is_list else [args])]
            if not rest and is_list and (child := self._command(words, options)):
                variable, descriptors = self._cluster.lend()
                own = {**self._variables, DAEMON: variable, UNUSED: str(self._unused)}
                own |= {EVENTS: os.environ[EVENTS]} if EVENTS in os.environ else {}
                self._num_started += 1
                if (chunks := own.pop(INPUT, None)) and options.get("stdin") is None:
                    own[INPUT] = f"{chunks}-{self._num_started}"
                options["env"] = {**(os.environ if options.get("env") is None else options["env"]), **own}
                options["pass_fds"], options["close_fds"] = (*options.get("pass_fds", ()), *descriptors), True
                old(process, child, **options)
                process.args, self._borrower = args, process
                self._cluster.is_lent = True
            else:
                self._notice(" ".join(words))
                old(process, args, *rest, **options)

        return new

    def _command(self, words: Sequence[str], options: Mapping[str, Any]) -> list[str] | None:
        """Return the command that runs a child as a peer, or None if that is not possible."""
        variables = os.environ if options.get("env") is None else options["env"]
        if (
            os.name == "nt"
            or os.getpid() != self._pid
            or threading.current_thread() is not threading.main_thread()
            or self.has_trained
            or self._borrower is not None
            or self._cluster.is_used
            or options.get("shell")
            or options.get("executable")
            or variables.get("WORLD_SIZE", "1") != "1"
            or not words
            or not _is_this_python(shutil.which(words[0], path=variables.get("PATH")))
            or not _is_awaited()
        ):
            return None
        flags = [word for word in words[1:2] if word in FLAGS]
        match words[1 + len(flags) :]:
            case ["-m", module, *rest] if module != "pip":
                script = ["module", module, *rest]
            case [path, *rest] if path.endswith(".py") and Path(options.get("cwd") or "", path).is_file():
                script = ["path", path, *rest]
            case _:
                return None
        python, *rest = command("grapevine.scripts.script_process", *self._arguments, *script)
        return [python, *flags, *rest]

    def _wait(self, old: Method) -> Method:
        @wraps(old)
        def new(process: Any, *args: Any, **options: Any) -> Any:
            code = old(process, *args, **options)
            if process is self._borrower:
                self.take_back()
                if self.has_trained and not code and int(self._arguments[0]):
                    raise PeerNotNeeded(0)
            return code

        return new

    def take_back(self) -> None:
        """Reclaim the daemon connections from a child process. If the child trained with them, this process leaves the cluster."""
        borrower, self._borrower = self._borrower, None
        self._cluster.is_lent = False
        if self._unused.exists():
            self._unused.unlink()
        elif borrower is not None:
            self.has_trained = True
            self._cluster.close(is_complete=False)

    def _noticing(self, describe: Callable[[Any], str]) -> Callable[[Method], Method]:
        def make(old: Method) -> Method:
            @wraps(old)
            def new(*args: Any, **options: Any) -> Any:
                self._notice(describe(args[0]) if args else "")
                return old(*args, **options)

            return new

        return make

    def _notice(self, text: str) -> None:
        is_of_torch = str(Path(torch.__file__).parent) in text  # such as its compiler
        if not self._has_noticed and not self._cluster.has_trained and MAY_TRAIN.search(text) and not is_of_torch:
            self._has_noticed = True
            print_notice(NOT_SHARED.format(text if len(text) < 80 else f"{text[:77]}..."))


def _function_of(process: Any) -> str:
    """Describe the target function of a `multiprocessing` process. Return "" for workers, such as those of a DataLoader."""
    target = getattr(process, "_target", None)
    if getattr(target, "__module__", "") == "torch.multiprocessing.spawn":
        target = process._args[0]
    elif getattr(target, "__module__", "") != "__main__":
        return ""
    return f"{getattr(target, '__name__', 'a function')} in {Path(sys.argv[0]).stem}.py"


def _is_this_python(path: str | None) -> bool:
    """Return whether a program is this environment's Python. Different environments can link to the same interpreter file."""
    return (
        path is not None
        and os.path.samefile(path, sys.executable)
        and os.path.samefile(Path(path).parent, Path(sys.executable).parent)
    )


def _is_awaited() -> bool:
    """Return whether the function that now creates a `Popen` waits for it."""
    modules = (module_of(each) for each in callers(sys._getframe(1)) if each.f_code.co_name != "__init__")
    return next((each for each in modules if each != __name__), "") in WAITING
