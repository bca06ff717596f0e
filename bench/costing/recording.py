"""Runs commands on a workload, and records their marks and the CPU time of all their processes (Linux)."""

import json
import os
import shlex
import signal
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Final, NamedTuple, Self

import numpy as np
from support.peak_memory import family
from support.results_page import ROOT

from costing.row import Amount
from costing.workload import Workload

SAMPLE_SECONDS, MAX_SECONDS = 0.05, 900.0
#: The warm-up is this fraction of the passes after the last peer has begun. It includes the checks at the start.
WARM_UP: Final = 0.3
PYTHON: Final = shlex.quote(sys.executable)
GRAPEVINE: Final = f"{PYTHON} -m grapevine"
TASK: Final = "--task costing.task:Timed"
LOOP: Final = shlex.quote(str(Path(__file__).with_name("loop_program.py")))


class Mark(NamedTuple):
    name: str
    pid: int
    wall: float
    cpu: float
    samples: int


class Recording:
    """A context that kills its commands when it ends.

    Args:
        folder: Where the commands run. By default, it is a new one.

    Attributes:
        began, ended: The monotonic times of the start of the first command, and of the end of the last one.
        output: What the commands have printed, after the end of the context.
    """

    def __init__(self, workload: Workload, folder: str | None = None) -> None:
        self._workload, self._own = workload, tempfile.TemporaryDirectory(prefix="costs-")
        self.folder = Path(folder or self._own.name)
        self._marks, self._log = Path(self._own.name, "marks"), Path(self._own.name, "log")
        self._marks.touch()
        self._log.touch()
        self._processes: list[subprocess.Popen[bytes]] = []
        self.began = self.ended = time.monotonic()
        self._cpu_curve = [(self.began, 0.0)]
        self._recorded, self.output = list[Mark](), ""
        self._is_over = threading.Event()
        self._sampler = threading.Thread(target=self._sample_cpu)

    def __enter__(self) -> Self:
        self._sampler.start()
        return self

    def __exit__(self, *error: object) -> None:
        self._is_over.set()
        self._sampler.join()
        for process in self._processes:
            with suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)
            process.wait()
        self._recorded = self._read_marks()
        self.output = self._log.read_text()
        self._own.cleanup()

    @property
    def pids(self) -> list[int]:
        return [each.pid for each in self._processes]

    def start(self, command: str) -> int:
        """Start a command with one thread for torch, and return its process id."""
        variables = os.environ | {
            "COST_WORKLOAD": json.dumps(self._workload),
            "COST_MARKS": str(self._marks),
            "PYTHONPATH": str(ROOT / "bench"),
            "PYTHONDONTWRITEBYTECODE": "",
            "OMP_NUM_THREADS": "1",
            "HF_HUB_OFFLINE": "1",
            "XDG_STATE_HOME": self._own.name,
        }
        with self._log.open("a") as log:
            process = subprocess.Popen(
                shlex.split(command),
                cwd=self.folder,
                env=variables,
                process_group=0,
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
            )
        self._processes.append(process)
        return process.pid

    def wait(self, is_done: Callable[[], object] | None = None) -> None:
        """Wait for a condition, or else for the end of all commands. Raise RuntimeError if one fails or takes too long."""
        while True:
            codes = [each.poll() for each in self._processes]
            self.ended = time.monotonic()
            if not any(codes) and (is_done() if is_done else None not in codes):
                return
            if any(codes) or None not in codes or self.ended > self.began + MAX_SECONDS:
                raise RuntimeError(f"the exit codes are {codes}:\n{self._log.read_text()[-3000:]}")
            time.sleep(SAMPLE_SECONDS / (1 if is_done else 5))

    def marks(self, name: str = "pass", pid: int | None = None) -> list[Mark]:
        marks = self._recorded if self._is_over.is_set() else self._read_marks()
        return [each for each in marks if each.name == name and pid in (None, each.pid)]

    def between(self, first: float, last: float) -> Amount:
        """Return the time between two monotonic times, and the CPU time of all processes in it."""
        before, after = np.interp([first, last], *np.array(self._cpu_curve).T)
        return Amount(last - first, float(after - before))

    def per_batch(self, *, with_helpers: bool = True) -> Amount:
        """Return the time in which one peer computes a batch, after the warm-up. A peer that goes idle counts only until then.

        Args:
            with_helpers: Whether the CPU time includes launchers, daemons and workers. If not, there must be only one peer.
        """
        first_passes = {each.pid: each.wall for each in reversed(self.marks())}
        passes = [each for each in self.marks() if each.wall >= max(first_passes.values())]
        first, *measured = passes[int(WARM_UP * len(passes)) :]
        batches = sum(each.samples for each in measured) / self._workload.batch_size
        by_peer = [[each for each in measured if each.pid == pid] for pid in {each.pid for each in measured}]
        seconds = sum(own[-1].wall - own[0].wall for own in by_peer)
        samples = sum(each.samples for own in by_peer for each in own[1:])
        cpu = self.between(first.wall, measured[-1].wall).cpu if with_helpers else measured[-1].cpu - first.cpu
        return Amount(seconds * self._workload.batch_size / samples, cpu and cpu / batches)

    def _read_marks(self) -> list[Mark]:
        lines = self._marks.read_text().split("\n")[:-1]
        return sorted((Mark(*json.loads(line)) for line in lines), key=lambda each: each.wall)

    def _sample_cpu(self) -> None:
        seconds: dict[int, float] = {}
        while not self._is_over.wait(SAMPLE_SECONDS):
            for pid in {pid for each in self.pids for pid in family(each)}:
                with suppress(OSError):
                    seconds[pid] = time.clock_gettime(~pid << 3 | 2)  # as in clock_getcpuclockid(3)
            self._cpu_curve.append((time.monotonic(), sum(seconds.values())))


def record(workload: Workload, *commands: str, folder: str | None = None) -> Recording:
    """Run these commands side by side, until all have ended."""
    with Recording(workload, folder) as recording:
        for command in commands:
            recording.start(command)
        recording.wait()
    return recording


def loop(name: str, *arguments: str) -> str:
    """Return the command for a loop of loop_program.py."""
    return f"{PYTHON} {LOOP} {name} {shlex.join(arguments)}"


def up(workload: Workload, options: str) -> str:
    return f"{GRAPEVINE} up {TASK} --max-rounds {workload.steps} {options}"


def fit(workload: Workload) -> str:
    call = f"grapevine.fit('costing.task:Timed', peers=2, max_rounds={workload.steps})"
    return f"{PYTHON} -c {shlex.quote(f'import grapevine, costing.workload as w; {call}; w.mark("saved")')}"
