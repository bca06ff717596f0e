"""Starts the machines of a test as forks of a process that has already imported torch. A normal start takes seconds for each process.

A machine has the same child processes as usual. tests/scripts/loader/test_run.py tests the normal start."""

import ctypes
import os
import re
import runpy
import shutil
import signal
import socket
import subprocess
import sys
import tempfile
import time
import traceback
import weakref
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager, suppress
from importlib import import_module
from pathlib import Path
from typing import Any, Final, NoReturn

from grapevine.channel.events import ClusterJoined, ClusterStarted, Event, decode_events, read_lines
from grapevine.channel.variables import EVENTS
from grapevine.launch.forking.forkserver import context
from grapevine.scripts.forward.protocol.log import NEAR_ENTRIES, NEAR_SECONDS
from grapevine.system.own_process import exit_at_once
from tests.scripts import steady_planner

PATIENCE_SECONDS: Final = 160.0


class Machine:
    """A running command. words: those of `grapevine`, from this word or from `run`, or a Python program and its arguments. If the first
    word is `sys.executable`, the command gets a new interpreter. folder: the current folder of the command.
    log: the file for both of its output streams. variables: for its environment. HOLD is the step of a first `held`."""

    def __init__(self, words: Sequence[str], folder: Path, log: Path, variables: Mapping[str, str]) -> None:
        self._log = log
        log.write_text("")
        self._progress = Path(tempfile.mkdtemp(".progress"))  # tests compare the folder of the log
        weakref.finalize(self, shutil.rmtree, self._progress, ignore_errors=True)
        self._events, self._hold = self._progress / "events", self._progress / "hold"
        if step := variables.get("HOLD"):
            self._hold.symlink_to(step)
        own = {EVENTS: str(self._events), "TEST_PROGRESS": str(self._progress)}
        arguments = [*words], folder, log, {**os.environ, **own, **variables}
        self._process = context().Process(target=_enter, args=arguments)
        self._process.start()
        assert self._process.pid is not None
        self.pid = self._process.pid

    @property
    def output(self) -> str:
        return self._log.read_text()

    @property
    def is_running(self) -> bool:
        return self._process.is_alive()

    def wait_until[T](self, find: Callable[[], T], what: str, seconds: float = PATIENCE_SECONDS) -> T:
        """Wait until a function returns a true value, and return that. Fail if the command ends first."""
        end = time.monotonic() + seconds
        while True:
            may_come = self.is_running and time.monotonic() < end
            if found := find():
                return found
            assert may_come, f"waited in vain for {what}:\n{self.output}"
            time.sleep(0.05)

    def _marks(self, kind: str) -> list[int]:
        return [int(each.name.rpartition("-")[2]) for each in self._progress.glob(f"{kind}-*")]

    @property
    def step(self) -> int:
        """The highest number with which the script has called `open_end.reach`."""
        return max(self._marks("step"), default=0)

    def wait_for_step(self, step: int) -> None:
        self.wait_until(lambda: self.step >= step, f"step {step}")

    def wait_for_marks(self, kind: str, count: int) -> None:
        """Wait for so many more marks of `open_end.mark` than now. Each step leaves one of the kind "step"."""
        goal = len(self._marks(kind)) + count
        self.wait_until(lambda: len(self._marks(kind)) >= goal, f"{goal} marks {kind!r}")

    @contextmanager
    def held(self, step: int | None = None) -> Iterator[None]:
        """Enter the block when the script waits in `open_end.reach`, and release it afterwards.

        step: by default that of the variable HOLD. A script that is already further waits after its next step."""
        if step is not None:
            self._hold.symlink_to(str(max(step, self.step + 1)))
        goal = int(self._hold.readlink().name)
        self.wait_until(lambda: any(each >= goal for each in self._marks("held")), f"the hold at step {goal}")
        yield
        self._hold.unlink()

    def wait_until_member(self) -> ClusterStarted | ClusterJoined:
        """Wait until the command has started or joined a cluster, and return that event."""

        def arrivals() -> list[ClusterStarted | ClusterJoined]:
            return [each for each in self.events(Event) if isinstance(each, ClusterStarted | ClusterJoined)]

        return self.wait_until(arrivals, "a cluster")[0]

    def wait_for(self, pattern: str, seconds: float = PATIENCE_SECONDS, *, count: int = 1) -> str:
        """Wait until the output has `count` matches of a pattern, and return the last of these."""
        return self.wait_until(lambda: self._matches(pattern)[count - 1 :], f"{count} of {pattern!r}", seconds)[0]

    def printed(self, pattern: str) -> str:
        """Return the first match of a pattern in the output so far."""
        found = self._matches(pattern)
        assert found, self.output
        return found[0]

    def events[E: Event](self, kind: type[E]) -> list[E]:
        """Return the events of one kind that the command and its first script have emitted."""
        return [each for each in decode_events(read_lines(self._events)) if isinstance(each, kind)]

    def wait_for_event[E: Event](self, kind: type[E], seconds: float = PATIENCE_SECONDS) -> E:
        """Wait for the first event of a kind, and return it."""
        return self.wait_until(lambda: self.events(kind), kind.__name__, seconds)[0]

    def wait_for_more(self, pattern: str, count: int) -> None:
        """Wait until the output has so many more matches of a pattern than now."""
        self.wait_for(pattern, count=len(self._matches(pattern)) + count)

    def wait_until_ahead(self, pattern: str) -> None:
        """Wait until a machine that starts now is far behind, however quickly it starts. pattern: a line of each step.

        It then fast-forwards if the run has replicated a shardable pass, or has gradients that are too large for the log."""
        self.wait_for(pattern, count=NEAR_ENTRIES + 1)
        time.sleep(NEAR_SECONDS)
        self.wait_for_more(pattern, 2)

    def _matches(self, pattern: str) -> list[str]:
        return [found[0] for found in re.finditer(pattern, self.output, re.MULTILINE)]

    def finish(self, code: int = 0, seconds: float = PATIENCE_SECONDS) -> str:
        """Wait until the command has ended with this exit code, and return its output."""
        self._process.join(seconds)
        assert self._process.exitcode == code, f"exit code {self._process.exitcode}:\n{self.output}"
        return self.output

    def kill(self) -> None:
        """End the command and its scripts."""
        if self.is_running:
            with suppress(ProcessLookupError):
                os.killpg(self.pid, signal.SIGKILL)
            self._process.kill()
        self._process.join()


Start = Callable[..., Machine]


@contextmanager
def machines(home: Path) -> Iterator[Start]:
    """Yield a function that starts a machine, and kill all of them after the `with` block. home: their default folder."""
    started: list[Machine] = []
    with ExitStack() as running:

        def start(*words: str, folder: Path = home, **variables: str) -> Machine:
            started.append(Machine(words, folder, home / f"machine-{len(started)}.log", variables))
            running.callback(started[-1].kill)
            return started[-1]

        yield start


def _enter(words: list[str], folder: Path, log: Path, variables: Mapping[str, str]) -> None:
    os.setsid()
    if namespace := variables.get("TEST_NAMESPACE"):
        _become_host(namespace)
    os.chdir(folder)
    with log.open("a") as file:
        for number in (1, 2):
            os.dup2(file.fileno(), number)
    if words[0] == sys.executable:
        os.execve(words[0], words, variables)
    if not variables.get("TEST_REAL_PLANNER"):
        steady_planner.install()
    subprocess.Popen = _Forked  # type: ignore[misc]
    if words[0] in ("run", "grapevine"):
        words = words[words[0] == "grapevine" :]
        # `_Forked` restarts a script while gRPC runs. Its threads must not revive there, because they abort without their descriptors.
        if words[:1] == ["run"]:
            variables = {**variables, "GRPC_ENABLE_FORK_SUPPORT": "0"}
        run_as_program(lambda: runpy.run_module("grapevine", run_name="__main__"), ["grapevine", *words], variables)
    sys.path.insert(0, str(Path(words[0]).resolve().parent))
    run_as_program(lambda: runpy.run_path(words[0], run_name="__main__"), words, variables)


def _become_host(namespace: str) -> None:
    """Enter a network namespace, and take its name as the host name."""
    libc, new_uts = ctypes.CDLL(None), 0x04000000
    with Path("/run/netns", namespace).open() as file:
        assert libc.setns(file.fileno(), 0) == 0 == libc.unshare(new_uts)
    socket.sethostname(namespace)


def run_as_program(main: Callable[[], object], words: Sequence[str], variables: Mapping[str, str]) -> NoReturn:
    """Run a function as if it were the program of a new process."""
    code = 1
    try:
        variables = dict(variables)
        os.environ.clear()
        os.environ.update(variables)
        signal.set_wakeup_fd(-1)
        signal.signal(signal.SIGINT, signal.default_int_handler)
        for each in (signal.SIGTERM, signal.SIGHUP):
            signal.signal(each, signal.SIG_DFL)
        sys.argv = [*words]
        sys.stdout, sys.stderr = (open(number, "w", buffering=1, closefd=False) for number in (1, 2))  # noqa: SIM115
        for name in ("torch", "random", "numpy.random"):
            import_module(name).seed()
        for name in sys.modules.keys() & {"grapevine.system.own_process", "grapevine.scripts.launch.local.processes"}:
            vars(sys.modules[name])["LAUNCHED_AT"] = time.time()  # the server has imported them long ago
        main()
        code = 0
    except SystemExit as end:
        code = int(end.code or 0)
    except BaseException:
        traceback.print_exc()
    finally:
        exit_at_once(code)
    raise AssertionError


class _Forked(subprocess.Popen[Any]):
    """Runs the commands of `own_process.command` in a fork."""

    def _execute_child(self, args: Any, *rest: Any) -> None:
        inherited: Any = super()
        if list(args[:3]) != [sys.executable, "-P", "-c"]:
            inherited._execute_child(args, *rest)
            return
        pipes, self.pid = rest[9:15], os.fork()
        if self.pid:
            self._child_created = True
            inherited._close_pipe_fds(*pipes)
            return
        if rest[-2]:
            os.setsid()
        for number, end in enumerate((pipes[0], pipes[3], pipes[5])):
            if end != -1:
                os.dup2(end, number)
        # The numbers stay in use, because libuv and multiprocessing close theirs in each later fork, such as a DataLoader's worker.
        inherited_numbers = {*map(int, os.listdir("/proc/self/fd"))}
        null = os.open(os.devnull, os.O_RDWR)
        for number in inherited_numbers - {0, 1, 2, null, *rest[3]}:
            os.dup2(null, number, inheritable=False)
        os.chdir(rest[4] or ".")
        run_as_program(lambda: exec(args[3], {}), ["-c", *args[4:]], rest[5])
