"""The time breakdown of a script. It measures wall-clock time, and never synchronizes with a device."""

from __future__ import annotations

import time
from collections import defaultdict
from collections.abc import Iterator, Mapping
from contextlib import contextmanager

from grapevine.members.script_status import TIME_PARTS


class TimeBreakdown:
    """Attributes every moment of a script to exactly one account, so that the accounts sum to its run time.

    An account is a category from `TIME_PARTS`, optionally followed by a space and a detail, such as "link gradients".
    """

    def __init__(self) -> None:
        self._seconds = defaultdict[str, float](float)
        self._stack = ["start"]
        self._extra_accounts: defaultdict[str, float] | None = None
        self._charged_until = time.monotonic()
        self._queued = "script", 0.0

    def backdate(self, began_at: float) -> None:
        """Count the time between the launch of the command and the creation of this object as startup."""
        self._seconds["start"] += max(self._charged_until - began_at, 0.0)

    @property
    def phase(self) -> str:
        """The account that is charged outside all `on` blocks. The phase "fast_forward" is also charged inside them."""
        return self._stack[0]

    def enter(self, phase: str) -> None:
        """Switch to another phase."""
        self._charge_elapsed()
        self._stack[0] = phase

    @contextmanager
    def on(self, account: str) -> Iterator[None]:
        """Charge the time of a `with` block to this account, excluding nested `on` blocks."""
        self._charge_elapsed()
        self._stack.append(account)
        try:
            yield
        finally:
            self._charge_elapsed()
            self._stack.pop()

    @contextmanager
    def also_record_in(self, accounts: defaultdict[str, float]) -> Iterator[None]:
        """Also record the breakdown of a `with` block in the given dict, excluding nested `also_record_in` blocks."""
        self._charge_elapsed()
        outer = self._extra_accounts
        self._extra_accounts = accounts
        try:
            yield
        finally:
            self._charge_elapsed()
            self._extra_accounts = outer

    def divert(self, account: str, seconds: float) -> None:
        """Charge up to this many of the seconds that are not yet attributed to `account` instead of the current account."""
        if self.phase != "fast_forward":
            seconds = min(max(seconds, 0.0), time.monotonic() - self._charged_until)
            self._add(account, seconds)
            self._charged_until += seconds

    def queue(self, account: str, seconds: float) -> None:
        """Charge the next seconds of script or optimizer time to this account, because the device is still running its kernels."""
        self._charge_elapsed()
        self._queued = account, max(seconds, 0.0)

    def read(self) -> defaultdict[str, float]:
        """Return the seconds of each account so far. They never decrease."""
        self._charge_elapsed()
        return self._seconds.copy()

    def _charge_elapsed(self) -> None:
        """Charge the time since the last update to the current account."""
        account = self.phase if self.phase == "fast_forward" else self._stack[-1]
        now = time.monotonic()
        owner, queued = self._queued
        seconds = max(now - self._charged_until, 0.0)
        self._charged_until = now
        if queued and account in ("script", "optimizer"):
            overlap = min(seconds, queued)
            self._seconds[owner] += overlap
            seconds -= overlap
            self._queued = owner, queued - overlap
        self._add(account, seconds)

    def _add(self, account: str, seconds: float) -> None:
        self._seconds[account] += seconds
        if self._extra_accounts is not None:
            self._extra_accounts[account] += seconds


def seconds_by_category(accounts: Mapping[str, float]) -> dict[str, float]:
    """Return the total seconds of each category in `TIME_PARTS`. Keys that are not accounts are ignored."""
    parts = dict.fromkeys(TIME_PARTS, 0.0)
    for account, seconds in accounts.items():
        if (part := account.partition(" ")[0]) in parts:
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
