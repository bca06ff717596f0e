"""`Progress`: makes `--round-timeout` count from the last progress, so that it never cuts a long batch or transfer.

A peer checks its own work a few times per timeout. If a pass has begun or a vector has advanced since the last check, it sends a *progress
report* to all peers. A peer that computes counts the timeout from its own last report. A peer that waits counts it from the last report of
any peer, because its neighbour may in turn wait for a distant one. A hang stops all peers that depend on it, so the reports then end.

Rounds that end before the first check need no reports.
"""

import math
from collections.abc import Callable
from typing import Final

#: The number of checks per timeout.
CHECKS: Final = 4
#: The reports of other peers extend a wait to at most this many timeouts, so that one endless batch can't hold up the run.
MAX_EXTENSION: Final = 100


class Progress:
    """Tracks the progress of one peer's batch and transfers, and the reports of all peers.

    Args:
        timeout: The value of `--round-timeout`.
        report: Sends a progress report, given the time.

    Attributes:
        num_started: Returns a number that grows with each pass of the trainer.
        check_at: When the next check is due.
        own_at: The time of this peer's last report.
        any_at: The time of the last report of any peer.
    """

    def __init__(self, timeout: float, report: Callable[[float], None]) -> None:
        self.num_started: Callable[[], int] | None = None
        self.check_at = math.inf
        self.own_at = self.any_at = -math.inf
        self._interval = timeout / CHECKS
        self._report = report
        self._checked_at = 0.0
        self._count = 0
        self._num_quiet = 0  # the checks since the current pass began
        self._num_usual = 0  # those of the last long pass that has ended
        self._is_computing = False

    def waiting_since(self, began: float) -> float:
        """Return the time from which the timeout counts for a wait that began at this time."""
        return min(max(began, self.any_at), began + (MAX_EXTENSION - 1) * CHECKS * self._interval)

    def open(self, now: float) -> None:
        """Begin a round."""
        if self.num_started is not None:
            self._checked_at, self.check_at, self._is_computing = now, now + self._interval, True
            self._see_passes(self.num_started())

    def check_batch(self, now: float, *, is_done: bool) -> None:
        """Report if a check is due and the batch has advanced. A pass also counts while it is no longer than an earlier one."""
        if self.num_started is None:
            return
        if is_done:
            if self._is_computing:
                self._end_pass()
            self._is_computing = False
        elif now >= self.check_at:
            has_advanced = self._see_passes(self.num_started())
            self._num_quiet += not has_advanced
            self._end_check(now, self._num_quiet <= self._num_usual)

    def check_transfers(self, now: float, progress_at: float) -> None:
        """Report if a check is due and a vector has advanced. `progress_at` is when one last did."""
        if now >= self.check_at:
            self._end_check(now, progress_at > self._checked_at)

    def _see_passes(self, count: int) -> bool:
        """Return whether a pass has begun since the last call."""
        has_begun, self._count = count != self._count, count
        if has_begun:
            self._end_pass()
        return has_begun

    def _end_pass(self) -> None:
        if self._num_quiet:
            self._num_usual, self._num_quiet = self._num_quiet + 1, 0

    def _end_check(self, now: float, has_advanced: bool) -> None:
        self._checked_at, self.check_at = now, now + self._interval
        if has_advanced:
            self.own_at = self.any_at = now
            self._report(now)
