"""Times the sharded and the replicated passes of a call signature, so that the leader can choose the faster mode.

One timing interval covers all that the signature costs in one training step: forward and backward passes, communication and waiting.
During evaluation, each forward pass is its own interval.
"""

from collections import defaultdict, deque
from typing import Final, Literal, get_args

from grapevine.balancing.medians import median_low
from grapevine.scripts.forward.protocol.retries import REPLICATED_ITERATIONS, SHARDED_ITERATIONS

#: A timing is the median of at most this many recent intervals.
NUM_TIMINGS: Final = 9

#: How a forward pass ran. "shared": sharded. "logged": sharded among other peers only. "skipped": replicated, but this peer
#: fast-forwarded through it. "whole": replicated. An interval with several modes counts for the one that is listed first.
CallMode = Literal["shared", "logged", "skipped", "whole"]
_MODES: Final = get_args(CallMode)


class CallTimer:
    """Times the forward and backward passes of one call signature, separately for each mode.

    Attributes:
        accounts: The seconds of the current interval, per `TimeBreakdown` account.
        sharded_accounts: The seconds of all measured sharded intervals, per account.
        paces: The seconds per input element in each mode, or 0 if they are unknown.
        count: The number of completed intervals.
        num_sharded: How many of them were sharded.
        is_warm: Whether replicated intervals were measured after sharded ones, and so without warm-up effects.
    """

    def __init__(self) -> None:
        self.accounts = defaultdict[str, float](float)
        self.sharded_accounts = defaultdict[str, float](float)
        self.paces = defaultdict[CallMode, float](float)
        self.count = 0
        self.num_sharded = 0
        self.is_warm = False
        self._work = defaultdict[CallMode, float](float)
        self._last_mode: CallMode | None = None  # the mode of the last interval
        self._measured_mode: CallMode | None = None  # the mode of the last measured interval
        self._recent: deque[float] = deque(maxlen=NUM_TIMINGS)  # seconds per input element in that mode

    def add(self, mode: CallMode, work: float) -> None:
        """Add a forward pass with `work` input elements to the current interval."""
        self._work[mode] += work

    def skip(self) -> None:
        """Exclude the current interval from the measurement."""
        self._work.clear()

    def end(self) -> None:
        """End the current interval. The first one in a new mode is not measured, because new shapes are slow and peers catch up."""
        if self._work:
            mode: CallMode = min(self._work, key=_MODES.index)
            self.count += 1
            if mode in ("shared", "logged"):
                self.num_sharded += 1
            if mode == self._last_mode:
                self._measure(mode)
            self._last_mode = mode
        self._work.clear()
        self.accounts.clear()

    def _measure(self, mode: CallMode) -> None:
        """Update the median of this mode with the current interval."""
        for other in ("trials", "script", "optimizer"):  # a forward pass can wait for earlier work on its device
            self.accounts.pop(other, None)
        if mode != self._measured_mode:
            self._measured_mode = mode
            self._recent.clear()
        self._recent.append(sum(self.accounts.values()) / sum(self._work.values()))
        if len(self._recent) + 1 >= (SHARDED_ITERATIONS if mode == "shared" else REPLICATED_ITERATIONS):
            self.paces[mode] = median_low(self._recent)
            if mode == "whole" and self.num_sharded > 0:
                self.is_warm = True
        if mode == "shared":
            for account, seconds in self.accounts.items():
                self.sharded_accounts[account] += seconds
