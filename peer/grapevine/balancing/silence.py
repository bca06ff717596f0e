"""The adaptive timeout of a failure detector."""

from __future__ import annotations

from typing import Final

#: At first, a machine is silent if nothing has arrived from it for so many seconds.
SILENT_SECONDS: Final = 0.6


class SilenceLimit:
    """seconds: after how long a machine counts as silent, at most `max_seconds`. decay: the factor of `shrink`."""

    def __init__(self, max_seconds: float, decay: float) -> None:
        self.seconds = SILENT_SECONDS
        self._max_seconds = max_seconds
        self._decay = decay

    def double(self) -> None:
        """Handle that a machine counted as silent, but was only slow."""
        self.seconds = min(2 * self.seconds, self._max_seconds)

    def shrink(self) -> None:
        """Handle a message in time. The limit slowly returns to its first value."""
        self.seconds = max(self._decay * self.seconds, SILENT_SECONDS)
