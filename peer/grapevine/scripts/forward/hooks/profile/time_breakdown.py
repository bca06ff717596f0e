"""The time breakdown of a script. It measures wall-clock time, and never synchronizes with a device."""

import math
from collections import defaultdict
from collections.abc import Mapping
from contextlib import AbstractContextManager
from functools import lru_cache
from typing import Final

from grapevine.members.script_status import TIME_PARTS
from grapevine.scripts.runtime import local_time
from grapevine.scripts.system.run_queue import RunQueue

#: The run-queue wait costs a system call, so it is read only after an interval of at least this many seconds.
CONTENDED_SECONDS: Final = 0.001


class TimeBreakdown:
    """Attributes every moment of a script to exactly one account, so that the accounts sum to its run time.

    An account is a category from `TIME_PARTS`, optionally followed by a space and a detail, such as "link gradients".

    Attributes:
        phase: The account that is charged outside all `on` blocks. The phase "fast_forward" is also charged inside them.
        contention: The seconds of each account in which the script waited for a CPU core.
    """

    def __init__(self) -> None:
        self._seconds = defaultdict[str, float](float)
        self.phase = "start"
        self.contention = defaultdict[str, float](float)
        self._run_queue = RunQueue()
        self._account = ""  # of the innermost `on` block
        self._extra_accounts: defaultdict[str, float] | None = None
        self._charged_until = local_time.monotonic()
        self._queued = "script", 0.0

    def backdate(self, began_at: float) -> None:
        """Count the time between the launch of the command and the creation of this object as startup."""
        self._seconds["start"] += max(self._charged_until - began_at, 0.0)

    def enter(self, phase: str) -> None:
        """Switch to another phase."""
        self._charge_elapsed()
        self.phase = phase

    def on(self, account: str, also_in: defaultdict[str, float] | None = None) -> AbstractContextManager[None]:
        """Charge the time of a `with` block to this account, excluding nested `on` blocks. For `also_in`, see `also_record_in`."""
        return _Block(self, account, also_in)

    def also_record_in(self, accounts: defaultdict[str, float]) -> AbstractContextManager[None]:
        """Also record the breakdown of a `with` block in the given dict, excluding nested blocks that have their own dict."""
        return _Block(self, "", accounts)

    def divert(self, account: str, seconds: float) -> None:
        """Charge up to this many of the seconds that are not yet attributed to `account` instead of the current account."""
        if self.phase != "fast_forward" and seconds > 0:
            self._charge_elapsed(account, self._charged_until + seconds)

    def queue(self, account: str, seconds: float) -> None:
        """Charge the next seconds of script or optimizer time to this account, because the device is still running its kernels."""
        self._charge_elapsed()
        self._queued = account, max(seconds, 0.0)

    def read(self) -> defaultdict[str, float]:
        """Return the seconds of each account so far. They never decrease."""
        self._charge_elapsed()
        return self._seconds.copy()

    def _charge_elapsed(self, account: str = "", until: float = math.inf) -> None:
        """Charge the time since the last update, but at most up to `until`. The default is the current account."""
        now = local_time.monotonic()
        now = until if until < now else now
        seconds = now - self._charged_until
        self._charged_until = now
        if seconds <= 0:
            return
        account = self.phase if self.phase == "fast_forward" else account or self._account or self.phase
        if seconds >= CONTENDED_SECONDS and (waited := self._run_queue.take()):
            self.contention[account] += min(waited, seconds)
        owner, queued = self._queued
        if queued and account in ("script", "optimizer"):
            overlap = min(seconds, queued)
            self._seconds[owner] += overlap
            seconds -= overlap
            self._queued = owner, queued - overlap
        self._seconds[account] += seconds
        if self._extra_accounts is not None:
            self._extra_accounts[account] += seconds


class _Block:
    """A `with` block of a `TimeBreakdown`. A step has dozens, and a generator would cost several times as much."""

    __slots__ = ("_account", "_breakdown", "_extra_accounts", "_is_change", "_outer")

    def __init__(self, breakdown: TimeBreakdown, account: str, extra_accounts: defaultdict[str, float] | None) -> None:
        self._breakdown = breakdown
        self._account = account
        self._extra_accounts = extra_accounts

    def __enter__(self) -> None:
        breakdown = self._breakdown
        self._outer = breakdown._account, breakdown._extra_accounts
        self._is_change = self._account != breakdown._account or self._extra_accounts is not None
        if self._is_change:
            breakdown._charge_elapsed()
            breakdown._account = self._account or breakdown._account
            if self._extra_accounts is not None:
                breakdown._extra_accounts = self._extra_accounts

    def __exit__(self, *_: object) -> None:
        if self._is_change:
            breakdown = self._breakdown
            breakdown._charge_elapsed()
            breakdown._account, breakdown._extra_accounts = self._outer


@lru_cache(maxsize=4096)
def _category(account: str) -> str:
    return account.partition(" ")[0]


def seconds_by_category(accounts: Mapping[str, float]) -> dict[str, float]:
    """Return the total seconds of each category in `TIME_PARTS`. Keys that are not accounts are ignored."""
    parts = dict.fromkeys(TIME_PARTS, 0.0)
    for account, seconds in accounts.items():
        if (part := _category(account)) in parts:
            parts[part] += seconds
    return parts


def describe(parts: Mapping[str, float]) -> str:
    """Format the time breakdown, largest category first. The rounded values sum to the rounded total."""
    texts = []
    total = 0.0
    for part in sorted(parts, key=lambda part: -parts[part]):
        before = total
        total = total + parts[part]
        if tenths := round(10 * total) - round(10 * before):
            texts.append(f"{TIME_PARTS[part]} {tenths / 10:.1f} s")
    return f"time breakdown of {round(10 * total) / 10:.1f} s: {', '.join(texts)}"
