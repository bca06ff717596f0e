"""`grapevine run`: start a script in one or more worker processes on this host, and connect them to a cluster.

This process is the daemon of all workers (scripts/launch/sessions/loop_daemon.py), and waits until they have ended.
"""

import asyncio
import os
import signal
import subprocess
import time
from collections.abc import Callable, Collection, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, nullcontext, suppress
from functools import partial
from pathlib import Path
from typing import IO, Final

from grapevine.channel.events import ENDED_WITHOUT, RunIncomplete, TooLateToJoin, emit
from grapevine.channel.variables import (
    CLUSTER,
    CORES,
    DAEMON,
    EVENTS,
    FILES,
    FIRST,
    INPUT,
    INPUT_ENDED,
    PRIVATE,
    STARTED,
    WARNINGS,
)
from grapevine.launch.gpus import Gpus, find_gpus
from grapevine.options.request import ClusterRequest
from grapevine.scripts.channel.reached import ReachedStep
from grapevine.scripts.channel.reloading import ALL_LOADERS, Reload
from grapevine.scripts.launch.folders.workplaces import Workplaces, temporary_folder
from grapevine.scripts.launch.local.inputs import (
    CHUNKS,
    PipedInput,
    mark_input,
    named_descriptors,
    open_inputs,
    reject_pipes,
)
from grapevine.scripts.launch.local.resuming import drop_site_seed, with_site_seed
from grapevine.scripts.launch.local.terminals import hidden_terminal
from grapevine.scripts.launch.local.torchrun import torchrun_variables
from grapevine.scripts.launch.local.worker_warnings import Warnings
from grapevine.scripts.system.passed_signals import Receipts
from grapevine.sites.channel.messages import FOR_SCRIPT
from grapevine.sites.daemon.listener import ScriptListener
from grapevine.system.event_loop import handling, handling_stops
from grapevine.system.exit_codes import ConfigError, ExitCode
from grapevine.system.own_process import LAUNCHED, LAUNCHED_AT, command, own_variables, print_notice
from grapevine.system.quick_imports import quick_imports

#: Placeholder in the script's arguments for the process number.
NUMBER: Final = "{peer}"
#: How long the peers have to leave the cluster after the scripts have ended.
LEAVE_SECONDS: Final = 10.0
#: Seconds after the first worker's exit until the others are stopped. They may be waiting for a file that their private copy lacks.
LINGER_SECONDS: Final = 30.0
#: Delay before a signal is forwarded to workers that did not receive it. A terminal or Slurm usually signals all processes itself.
SIGNAL_SECONDS: Final = 0.5
#: How much of the output of a failed process is shown: the number of lines, and of bytes.
LAST_LINES, LAST_BYTES = 20, 1 << 16
#: If the first worker fails within this many seconds too, the cause is probably the same.
SAME_ERROR_SECONDS: Final = 2.0
#: The exit codes of a process that ctrl-C has ended.
INTERRUPTED: Final = (-signal.SIGINT, 128 + signal.SIGINT)
#: If a scheduler has set these variables, a script or its framework would start DDP.
RANKS: Final = (
    *(
        "RANK",
        "WORLD_SIZE",
        "LOCAL_RANK",
        "LOCAL_WORLD_SIZE",
        "GROUP_RANK",
        "NODE_RANK",
        "TORCHELASTIC_RUN_ID",
        "PMI_RANK",
        "PMI_SIZE",
    ),
    *(f"{mpi}_COMM_WORLD_{name}" for mpi in ("OMPI", "MV2") for name in ("RANK", "SIZE", "LOCAL_RANK", "LOCAL_SIZE")),
)
#: How often a peer that has not joined yet checks whether the run has ended without it.
TOO_LATE_SECONDS: Final = 1.0
WITH_LOADING: Final = "to load these batches; --reload-data does that from the beginning"


async def launch(
    request: ClusterRequest,
    words: Sequence[str],
    *,
    is_module: bool,
    log_dir: Path | None,
    late_code: int = ExitCode.ABSENT,
) -> int:
    """Run the workers of a script until all have ended. Return the exit code of the first one, which has the results. Raise ConfigError.

    With private data, a missing site or the failure of any other worker gives `ExitCode.INCOMPLETE`.

    Args:
        request: The cluster, and the number of workers.
        words: The script and its arguments.
        log_dir: The folder for the output of the workers. If it is None, the terminal shows the output of the first worker, and the last
            lines of each one that has failed.
        late_code: The exit code if other peers in the same folder finish before this one joins.
    """
    if request.num_loops > 1:
        reject_pipes(words)
    rewind_input, piped = mark_input(), PipedInput()
    while isinstance(end := await _run_workers(request, words, piped, is_module=is_module, log_dir=log_dir), Reload):
        reject_pipes(words, "the script must restart, and can't reread")
        how = "without skipping steps" if request.splits_loader else WITH_LOADING
        print_notice(f"starting the script again, {'from the start of the run' if request.is_gossip else how}")
        loader = ALL_LOADERS if request.reloads else end.loader  # so there are at most two restarts
        request = request._replace(reloads={**request.reloads, loader: end.reason})
        rewind_input()
    return late_code if end is None else end


async def _run_workers(
    request: ClusterRequest, words: Sequence[str], piped: PipedInput, *, is_module: bool, log_dir: Path | None
) -> int | Reload | None:
    """Run the workers once. Return the exit code, the first worker's restart request, or None if they were too late to join."""
    events, workers, stopped = asyncio.get_running_loop(), list[Worker](), asyncio.Event()
    request = with_site_seed(request, words, number_in_cluster(0))

    def stop(name: str) -> None:
        for worker in workers:
            events.call_later(SIGNAL_SECONDS if name == "SIGINT" else 0.0, worker.stop, signal.Signals[name])

    def interrupt(name: str = "SIGINT") -> None:
        stopped.set()
        stop(name)

    with ExitStack() as stack:
        logs = [stack.enter_context(log) if log else None for log in _open_logs(log_dir, request.num_loops)]
        listener = ScriptListener()
        stack.callback(listener.close)
        # This process deletes the files, because a worker can't do so after SIGTERM.
        files = stack.enter_context(temporary_folder())
        piped.restore(Path(files))
        inputs = open_inputs(request.num_loops, stack, is_shown=log_dir is None)
        shared = _common_variables(listener, files, records_input=inputs.is_recorded)
        threads = stack.enter_context(ThreadPoolExecutor(request.num_loops + 1, "output"))
        # The workers get the default handlers of these signals, also if a shell has started this process with SIGINT ignored.
        stack.enter_context(handling_stops(interrupt, interrupt))
        warnings = Warnings(Path(files))
        # Counting the GPUs can need torch. A single worker gets all of them, so it does not wait for that.
        gpus = find_gpus() if request.num_loops > 1 else Gpus()
        _print_notices(request, gpus.notice(request.num_loops))
        places, started_at = Workplaces(request, words, Path(files), stopped.is_set), time.time()
        stack.callback(places.close)
        await asyncio.to_thread(places.prepare)
        if stopped.is_set():
            return 128 + signal.SIGINT
        for number, (log, place) in enumerate(zip(logs, places.copies, strict=True)):
            own = [word.replace(NUMBER, str(number_in_cluster(number))) for word in words]
            own = place.words(own) if place else own
            command = _command(number, request, ["module" if is_module else "path", *own])
            variables = {**shared, **_resources(number, request.num_loops), **gpus.of(number, request.num_loops)}
            variables |= torchrun_variables(trusts_network=request.trusted_network) if request.torchrun else {}
            variables |= {WARNINGS: str(warnings.path_of(number))}
            variables |= {STARTED: str(started_at)} if any(places.copies) else {}
            variables |= {PRIVATE: str(place.folder)} if place else {}
            folder = place.cwd if place else None
            first, is_shown = workers[0] if workers else None, log_dir is None and not number
            receipts = stack.enter_context(closing(Receipts(Path(files), number)))
            stdin = inputs.descriptors[number]
            workers.append(
                Worker(number, command, variables, log, first, folder, stdin, is_shown=is_shown, receipts=receipts)
            )
            stack.callback(workers[-1].kill)
            if log_dir is None:
                workers[-1].on_output = partial(warnings.see, number)
        stack.enter_context(handling(FOR_SCRIPT, partial(_pass_on, workers)))
        ended = [events.run_in_executor(threads, worker.wait) for worker in workers]
        ended[0].add_done_callback(lambda _: _after_first(request, Path(files), ended, stopped, stop))
        if request.num_loops == 1:
            threads.submit(_print_gpus_of_single_worker)
        connections, joined = _start_daemon(request._replace(script=words[0]), listener, ended, stopped)
        is_too_late = await _stop_if_too_late(places, joined, ended[0], workers, stopped)
        code, *others = await asyncio.gather(*ended)
        if request.is_gossip and ExitCode.ABSENT in others and not (code or ReachedStep.load(Path(files)).steps):
            code = ExitCode.ABSENT  # the others could not train without the first worker
        await asyncio.to_thread(warnings.finish)
        _, unfinished = await asyncio.wait(connections, timeout=LEAVE_SECONDS)
        for connection in unfinished:
            connection.cancel()
        if is_too_late:
            return None
        if not stopped.is_set() and code != 128 + signal.SIGINT and (reload := Reload.load(Path(files))) is not None:
            piped.keep(Path(files))
            return reload
        code = await asyncio.to_thread(_write_results, request, places, code, others)
        if not code and (notice := _missing_sites(Path(files), workers if request.has_own_data else ())):
            emit(RunIncomplete(notice))
            code = ExitCode.INCOMPLETE
    drop_site_seed(request, code)
    return code if code >= 0 else 128 - code


def _write_results(request: ClusterRequest, places: Workplaces, code: int, others: Sequence[int]) -> int:
    """Make sure that the folder has the results, given the exit codes of the first and the other workers. Return the new exit code."""
    if not places.finish(has_succeeded=not code):
        code = code or 1
    if _has_crashed(code) and request.seed is not None and 0 in others:
        number = 1 + others.index(0)
        if (copy := places.copies[number]) and places.take_over(number, is_evicted=code == ExitCode.EVICTED):
            return ExitCode.INCOMPLETE if ReachedStep.load(copy.folder).missing_sites else ExitCode.OK
    return code


async def _stop_if_too_late(
    places: Workplaces,
    joined: Collection[int],
    first_ended: asyncio.Future[int],
    workers: Sequence[Worker],
    stopped: asyncio.Event,
) -> bool:
    """Stop the workers and return True if the other peers in this folder finish before any worker joins.

    Otherwise those peers would wait for this one to write the results, while it waits for their cluster.
    """
    while not (joined or first_ended.done()):
        if await asyncio.to_thread(places.is_awaited) and not joined:
            emit(TooLateToJoin())
            stopped.set()
            for worker in workers:
                worker.kill()  # a script's SIGTERM handler could save the untrained model
            return True
        await asyncio.wait([first_ended], timeout=TOO_LATE_SECONDS)
    return False


def _common_variables(listener: ScriptListener, files: str, *, records_input: bool) -> dict[str, str]:
    """Return the environment variables that all workers get."""
    return {
        # Otherwise sets of strings iterate in a different order in each process, and scripts derive class indices from that order.
        "PYTHONHASHSEED": os.environ.get("PYTHONHASHSEED", "0"),
        DAEMON: listener.variable,
        FILES: files,
        LAUNCHED: str(LAUNCHED_AT),
        **({INPUT: str(Path(files, CHUNKS))} if records_input else {}),
    }


def _after_first(
    request: ClusterRequest,
    files: Path,
    ended: Sequence[asyncio.Future[int]],
    stopped: asyncio.Event,
    stop: Callable[[str], None],
) -> None:
    """Decide whether the other workers go on after the first one has ended."""

    def announce_survivors() -> None:
        if not all(each.done() for each in ended):
            what = "was evicted" if code == ExitCode.EVICTED else "failed"
            print_notice(f"process 0 {what}; the other sites finish the training without it (Ctrl-C stops them)")

    with suppress(OSError):
        Path(files, INPUT_ENDED).touch()
    events, code = asyncio.get_running_loop(), ended[0].result()
    is_site_lost = code == ExitCode.EVICTED or (
        _has_crashed(code) and request.has_own_data and ReachedStep.load(files).steps
    )
    if is_site_lost and request.seed is not None and not stopped.is_set():
        # No other host can write the model, so an additional worker must. If the script has a bug, they all fail soon.
        events.call_later(SAME_ERROR_SECONDS, announce_survivors)
    else:  # only the first worker writes results, so the others would train for nothing
        events.call_later(0 if code else LINGER_SECONDS, stop, "SIGTERM")


def _has_crashed(code: int) -> bool:
    """Return whether a worker with this exit code has failed, and neither the user nor Grapevine has stopped it."""
    is_stopped = any(code in (-sign, 128 + sign) for sign in (signal.SIGINT, *FOR_SCRIPT))
    return not is_stopped and code not in (ExitCode.OK, ExitCode.CONFIG, ExitCode.INCOMPLETE)


def _missing_sites(folder: Path, workers: Sequence[Worker]) -> str:
    """Return the notice for a run that has ended without one of its sites or without a common model, or an empty string."""
    if notice := ReachedStep.load(folder).missing_sites:
        return notice
    failed = [f"process {number}" for number, worker in enumerate(workers) if worker.has_failed]
    return f"{ENDED_WITHOUT} {' and '.join(failed)}, whose script failed" if failed else ""


def _pass_on(workers: Sequence[Worker], sign: signal.Signals) -> None:
    for worker in workers:
        asyncio.get_running_loop().call_later(SIGNAL_SECONDS, worker.pass_on, sign)


def _start_daemon(
    request: ClusterRequest, listener: ScriptListener, ended: Sequence[asyncio.Future[int]], stopped: asyncio.Event
) -> tuple[list[asyncio.Task[None]], Collection[int]]:
    """Start the tasks that connect each worker to the cluster. Return them, and the growing set of workers that have joined.

    Args:
        ended: Futures for the workers' exit codes.
    """
    # The scripts load torch at the same time as this process.
    with quick_imports():
        from grapevine.scripts.launch.sessions.loop_daemon import make_session

        session = make_session(request, stopped)
    connections = [asyncio.create_task(session.connect(i, listener)) for i in range(request.num_loops)]

    def forget(number: int, code: asyncio.Future[int]) -> None:
        session.forget(number)
        if number not in session.joined:
            connections[number].cancel()
            if not (code.cancelled() or stopped.is_set()):
                connections.append(asyncio.create_task(session.report_absence(number, code.result())))

    for number, each in enumerate(ended):
        each.add_done_callback(partial(forget, number))
    return connections, session.joined


def number_in_cluster(number: int) -> int:
    """Return the value of `{peer}` for a worker."""
    first, _, distance = os.environ.get(FIRST, "0").partition(":")
    return int(first) + number * int(distance or 1)


def _print_notices(request: ClusterRequest, of_gpus: str | None) -> None:
    if os.environ.get("WORLD_SIZE", "1") != "1" and not request.torchrun:
        print_notice(
            "the script does not get the variables RANK and WORLD_SIZE, because it must run as a single process"
        )
    if of_gpus:
        print_notice(of_gpus)


def _print_gpus_of_single_worker() -> None:
    if notice := find_gpus().notice(1):
        print_notice(notice)


def _open_logs(folder: Path | None, number: int) -> Sequence[IO[bytes] | None]:
    """Return an open file for the output of each worker. Raise ConfigError."""
    if folder is None:
        return [None] * number
    try:
        folder.mkdir(parents=True, exist_ok=True)
        return [(folder / f"peer-{i}.log").open("wb", buffering=0) for i in range(number)]
    except OSError as error:
        raise ConfigError(f"--log-dir: can't write {error.filename}: {error.strerror}") from None


def _command(number: int, request: ClusterRequest, words: Sequence[str]) -> Sequence[str]:
    return command("grapevine.scripts.script_process", str(number), request.to_json(), *words)


def _resources(number: int, num_workers: int) -> Mapping[str, str]:
    """Return environment variables that split the CPU cores among the workers, unless the user set OMP_NUM_THREADS."""
    if num_workers == 1:
        return {}
    found: dict[str, str] = {}
    if "OMP_NUM_THREADS" not in os.environ:
        cores = os.process_cpu_count() or 1
        found |= {"OMP_NUM_THREADS": str(max(cores // num_workers, 1)), CORES: str(cores)}
    if number:  # a tracker then shows one run, and not one for each worker
        found["WANDB_MODE"] = "disabled"
    return found


class Worker:
    """A process that runs the script. Its output goes to the terminal or is captured.

    Args:
        words: The command.
        log: A file for the output.
        first: The first worker, or None for the first worker itself.
        folder: The working folder, or None to inherit it.
        stdin: A descriptor for its input.
        is_shown: Whether the process uses the terminal.
    """

    def __init__(
        self,
        number: int,
        words: Sequence[str],
        variables: Mapping[str, str],
        log: IO[bytes] | None,
        first: Worker | None = None,
        folder: Path | None = None,
        stdin: int | None = None,
        *,
        is_shown: bool,
        receipts: Receipts,
    ) -> None:
        self.on_output: Callable[[], object] = lambda: None
        self._first = first
        self._number = number
        self._log = log
        self._receipts = receipts
        self._last = b""
        self._was_stopped = False
        hidden = {*RANKS, CLUSTER, FIRST, *own_variables, *([EVENTS] if number else [])}
        env = {**{name: value for name, value in os.environ.items() if name not in hidden}, **variables}
        env |= {"PWD": str(folder)} if folder else {}
        with nullcontext() if is_shown else hidden_terminal() as terminal:
            self._terminal, inner = (terminal[0] if terminal else None), (terminal[1] if terminal else None)
            if stdin is None:
                stdin = inner if inner and os.isatty(0) else subprocess.DEVNULL
            stdout = inner if inner and log is None and os.isatty(1) else subprocess.PIPE
            self._process = subprocess.Popen(
                words,
                stdin=None if is_shown else stdin,
                stdout=None if is_shown else stdout,
                stderr=None if is_shown else subprocess.STDOUT,
                cwd=folder,
                env=env,
                pass_fds=named_descriptors(words),
            )

    def wait(self) -> int:
        """Read the output until the process has ended, and return the exit code. If the process has failed, print its last lines."""
        with ExitStack() as stack:
            terminal = None if self._terminal is None else stack.enter_context(open(self._terminal, "rb"))
            if (output := self._process.stdout or terminal) is None:
                code = self._process.wait()
                is_killed = code < 0 and -code not in (signal.SIGTERM, signal.SIGHUP, signal.SIGPIPE, *FOR_SCRIPT)
                if is_killed and self.has_failed:  # a shell would report this, but it sees only an exit code
                    print_notice(self._describe_end(code))
                return code
            stack.enter_context(output)
            with suppress(OSError):  # Linux raises EIO when a pseudo-terminal closes
                while data := os.read(output.fileno(), LAST_BYTES):
                    self._last = (self._last + data)[-LAST_BYTES:]
                    self._save(data)
                    self.on_output()
            code = self._process.wait()
        if self.has_failed and not self._is_repeated():
            lines = self._last.decode(errors="replace").splitlines()[-LAST_LINES:]
            print_notice("\n".join([f"{self._describe_end(code)}:", *lines]))
        return code

    def _describe_end(self, code: int) -> str:
        cause = f"signal {-code} ({signal.strsignal(-code)})" if code < 0 else f"exit code {code}"
        return f"process {self._number} ended with {cause}"

    @property
    def has_failed(self) -> bool:
        return self._process.returncode not in (None, 0, ExitCode.EVICTED, *INTERRUPTED) and not self._was_stopped

    def _is_repeated(self) -> bool:
        """Return whether the first worker has failed too. It has already shown the error then."""
        with suppress(subprocess.TimeoutExpired):
            return self._first is not None and self._first._process.wait(SAME_ERROR_SECONDS) != 0
        return False

    def stop(self, sign: signal.Signals) -> None:
        """Send a signal to the process, if it still runs."""
        if self._process.poll() is None:
            self._was_stopped = True
            if os.name == "nt":
                self._process.terminate()
            else:
                self.pass_on(sign)

    def pass_on(self, sign: signal.Signals) -> None:
        """Send a signal that this process received, unless the script received it too."""
        if self._process.poll() is None and self._receipts.claim(sign):
            self._process.send_signal(sign)

    def kill(self) -> None:
        self._was_stopped = True
        self._process.kill()

    def _save(self, data: bytes) -> None:
        if self._log is None:
            return
        try:
            self._log.write(data)
        except OSError as error:
            print_notice(f"can't write {self._log.name}: {error.strerror}; the rest of this output is lost")
            self._log = None
