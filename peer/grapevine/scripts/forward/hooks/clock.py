"""Gives all peers the same clock readings, so that a script which branches on elapsed time takes the same path on each of them.

For each reading, the first value that reaches the leader wins, so no peer waits for a straggler. During training, readings are also
logged like tensor reads (recovery/reads.py) for peers that replay the log. Readings that affect no decision use the local clock
(scripts/runtime/recovery/clock_sites.py).
"""

import math
import sys
import time
import timeit
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from functools import partial
from hashlib import blake2b
from types import FrameType
from typing import Final

import torch

from grapevine.scripts.forward.hooks.hooks import TorchHooks
from grapevine.scripts.forward.hooks.tensors.packing import FEW
from grapevine.scripts.forward.protocol.messages import Position
from grapevine.scripts.forward.protocol.shared_values import (
    DOWNTIME,
    JOB_ENDED,
    JOB_STARTS,
    TRANSIENT,
    pack_seconds,
    unpack_jobs,
    unpack_seconds,
)
from grapevine.scripts.runtime import local_time
from grapevine.scripts.runtime.patching import patched
from grapevine.scripts.runtime.recovery.clock_sites import CLOCKS, decides, may_start_limit, schedules
from grapevine.scripts.runtime.recovery.job_start import JobStart
from grapevine.scripts.runtime.state.read_keys import read_key
from grapevine.system.user_code import is_user_file

#: The first key for readings before the training starts. These readings are kept for the entire run.
BEFORE_TRAINING: Final = 1 << 44
#: The results of `decides` are cached for this many lines.
MAX_LINES: Final = 4096
#: All readings are multiples of this fraction of a second. So the difference of two readings is exactly the same on all peers.
TICK: Final = 2.0**-20
_monotonic: Final = time.monotonic


class CommonClock:
    """A cluster-wide clock in seconds since the epoch, initialized from the clock of one peer.

    Agreed and logged times exclude the run's downtime, and all downtime so far is added before the script sees them. After a resume,
    elapsed time therefore continues from the checkpoint, while absolute time still matches a deadline or another time source.
    If the script had ended by itself, the resume is a new job, and the time since its start begins again
    (scripts/runtime/recovery/job_start.py).

    Args:
        hooks: Gives access to the script's position and to its log of reads.
        agree: Returns the first value that any peer proposed for a key.
    """

    def __init__(self, hooks: TorchHooks, agree: Callable[[int, bytes], bytes]) -> None:
        self._hooks = hooks
        self._agree = agree
        self.local_offset = time.time() - _monotonic()  # from the monotonic clock to this host's wall clock
        self._offset = self.local_offset  # from the monotonic clock to the common one
        self._largest_offset = -math.inf
        self._last = -math.inf
        self._downtime: float | None = None  # known from the first common reading on
        self._position: Position = ()
        self._counts = Counter[str]()  # the readings of each line at this position
        self._job_starts: list[Position] = []  # those that the script has not passed yet
        self._first: float | None = None  # the last reading before the training that can start a time limit
        self.earlier_seconds = 0.0

    @property
    def has_trained(self) -> bool:
        return self._hooks.has_trained

    def end_job(self) -> None:
        """Report that the script has ended by itself, perhaps at its time limit."""
        if self._first is not None:
            self._agree(JOB_ENDED, b"")

    @contextmanager
    def active(self) -> Iterator[None]:
        """Replace the clocks of the modules `time` and `timeit` inside a `with` block."""
        with ExitStack() as patches:
            patches.enter_context(local_time.ignoring_patches())
            for name in CLOCKS:
                patches.enter_context(patched(time, name, lambda local: _PatchedClock(local, self)))
            patches.enter_context(patched(timeit, "default_timer", lambda _: time.perf_counter))
            yield

    def read(self, caller: FrameType) -> float:
        """Return the common time for a line of the script.

        In other threads, in a forward pass and while data are loaded, the peers run different code. There it returns an estimate."""
        seconds = self._read_without_downtime(caller)
        now = seconds + (self._downtime or 0.0)
        if self.has_trained or self._downtime is None or not may_start_limit(caller) or schedules(caller):
            return now  # a schedule spans all jobs
        self._first = seconds
        return JobStart(now, self) if self._job_starts else now

    def _read_without_downtime(self, caller: FrameType) -> float:
        """Return the agreed or logged time for a source line, or a local estimate where the peers can't agree on one."""
        hooks = self._hooks
        key = read_key("clock", caller) if hooks.runs_script() else None
        if key is None:
            return self._local_estimate()
        if self._downtime is None:
            self._downtime = _rounded(unpack_seconds(self._agree(DOWNTIME, pack_seconds(0.0)), 0.0))
            self._offset -= self._downtime
            self._job_starts = unpack_jobs(self._agree(JOB_STARTS, b""))
        reads = hooks.current_reads()
        position = () if reads is None else hooks.parts.communicator.position[:2]
        while self._job_starts and position >= self._job_starts[0] and self._first is not None:
            del self._job_starts[0]
            self.earlier_seconds = self._last - self._first
            self._largest_offset = -math.inf  # otherwise a replay that was slower than the run would count
        if position != self._position:
            self._position = position
            self._counts = Counter()
            # A reading is older than its arrival, so the largest offset is the most accurate one.
            self._offset = max(self._offset, self._largest_offset)
        self._counts[key] += 1
        if self._counts[key] > FEW:  # a loop that waits, or one over many samples
            return self._local_estimate()
        if reads is None:
            seconds = self._propose(BEFORE_TRAINING, key)
        else:
            # With short steps, a message for each reading would cost much. Idle peers get the readings from the log.
            link = hooks.parts.communicator.link
            is_alone = link.view.is_alone and not link.is_due(will_exchange=False)
            seconds = reads.logged_clock_reading(
                key, self._local_estimate if is_alone else partial(self._propose, TRANSIENT, key)
            )
        # Until the next event, the time continues from this reading. So a timeout lasts as long on a peer that is behind.
        self._last = seconds
        self._offset = seconds - _monotonic()
        self._largest_offset = max(self._largest_offset, self._offset)
        return seconds

    def _local_estimate(self) -> float:
        """Estimate the common time locally. The result is always later than the last common reading."""
        return max(_rounded(_monotonic() + self._offset), self._last + TICK)

    def _propose(self, first_key: int, key: str) -> float:
        """Propose the local estimate for this reading, and return the value that the leader accepted."""
        digest = blake2b(repr((self._position, key, self._counts[key])).encode(), digest_size=5).digest()
        own = self._local_estimate()
        return unpack_seconds(self._agree(first_key + int.from_bytes(digest), pack_seconds(own)), own)


class _PatchedClock:
    """Replaces a clock function of the `time` module."""

    def __init__(self, local: Callable[[], float], clock: CommonClock) -> None:
        self._local = local
        self._clock = clock
        self._origin = _rounded(clock.local_offset + _monotonic() - local())
        self._decides: dict[tuple[str, int], bool] = {}
        self._libraries = set[str]()  # library files, which always get the local clock

    def __call__(self) -> float:
        """Return the common time if the calling line can affect the training, and otherwise the local time."""
        if torch.compiler.is_dynamo_compiling():
            return self._local()
        caller = sys._getframe().f_back
        if caller is None:
            return self._local()
        path = caller.f_code.co_filename
        if path in self._libraries or torch.compiler.is_compiling():
            return self._local()
        line = path, caller.f_lineno
        is_common = self._decides.get(line)
        if is_common is None:
            if len(self._decides) >= MAX_LINES:
                self._decides.clear()
                self._libraries.clear()
            is_common = self._decides[line] = decides(caller)
            if not (is_common or is_user_file(path)):
                self._libraries.add(path)
        return self._clock.read(caller) - self._origin if is_common else self._local()


def _rounded(seconds: float) -> float:
    return round(seconds / TICK) * TICK
