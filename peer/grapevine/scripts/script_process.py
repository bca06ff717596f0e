"""Runs an unmodified PyTorch script as a part of a cluster. `grapevine run` starts this module in each worker process:

    python -P -m grapevine.scripts.script_process NUMBER REQUEST path|module SCRIPT ARGS...

The script behaves as under `python SCRIPT`, except that its training is distributed across the peers.
"""

import builtins
import gc
import json
import multiprocessing.context
import os
import runpy
import shutil
import signal
import sqlite3  # noqa: F401  # the file layer patches it only if it is loaded
import sys
import threading
import time
import warnings
from collections.abc import Callable, Sequence
from contextlib import ExitStack, closing, suppress
from importlib.machinery import SourceFileLoader
from multiprocessing.connection import Connection
from pathlib import Path
from types import CodeType, FrameType, ModuleType, TracebackType
from typing import Any, Final, NoReturn

# The imports take seconds. If the user presses ctrl-C during that time, this ends the process without a traceback.
if signal.getsignal(signal.SIGINT) is signal.default_int_handler:
    signal.signal(signal.SIGINT, signal.SIG_DFL)

from grapevine.channel.events import EndedWithoutStep, StoppedBySignal, emit, record_error
from grapevine.scripts.system.passed_signals import Receipts
from grapevine.scripts.system.run_queue import RunQueue
from grapevine.system.exit_codes import ExitCode, UntestedTorch
from grapevine.system.quick_imports import quick_imports

try:
    import_began, run_queue = time.monotonic() - time.process_time(), RunQueue()
    with quick_imports():
        import grapevine.scripts.system.torch_internals
    # The script would pay for these imports without Grapevine too, but it would not compete with other processes for a core.
    import_seconds = time.monotonic() - import_began - run_queue.take()
    with quick_imports():
        import grapevine.scripts.cluster  # noqa: F401
except UntestedTorch as untested:
    sys.exit(untested.code)  # the daemon has the same error, and prints it once for all scripts

from grapevine.channel.variables import CORES, DAEMON, FILES, HOLD, INPUT, PRIVATE, STARTED, STEPS, UNUSED, WARNINGS
from grapevine.options.request import ClusterRequest
from grapevine.scripts.channel.engines import LIVENESS_OFFSET
from grapevine.scripts.children import Children
from grapevine.scripts.cluster import LOADER_ENGINE, Cluster, import_engine
from grapevine.scripts.runtime import stop_signals
from grapevine.scripts.runtime.engine_connection import PeerNotNeeded
from grapevine.scripts.runtime.file_access.layer import FileLayer
from grapevine.scripts.runtime.file_access.listing_order import original_order
from grapevine.scripts.runtime.file_access.policy import paused
from grapevine.scripts.runtime.file_access.stage import Workplace
from grapevine.scripts.runtime.loader.batches import TrainingComplete
from grapevine.scripts.runtime.progress import counted_steps
from grapevine.scripts.runtime.standard_input import common_input
from grapevine.scripts.runtime.stop_signals import SAME_SIGNAL_SECONDS
from grapevine.scripts.runtime.torchrun_hint import TORCHRUN_HINT, needs_torchrun
from grapevine.sites.core import daemon_connection
from grapevine.sites.core.daemon_connection import ClusterError, connect
from grapevine.system.own_process import LAUNCHED, LAUNCHED_AT, on_warning, print_notice
from grapevine.system.user_code import OWN_FOLDER
from grapevine.system.user_modules import search_as_script

#: How often this process checks that its parent runs, and reports its steps, in seconds.
WATCH_SECONDS: Final = 0.25
#: Frames from these launcher files are removed from tracebacks.
STARTING: Final = {"<frozen runpy>", runpy.__file__, __file__}
FIXED_SIZE: Final = (
    "this error occurred in the first batch of which this peer received only a shard; if the script expects a fixed "
    "batch size, use len(batch) instead, or add --whole-batches"
)
#: How long a failed script waits at most for other hosts to join.
HOLD_SECONDS: Final = 20.0


def run(words: Sequence[str], *, is_module: bool) -> None:
    """Run a script as `__main__`, and propagate its exceptions.

    Args:
        words: The script's path, module name or command name, followed by its arguments.
    """
    name = words[0] if is_module or os.path.isfile(words[0]) else shutil.which(words[0]) or words[0]
    sys.argv = [name, *words[1:]]
    gc.freeze()  # heap scans need only the script's objects, and torch has ten times as many
    if is_module:
        search_as_script(Path.cwd(), LOADER_ENGINE)
        runpy.run_module(name, run_name="__main__", alter_sys=True)
        return
    if os.name == "nt" and name.lower().endswith(".exe"):  # pip appends the script of a command as a zip file
        runpy.run_path(name, run_name="__main__")
        return
    path = Path(name).resolve()
    search_as_script(path.parent, LOADER_ENGINE)
    main = ModuleType("__main__")
    main.__file__ = str(Path(name).absolute())
    main.__dict__.update(__builtins__=builtins, __loader__=SourceFileLoader("__main__", main.__file__))
    sys.modules["__main__"] = main  # worker processes of a DataLoader find the script there
    code: CodeType = compile(path.read_bytes(), main.__file__, "exec", dont_inherit=True)
    if sys.platform == "linux" and "__main__" not in code.co_consts:
        # Workers can't import a script without a main guard, and an edit would keep it from resuming. It can still set a start method.
        vars(multiprocessing.context)["_default_context"]._default_context = multiprocessing.get_context("fork")
    exec(code, main.__dict__)


def _summarize(cluster: Cluster, script: str, model: Path | None) -> None:
    """Print the number of steps, the throughput, and where the model was saved."""
    if cluster.context.is_alone:
        return
    if not (summary := cluster.summary()):
        emit(EndedWithoutStep(script))
    for message in summary:
        print_notice(message)
    if model is not None:
        print_notice(f"the model is in {model}")


def _interrupt_once() -> Callable[[int, FrameType | None], None]:
    """Return a SIGINT handler that ignores duplicates. Both the terminal and the parent process may deliver the same ctrl-C."""
    last = -SAME_SIGNAL_SECONDS

    def interrupt(number: int, frame: FrameType | None) -> None:
        nonlocal last
        stop_signals.received.add(signal.SIGINT)
        before, last = last, time.monotonic()
        if last - before >= SAME_SIGNAL_SECONDS:
            signal.default_int_handler(number, frame)

    return interrupt


def print_error(error: BaseException) -> None:
    """Print an exception and its chain of causes."""
    chained: BaseException | None = error
    seen: set[int] = set()
    while chained is not None and id(chained) not in seen:
        seen.add(id(chained))
        chained.__traceback__ = _without_own_calls(chained.__traceback__)
        chained = chained.__cause__ or chained.__context__
    sys.excepthook(type(error), error, error.__traceback__)


def _without_own_calls(calls: TracebackType | None) -> TracebackType | None:
    """Remove Grapevine's frames from a traceback. If Grapevine raised the error, the innermost frame is kept."""
    found = []
    while calls is not None:
        path = calls.tb_frame.f_code.co_filename
        is_last = calls.tb_next is None
        if path not in STARTING and (is_last or not path.startswith(OWN_FOLDER)):
            found.append(calls)
        calls = calls.tb_next
    rest = None
    for each in reversed(found):
        rest = TracebackType(rest, each.tb_frame, each.tb_lasti, each.tb_lineno)
    return rest


def _record_warnings(path: str) -> None:
    """Add the text of each warning to a file as well."""
    show = warnings.showwarning

    def record(message: Warning | str) -> None:
        with paused(), suppress(OSError), open(path, "a") as file:
            print(json.dumps(str(message)), file=file)

    def record_and_show(message: Warning | str, *rest: Any, **options: Any) -> None:
        record(message)
        show(message, *rest, **options)

    warnings.showwarning = record_and_show
    on_warning.append(record)


def _watch(daemon: Connection | None, parent: int, folder: Path | None, report: Callable[[], object]) -> None:
    """Call `report` periodically, and exit when the parent command is killed, as `python SCRIPT` would on `kill -9`.

    Args:
        daemon: A connection that only signals the daemon's exit. None if this process is a script's child.
        folder: The folder to delete on that exit.
    """
    with suppress(OSError):
        while os.getppid() == parent and not (daemon and daemon.poll(WATCH_SECONDS)):
            report()
            time.sleep(0 if daemon else WATCH_SECONDS)
    if folder is not None:
        with paused(), suppress(OSError):  # the script still runs, and must not find half of its private copy
            shutil.rmtree(folder.rename(f"{folder}-{os.getpid()}"), ignore_errors=True)
    os._exit(ExitCode.LOST)


def _report_end(error: BaseException, cluster: Cluster | None, hint: Callable[[BaseException], None]) -> int:
    """Print the exception that ended the script, and return the exit code. `hint` prints advice for an error."""
    if cluster is not None:
        error = cluster.blame(error)
    if isinstance(error, ClusterError | UntestedTorch):
        record_error(error)
        print_notice(str(error))
        return error.code
    if isinstance(error, TrainingComplete):
        return 0
    if isinstance(error, SystemExit):
        if isinstance(error, PeerNotNeeded):
            print_notice("this process exits here, because the first process no longer needs it")
        elif not isinstance(error.code, int | None):
            print(error.code, file=sys.stderr)  # noqa: T201
        hint(error)
        return error.code if isinstance(error.code, int) else int(error.code is not None)
    if isinstance(error, KeyboardInterrupt):
        print_notice("interrupted")
        return ExitCode.INTERRUPTED
    if cluster is not None and cluster.has_run_out(error):
        return 0
    print_error(error)
    hint(error)
    if cluster is not None and cluster.is_first_part:
        print_notice(FIXED_SIZE)
    return 1


def _hold(path: str, cluster: Cluster | None) -> None:
    """After an error before the first step, wait up to HOLD_SECONDS for the launcher to create the file at `path`."""
    if cluster is not None and not cluster.has_trained:
        until = time.monotonic() + HOLD_SECONDS
        with suppress(KeyboardInterrupt):
            while time.monotonic() < until and not (os.access(path, os.F_OK) or stop_signals.received):
                time.sleep(0.05)


def _code_after_signals() -> int:
    """Return the exit code of a script that has ended normally. It is not 0 if a signal has asked the script to stop."""
    if not stop_signals.received:
        return 0
    code = 128 + (sign := max(stop_signals.received))
    emit(StoppedBySignal(sign.name, code))
    return code


def main() -> NoReturn:
    """Run the script, and exit with its exit code."""
    number, request, kind, *words = sys.argv[1:]
    with quick_imports():
        import_engine(ClusterRequest.from_json(request))
    signal.signal(signal.SIGINT, _interrupt_once())
    variable = os.environ.pop(DAEMON)
    daemon_connection.is_launched = True
    names = LAUNCHED, STARTED, FILES, PRIVATE, CORES, WARNINGS, STEPS, HOLD, INPUT
    own = {name: os.environ.pop(name) for name in names if name in os.environ}
    started_at, folder, unused = float(own.get(STARTED, 0)), Path(own[FILES]), os.environ.pop(UNUSED, None)
    if WARNINGS in own:
        _record_warnings(own[WARNINGS])
    cluster, children, code, reporting = None, None, 1, threading.Lock()
    count_steps: Callable[[int], object] = id

    def report() -> None:
        with reporting, paused():
            if cluster is not None and cluster.has_trained and not int(number):
                cluster.reached().save(folder)
                count_steps(cluster.steps)
            elif cluster is not None and cluster.has_trained and PRIVATE in own:
                cluster.reached().save(Path(own[PRIVATE]))

    def hint(error: BaseException) -> None:
        if not ClusterRequest.from_json(request).torchrun and needs_torchrun(error):
            print_notice(TORCHRUN_HINT)

    with ExitStack() as stack:
        try:
            daemon = None if unused else connect(variable, int(number) + LIVENESS_OFFSET)
            receipts = None if unused else Receipts(folder, int(number))
            watched = daemon, os.getppid(), None if unused or int(number) else folder, report
            threading.Thread(target=_watch, args=watched, name="watch", daemon=True).start()
            cluster = Cluster(variable, int(number), ClusterRequest.from_json(request), folder=folder)
            cluster.context.began_at = time.monotonic() - time.time() + float(own.get(LAUNCHED, LAUNCHED_AT))
            cluster.context.num_cores = int(own.get(CORES, 0))
            if INPUT in own:
                stack.enter_context(common_input(own[INPUT], own[FILES], is_first=not int(number)))
            private = Path(own[PRIVATE]) if PRIVATE in own else None
            workplace = Workplace(words, folder, private, started_at, int(number), is_child=bool(unused))
            files = cluster.context.files = FileLayer(workplace, cluster.context.request.checkpoint)
            stack.enter_context(files.active())
            if private:
                stack.enter_context(original_order())
            if STEPS in own and not int(number):
                count_steps = stack.enter_context(counted_steps(own[STEPS]))
                stack.callback(report)
            children = Children(cluster, [number, request], own, folder)
            stack.enter_context(children.watched())
            stack.enter_context(stop_signals.noticed_signals(receipts))
            cluster.signals.receipts = receipts
            cluster.activate()
            own_start = time.time() - LAUNCHED_AT if unused else time.monotonic() - cluster.context.began_at
            cluster.context.start_cost.begin_script(own_start - import_seconds)
            with closing(cluster.signals):
                run(files.words(), is_module=kind == "module")
            code = 0
        except BaseException as error:
            code = _report_end(error, cluster, hint)
            if code and HOLD in own and not (unused or isinstance(error, ClusterError | KeyboardInterrupt)):
                _hold(own[HOLD], cluster)
        if children is not None:
            children.take_back()  # accelerate waits without `Popen.wait`
        is_unused = bool(unused and cluster and not cluster.is_used and not (children and children.has_trained))
        if cluster is not None:
            try:
                cluster.close(is_complete=not code and not is_unused)
            except ClusterError as error:
                record_error(error)
                print_notice(str(error))
                code = error.code
    code = code or _code_after_signals()
    report()
    if unused and is_unused:
        Path(unused).touch()
    if is_unused or (children is not None and children.has_trained):
        sys.exit(code)
    if cluster is not None and (not code or (code == ExitCode.INTERRUPTED and cluster.has_trained)):
        _summarize(cluster, words[0], cluster.context.files.place_of_model())
    sys.exit(code)


if __name__ == "__main__":
    main()
