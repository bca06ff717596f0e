"""Samples the memory of running processes on Linux. Pages of files do not count, because the kernel can drop them."""

import json
import operator
import os
import re
import sys
import threading
import time
from contextlib import suppress
from pathlib import Path
from types import FrameType
from typing import TYPE_CHECKING, Final, Self

if TYPE_CHECKING:
    from torch import Tensor

SAMPLE_SECONDS: Final = 0.01


def _fields(pid: int, file: str, *names: str) -> list[int]:
    """Return these sizes of a file in /proc/PID, in bytes. They are 0 if the process has ended."""
    with suppress(OSError, KeyError):
        found = dict(re.findall(r"^(\w+):\s+(\d+) kB", Path(f"/proc/{pid}/{file}").read_text(), re.MULTILINE))
        return [1024 * int(found[name]) for name in names]
    return [0] * len(names)


def family(pid: int) -> list[int]:
    """Return a process and all its descendants."""
    children: list[str] = []
    with suppress(OSError):
        for file in Path(f"/proc/{pid}/task").glob("*/children"):
            children += file.read_text().split()
    return [pid, *(each for child in children for each in family(int(child)))]


class PeakMemory:
    """Follows the memory of a command until it ends or `stop` is called. Memory that its processes share counts once.

    Attributes:
        peak: The largest sample, in bytes.
        phase: A label that the caller may change.
        phases: The largest sample of each label.
    """

    def __init__(self, pid: int, *, with_children: bool = True, phase: str = "start") -> None:
        self.phase, self.phases = phase, dict[str, int]()
        self._pid, self._with_children, self._stopped = pid, with_children, threading.Event()
        self._thread = threading.Thread(target=self._follow, daemon=True)
        self._thread.start()

    @property
    def peak(self) -> int:
        return max(self.phases.values(), default=0)

    def stop(self) -> Self:
        self._stopped.set()
        self._thread.join()
        return self

    def _follow(self) -> None:
        pids, listed_at, shared = [self._pid], 0.0, 0
        mapped: list[int] = []
        while not self._stopped.wait(SAMPLE_SECONDS) and Path(f"/proc/{self._pid}").exists():
            if self._with_children and time.monotonic() > listed_at + 0.5:
                pids, listed_at = family(self._pid), time.monotonic()
            sizes = [_fields(pid, "status", "RssAnon", "RssShmem") for pid in pids]
            if mapped != (mapped := [size for _, size in sizes]):  # the proportional size is slow to read
                shared = max(*mapped, sum(_fields(pid, "smaps_rollup", "Pss_Shmem")[0] for pid in pids))
            used = sum(private for private, _ in sizes) + shared
            self.phases[self.phase] = max(self.phases.get(self.phase, 0), used)


def watch_fake_device(path: Path) -> None:
    """Install the fake device in this process, and keep a JSON file up to date with the peaks `device` and `host`, in bytes.

    The device's values are in main memory, so the host's memory is the difference. It is not sampled during a kernel, whose results the
    device has not counted yet. Start the process with MALLOC_MMAP_THRESHOLD_, or the host keeps what the device has freed."""
    from tests.devices import fake, rounding

    pin_lazily = fake._pin

    def pin(tensor: Tensor) -> Tensor:
        """Touch all pages, because real pinned memory is resident from the start."""
        fake._bytes_of(tensor.untyped_storage()).mul_(1)
        return pin_lazily(tensor)

    def is_in_kernel(frame: FrameType | None) -> bool:
        while frame is not None and frame.f_globals is not vars(fake):
            frame = frame.f_back
        return frame is not None and frame.f_code.co_name != "synchronize"

    def device_bytes() -> int | None:
        return None if any(map(is_in_kernel, sys._current_frames().values())) else fake.counts["bytes"]

    def follow() -> None:
        peaks = {"device": 0, "host": 0}
        while True:
            time.sleep(SAMPLE_SECONDS)
            before, used = device_bytes(), sum(_fields(os.getpid(), "status", "RssAnon", "RssShmem"))
            host = used - before if before is not None and before == device_bytes() else 0
            if peaks != (peaks := {"device": fake.counts["peak_bytes"], "host": max(peaks["host"], host)}):
                path.with_suffix(".new").write_text(json.dumps(peaks))
                path.with_suffix(".new").replace(path)

    vars(rounding)["compute"] = operator.call  # the rounding of a GPU would take most of the time
    vars(fake)["_pin"] = pin
    fake.install()
    threading.Thread(target=follow, daemon=True).start()
