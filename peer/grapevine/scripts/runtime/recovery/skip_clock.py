"""Keeps skipped steps from using up a script's time limit, with loader sharding and gossip.

Each job skips the steps of all earlier ones. If that time counted, each job would train less than the one before."""

import time
import timeit
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from types import FrameType

from grapevine.scripts.runtime.global_hooks import AFTER_STEP, hooked
from grapevine.scripts.runtime.patching import Method, calling_frame, patched
from grapevine.scripts.runtime.recovery.clock_sites import CLOCKS, decides, may_start_limit
from grapevine.scripts.runtime.recovery.job_start import JobStart


class SkipClock:
    """Makes the deciding clock readings from before the training advance while the script skips steps."""

    def __init__(self, is_skipping: Callable[[], bool]) -> None:
        self.has_trained = False
        self._is_skipping = is_skipping
        self._skipped_seconds = 0.0
        self._since: float | None = None  # the end of the last step, if the script is skipping

    @property
    def earlier_seconds(self) -> float:
        return self._skipped_seconds + (0.0 if self._since is None else time.monotonic() - self._since)

    @contextmanager
    def active(self) -> Iterator[None]:
        with ExitStack() as patches:
            for name in CLOCKS:
                patches.enter_context(patched(time, name, self._replace))
            patches.enter_context(patched(timeit, "default_timer", self._replace))
            patches.enter_context(hooked(AFTER_STEP, self._after_step))
            yield

    def begin_training(self) -> None:
        """Count the first step as skipped, because it waits for the other peers and for the checkpoint."""
        self._since = self._since or time.monotonic()

    def read(self, caller: FrameType) -> float:
        """Return the time for `grapevine.clock`."""
        return self._reading(time.time(), caller)

    def _replace(self, local: Method) -> Method:
        def new() -> float:
            seconds: float = local()
            return seconds if self.has_trained else self._reading(seconds, calling_frame())

        return new

    def _reading(self, seconds: float, caller: FrameType) -> float:
        is_start = not self.has_trained and may_start_limit(caller) and decides(caller)
        return JobStart(seconds, self) if is_start else seconds

    def _after_step(self, *_: object) -> None:
        self.has_trained, self._skipped_seconds = True, self.earlier_seconds
        self._since = time.monotonic() if self._is_skipping() else None
