"""Measures the CPU time and the memory of a process and all its descendants while it runs."""

from __future__ import annotations

import itertools
import os
import threading
from dataclasses import dataclass, field
from pathlib import Path

TICK = os.sysconf("SC_CLK_TCK")


@dataclass
class Footprint:
    """A context manager that samples the resource usage of the process `root` and its descendants every `every_seconds`.

    Attributes:
        cpu_seconds: Their total CPU time. A process that starts and ends between two samples is not counted.
        peak_bytes: Their peak total memory (proportional set size). Only every `memory_every`-th sample includes the memory, because the
            kernel must visit all pages for it.
    """

    root: int
    every_seconds: float = 0.2
    memory_every: int = 25
    peak_bytes: int = 0
    _cpu: dict[int, float] = field(default_factory=dict)
    _stopped: threading.Event = field(default_factory=threading.Event)

    def __enter__(self) -> Footprint:
        self._thread = threading.Thread(target=self._watch, daemon=True)
        self._thread.start()
        return self

    def __exit__(self, *exc: object) -> None:
        self._stopped.set()
        self._thread.join()

    @property
    def cpu_seconds(self) -> float:
        return sum(self._cpu.values())

    def _watch(self) -> None:
        for sample in itertools.count(1):
            if self._stopped.wait(self.every_seconds):
                return
            pids = self._sample()
            if sample % self.memory_every == 0:
                self.peak_bytes = max(self.peak_bytes, sum(map(proportional_bytes, pids)))

    def _sample(self) -> list[int]:
        """Read the CPU time of the process and its descendants. Return their ids."""
        children: dict[int, list[int]] = {}
        seconds: dict[int, float] = {}
        for entry in Path("/proc").iterdir():
            if not entry.name.isdigit():
                continue
            try:
                words = (entry / "stat").read_text().rpartition(")")[2].split()
            except OSError:
                continue
            pid = int(entry.name)
            children.setdefault(int(words[1]), []).append(pid)
            seconds[pid] = (int(words[11]) + int(words[12])) / TICK
        pids = [self.root]
        for pid in pids:
            pids += children.get(pid, [])
        self._cpu |= {pid: seconds[pid] for pid in pids if pid in seconds}
        return pids


def proportional_bytes(pid: int) -> int:
    """Return how many bytes of memory a process uses, or 0 if it has ended. Memory that n processes share counts as 1/n (proportional set
    size)."""
    try:
        lines = Path(f"/proc/{pid}/smaps_rollup").read_text().splitlines()
    except OSError:
        return 0
    return sum(int(line.split()[1]) * 1024 for line in lines if line.startswith("Pss:"))
