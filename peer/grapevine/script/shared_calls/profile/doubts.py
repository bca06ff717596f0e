"""Decides when a kind of call that is divided gets another trial.

Routine trials go on for the whole run. A change that can lead to another branch of the model gets a trial before the call is divided:
another option, a larger batch, another number, or another size of the autograd graph. The caller also applies the common
time budget (budget.py)."""

from __future__ import annotations

from collections.abc import Hashable, Mapping
from dataclasses import dataclass
from typing import Final

#: Routine trials take this fraction of the time of the shards if a number has changed without a trial, and otherwise half of it.
BUDGET: Final = 0.01
#: Options that have had so many combinations are data, and cause no further trials.
MAX_SWITCHES: Final = 16
MAX_SIGNALS: Final = 1024


@dataclass
class _Signal:
    """since: the call in which the value has last changed. patience: for how many calls a value must last, so that its change gets a
    trial. It grows with each such trial, so a counter of steps causes one trial, and a counter of short epochs a few."""

    value: object
    since: int
    patience: int = 0


class Doubts:
    """Its methods get the number of the present call. is_urgent: whether a trial must precede the next divided call.
    trial_seconds: the duration of the last trial."""

    def __init__(self) -> None:
        self.is_urgent = False
        self._switches: set[int] = set()
        self._signals: dict[Hashable, _Signal] = {}
        self._has_changed = False
        self._last_call = 0
        self.trial_seconds = self._computed = 0.0

    def see_switches(self, switches: int) -> None:
        if switches not in self._switches and len(self._switches) < MAX_SWITCHES:
            self.is_urgent = True

    def see(self, call: int, values: Mapping[Hashable, object]) -> None:
        """Record the present values of some signals."""
        for name, value in values.items():
            if (signal := self._signals.get(name)) is None:
                if len(self._signals) < MAX_SIGNALS:
                    self._signals[name] = _Signal(value, call)
            elif signal.value != value:
                if call - signal.since >= signal.patience and call != self._last_call:
                    self.is_urgent, signal.patience = True, 4 * signal.patience or 2
                signal.value, signal.since, self._has_changed = value, call, True

    def is_due(self, call: int, computed: float) -> bool:
        """Return whether this call needs a trial. computed: the seconds of all shards so far."""
        if self.is_urgent or call == self._last_call:
            return self.is_urgent
        can_pay = (computed - self._computed) * (BUDGET if self._has_changed else BUDGET / 2) >= self.trial_seconds
        # Round numbers make all machines choose the same calls, so that they don't wait for each other in turn.
        return can_pay and not call % (1 << (call - self._last_call).bit_length() - 1)

    def add_trial(self, call: int, computed: float, seconds: float, switches: int | None, *, is_same: bool) -> None:
        """Record a trial. switches: None if it has failed. is_same: whether its recipe is that of the trial before."""
        self._switches = (self._switches if is_same else set()) | ({switches} if switches is not None else set())
        self._last_call, self._computed, self.trial_seconds = call, computed, seconds
        self.is_urgent = self._has_changed = False
