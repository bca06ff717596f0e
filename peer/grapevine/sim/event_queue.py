"""The event queue of the simulator. It calls functions in the order of their virtual time. If two functions have the same time, the one
that was scheduled first is called first.

Devices of equal speed finish at the same time, so many events have the same time. Therefore the heap contains each time only once, and a
dict contains the list of events for each time.
"""

import heapq
import math
from collections.abc import Callable
from typing import Any

type Callback = tuple[Callable[..., None], tuple[Any, ...]]


class EventQueue:
    """Runs scheduled callbacks in the order of their virtual time.

    Attributes:
        now: The time of the current event, in seconds since the start of the run.
        stopped: Set this to make `run` return after the current event.
    """

    __slots__ = ("_events", "_handled", "_times", "now", "stopped")

    def __init__(self) -> None:
        self.now = 0.0
        self.stopped = False
        self._times: list[float] = []  # a heap of the keys of `_events`
        self._events: dict[float, list[Callback]] = {}
        self._handled = 0

    def call_at(self, when: float, callback: Callable[..., None], *arguments: Any) -> None:
        """Schedule `callback(*arguments)`. The time must not be before `now`. If it is infinite, the function is never called."""
        events = self._events.get(when)
        if events is not None:
            events.append((callback, arguments))
        elif when < math.inf:
            self._events[when] = [(callback, arguments)]
            heapq.heappush(self._times, when)

    def run(self) -> None:
        """Call the scheduled functions until `stopped` is True or none is left. A later call of `run` continues with the next function."""
        while self._times and not self.stopped:
            self.now = now = heapq.heappop(self._times)
            events = self._events[now]
            count = 0
            for callback, arguments in events:  # a callback may append to this list
                count += 1
                callback(*arguments)
                if self.stopped:
                    break
            self._handled += count
            if count == len(events):
                del self._events[now]
            else:
                del events[:count]
                heapq.heappush(self._times, now)

    def __len__(self) -> int:
        """Return the number of scheduled functions that have not been called. While `run` calls a function, the number can be too high."""
        return sum(map(len, self._events.values()))

    @property
    def num_events(self) -> int:
        """The number of functions that were scheduled since the start, including those that have been called."""
        return self._handled + len(self)
