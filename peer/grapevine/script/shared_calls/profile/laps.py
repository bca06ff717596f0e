"""The stopwatch that compares shared calls with whole ones. A lap is all that a kind of call takes in one step, with its backward passes,
exchanges and waits. In an evaluation, it is one call."""

from __future__ import annotations

from collections import defaultdict, deque
from typing import Final, Literal, TypeAlias, get_args

from grapevine.protocols.shared_calls.retries import SHARED_LAPS, WHOLE_LAPS

#: A time is the median of at most so many last laps.
NUM_LAPS: Final = 9

#: A lap with several ways counts for the first one.
#: "logged": this machine has computed no rows of a shared call. "skipped": it has fast-forwarded through a whole one.
Way: TypeAlias = Literal["shared", "logged", "skipped", "whole"]


class Laps:
    """accounts: the seconds of the present lap, as in `Timesheet`. shared_accounts: those of all shared laps that have counted.
    paces: the seconds for a unit of work; 0: unknown. count, num_shared: as `num_laps` and `num_shared` in `Cost`.
    is_warm: whether whole laps have been measured after shared ones."""

    def __init__(self) -> None:
        self.accounts, self.shared_accounts = defaultdict[str, float](float), defaultdict[str, float](float)
        self.paces = defaultdict[Way, float](float)
        self.count = self.num_shared = 0
        self.is_warm = False
        self._work = defaultdict[Way, float](float)
        self._way: Way | None = None  # of the last lap
        self._measured: Way | None = None  # of the last one that has counted
        self._run: deque[float] = deque(maxlen=NUM_LAPS)  # the paces since that has changed

    def add(self, way: Way, work: float) -> None:
        self._work[way] += work

    def skip(self) -> None:
        """Leave the present lap out of the measurement."""
        self._work.clear()

    def end(self) -> None:
        """End the present lap. The first one of another way does not count, because new shapes are slow and machines catch up."""
        if self._work:
            way: Way = min(self._work, key=get_args(Way).index)
            self.count, self.num_shared = self.count + 1, self.num_shared + (way in ("shared", "logged"))
            if way == self._way:
                self._measure(way)
            self._way = way
        self._work.clear()
        self.accounts.clear()

    def _measure(self, way: Way) -> None:
        for other in ("trials", "script", "optimizer"):  # a call can wait for the earlier work of its device
            self.accounts.pop(other, None)
        if way != self._measured:
            self._measured = way
            self._run.clear()
        self._run.append(sum(self.accounts.values()) / sum(self._work.values()))
        if len(self._run) + 1 >= (SHARED_LAPS if way == "shared" else WHOLE_LAPS):
            self.paces[way] = sorted(self._run)[(len(self._run) - 1) // 2]
            self.is_warm |= way == "whole" and self.num_shared > 0
        for account, seconds in self.accounts.items() if way == "shared" else ():
            self.shared_accounts[account] += seconds
