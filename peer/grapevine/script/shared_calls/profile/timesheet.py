"""Assigns each moment of a script to exactly one account, so that the parts of the time add up. It never waits for a device."""

from __future__ import annotations

import time
from collections import defaultdict
from collections.abc import Iterator, Mapping
from contextlib import contextmanager

from grapevine.members.script_status import TIME_PARTS


class Timesheet:
    """An account is a key of TIME_PARTS, which a space and a detail may follow, as in "link gradients"."""

    def __init__(self) -> None:
        self._seconds = defaultdict[str, float](float)
        self._open = ["start"]
        self._lap: defaultdict[str, float] | None = None
        self._at = time.monotonic()
        self._queued = "script", 0.0

    def backdate(self, began_at: float) -> None:
        """Count the time since the beginning of the command as its start."""
        self._seconds["start"] += max(self._at - began_at, 0.0)

    @property
    def phase(self) -> str:
        """The account outside of all blocks. "fast_forward" also gets the time inside them."""
        return self._open[0]

    def enter(self, phase: str) -> None:
        self._book()
        self._open[0] = phase

    @contextmanager
    def on(self, account: str) -> Iterator[None]:
        """Count a `with` block for this account, except for the blocks inside it."""
        self._book()
        self._open.append(account)
        try:
            yield
        finally:
            self._book()
            self._open.pop()

    @contextmanager
    def also_in(self, lap: defaultdict[str, float]) -> Iterator[None]:
        """Add the seconds of a `with` block to these accounts too, except for such blocks inside it."""
        self._book()
        outer, self._lap = self._lap, lap
        try:
            yield
        finally:
            self._book()
            self._lap = outer

    def divert(self, account: str, seconds: float) -> None:
        """Count so many of the seconds since the last call of a method for another account."""
        if self.phase != "fast_forward":
            seconds = min(max(seconds, 0.0), time.monotonic() - self._at)
            self._add(account, seconds)
            self._at += seconds

    def queue(self, account: str, seconds: float) -> None:
        """Count the script's next seconds for this account, because the device still works for it."""
        self._book()
        self._queued = account, max(seconds, 0.0)

    def read(self) -> defaultdict[str, float]:
        """Return the seconds of each account up to now. They never fall."""
        self._book()
        return self._seconds.copy()

    def _book(self) -> None:
        account = self.phase if self.phase == "fast_forward" else self._open[-1]
        now, (owner, queued) = time.monotonic(), self._queued
        seconds, self._at = max(now - self._at, 0.0), now
        if queued and account in ("script", "optimizer"):
            hidden = min(seconds, queued)
            self._seconds[owner] += hidden
            seconds, self._queued = seconds - hidden, (owner, queued - hidden)
        self._add(account, seconds)

    def _add(self, account: str, seconds: float) -> None:
        self._seconds[account] += seconds
        if self._lap is not None:
            self._lap[account] += seconds


def parts_of(accounts: Mapping[str, float]) -> dict[str, float]:
    """Return the seconds of each of TIME_PARTS. Names that are no accounts are ignored."""
    parts = dict.fromkeys(TIME_PARTS, 0.0)
    for account, seconds in accounts.items():
        if (part := account.partition(" ")[0]) in parts:
            parts[part] += seconds
    return parts


def describe(parts: Mapping[str, float]) -> str:
    """Return a sentence with the parts, the largest first. They are rounded so that they add up."""
    texts, total = [], 0.0
    for part in sorted(parts, key=lambda part: -parts[part]):
        before, total = total, total + parts[part]
        if tenths := round(10 * total) - round(10 * before):
            texts.append(f"{TIME_PARTS[part]} {tenths / 10:.1f} s")
    return f"time breakdown of {round(10 * total) / 10:.1f} s: {', '.join(texts)}"
