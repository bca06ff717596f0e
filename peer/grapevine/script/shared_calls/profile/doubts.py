"""Decides when a sharded call signature needs another shardability check.

Routine checks continue throughout the run. In addition, a change that may select another branch of the model forces a check before the
next sharded forward pass: a different option, a larger batch, a changed number, or a different size of the autograd graph. The caller
also applies the overall time budget (budget.py).
"""

from __future__ import annotations

from collections.abc import Hashable, Mapping
from dataclasses import dataclass
from typing import Final

#: Routine checks may take this fraction of the shards' compute time if a watched value changed since the last check, otherwise half.
BUDGET: Final = 0.01
#: After this many distinct combinations, the options are treated as data and trigger no more checks.
MAX_SWITCHES: Final = 16
MAX_SIGNALS: Final = 1024


@dataclass
class _Signal:
    """A watched value whose change can trigger a check.

    Attributes:
        value: The most recent value.
        since: The number of the forward pass in which it last changed.
        patience: A change triggers a check only if the old value lasted this many forward passes. This grows with each such check,
            so a step counter triggers one check, and a counter of short epochs a few.
    """

    value: object
    since: int
    patience: int = 0


class Doubts:
    """Schedules the repeated shardability checks of one call signature.

    In all methods, `call` is the number of the current forward pass.

    Attributes:
        is_urgent: Whether a check must run before the next sharded forward pass.
        trial_seconds: The duration of the last check.
    """

    def __init__(self) -> None:
        self.is_urgent = False
        self._switches: set[int] = set()
        self._signals: dict[Hashable, _Signal] = {}
        self._has_changed = False
        self._last_call = 0
        self.trial_seconds = self._computed = 0.0

    def see_switches(self, switches: int) -> None:
        """Require a check if this combination of options, given as a hash, has not passed one yet."""
        if switches not in self._switches and len(self._switches) < MAX_SWITCHES:
            self.is_urgent = True

    def see(self, call: int, values: Mapping[Hashable, object]) -> None:
        """Update the watched values, and require a check if one changed after it had been stable."""
        for name, value in values.items():
            if (signal := self._signals.get(name)) is None:
                if len(self._signals) < MAX_SIGNALS:
                    self._signals[name] = _Signal(value, call)
            elif signal.value != value:
                if call - signal.since >= signal.patience and call != self._last_call:
                    self.is_urgent, signal.patience = True, 4 * signal.patience or 2
                signal.value, signal.since, self._has_changed = value, call, True

    def is_due(self, call: int, computed: float) -> bool:
        """Return whether this forward pass needs a check. `computed` is the total compute time of the shards so far, in seconds."""
        if self.is_urgent or call == self._last_call:
            return self.is_urgent
        can_pay = (computed - self._computed) * (BUDGET if self._has_changed else BUDGET / 2) >= self.trial_seconds
        # Round numbers make all machines choose the same calls, so that they don't wait for each other in turn.
        return can_pay and not call % (1 << (call - self._last_call).bit_length() - 1)

    def add_trial(self, call: int, computed: float, seconds: float, switches: int | None, *, is_same: bool) -> None:
        """Record a completed shardability check.

        Args:
            call: The number of the checked forward pass.
            computed: The total compute time of the shards so far, in seconds.
            seconds: The duration of the check.
            switches: The hash of the options that passed, or None if the check failed.
            is_same: Whether the model is sharded as after the previous check. Otherwise, earlier options must be checked again.
        """
        self._switches = (self._switches if is_same else set()) | ({switches} if switches is not None else set())
        self._last_call, self._computed, self.trial_seconds = call, computed, seconds
        self.is_urgent = self._has_changed = False
