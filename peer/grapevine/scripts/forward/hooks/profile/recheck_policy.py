"""Decides when a sharded call signature needs another shardability check.

Routine checks continue throughout the run. In addition, a change that may select another branch of the model forces a check before the
next sharded forward pass: a different option, a larger batch, a changed number, or a different size of the autograd graph. The caller
also applies the overall time budget (budget.py).
"""

from collections.abc import Hashable, Mapping
from dataclasses import dataclass
from typing import Final, cast

#: Routine checks may take this fraction of the shards' compute time if a watched value changed since the last check, otherwise half.
BUDGET: Final = 0.01
#: After this many distinct combinations, the options are treated as data and trigger no more checks.
MAX_OPTION_COMBINATIONS: Final = 16
MAX_WATCHED_VALUES: Final = 1024


@dataclass
class _WatchedValue:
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


class RecheckPolicy:
    """Schedules the repeated shardability checks of one call signature.

    In all methods, `call` is the number of the current forward pass.

    Attributes:
        is_urgent: Whether a check must run before the next sharded forward pass.
        last_check_seconds: The duration of the last check.
    """

    def __init__(self) -> None:
        self.is_urgent = False
        self._checked_options: set[int] = set()
        self._watched: dict[Hashable, _WatchedValue] = {}
        self._graph: _WatchedValue | None = None
        self._graph_call = 0  # the forward pass of the last graph
        self._was_single = False  # whether that graph had one sample
        self._checked_sizes: dict[bool, int] = {}  # the nodes of the last checked graph, by whether it had one sample
        self._has_changed = False
        self._last_checked_call = 0
        self.last_check_seconds = 0.0
        self._computed_at_check = 0.0

    def observe_options(self, switches: int) -> None:
        """Require a check if this combination of options, given as a hash, has not passed one yet."""
        if switches not in self._checked_options and len(self._checked_options) < MAX_OPTION_COMBINATIONS:
            self.is_urgent = True

    def observe_values(self, call: int, values: Mapping[Hashable, object]) -> None:
        """Update the watched values, and require a check if one changed after it had been stable."""
        room = MAX_WATCHED_VALUES - len(self._watched)
        for name, value in values.items():
            if name not in self._watched:
                if room > 0:
                    room -= 1
                    self._watched[name] = _WatchedValue(value, call)
            elif (watched := self._watched[name]).value != value:
                watched.value = value
                self._record_change(call, watched)

    def observe_graph(self, call: int, num_nodes: int, num_samples: int) -> None:
        """Require a check if the size of the autograd graph changed.

        With one sample, slices can be contiguous and need fewer nodes. A branch of the model can therefore have two sizes. They alternate
        without a check only if each of them occurred in a checked forward pass.
        """
        is_single, sizes = num_samples == 1, self._checked_sizes
        if self._graph is None or call == self._last_checked_call:
            sizes[is_single] = num_nodes
        graph = self._graph = self._graph or _WatchedValue(num_nodes, call)
        was_checked = sizes.get(self._was_single) == graph.value
        if num_nodes != (sizes[is_single] if was_checked and is_single in sizes else graph.value):
            self._record_change(call, graph)
        graph.value, self._graph_call, self._was_single = num_nodes, call, is_single

    def _record_change(self, call: int, watched: _WatchedValue) -> None:
        if call - watched.since >= watched.patience and call != self._last_checked_call:
            self.is_urgent = True
            watched.patience = 4 * watched.patience or 2
        watched.since = call
        self._has_changed = True

    def is_due(self, call: int, computed: float) -> bool:
        """Return whether this forward pass needs a check. `computed` is the total compute time of the shards so far, in seconds."""
        if self.is_urgent or call == self._last_checked_call:
            return self.is_urgent
        fraction = BUDGET if self._has_changed else BUDGET / 2
        is_affordable = (computed - self._computed_at_check) * fraction >= self.last_check_seconds
        if not is_affordable:
            return False
        # Multiples of a power of two make all peers check in the same forward pass, so they don't wait for each other in turn.
        interval = 1 << ((call - self._last_checked_call).bit_length() - 1)
        return call % interval == 0

    def record_check(self, call: int, computed: float, seconds: float, switches: int | None, *, is_same: bool) -> None:
        """Record a completed shardability check.

        Args:
            call: The number of the checked forward pass.
            computed: The total compute time of the shards so far, in seconds.
            seconds: The duration of the check.
            switches: The hash of the options that passed, or None if the check failed.
            is_same: Whether the model is sharded as after the previous check. Otherwise, earlier options and graphs must be checked again.
        """
        if not is_same:
            self._checked_options.clear()
            self._checked_sizes.clear()
        if self._graph is not None and self._graph_call == call:
            self._checked_sizes[self._was_single] = cast(int, self._graph.value)
        if switches is not None:
            self._checked_options.add(switches)
        self._last_checked_call = call
        self._computed_at_check = computed
        self.last_check_seconds = seconds
        self.is_urgent = False
        self._has_changed = False
