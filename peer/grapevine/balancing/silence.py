"""The adaptive timeout of a failure detector."""

from typing import Final

#: The initial timeout: a peer is suspected if nothing arrives from it for this many seconds.
SILENT_SECONDS: Final = 0.6


class SilenceLimit:
    """A timeout that doubles after a false alarm, and decays while messages arrive in time.

    Args:
        max_seconds: The upper bound of the timeout.
        decay: The factor by which `shrink` multiplies the timeout.

    Attributes:
        seconds: The current timeout.
    """

    def __init__(self, max_seconds: float, decay: float) -> None:
        self.seconds = SILENT_SECONDS
        self._max_seconds = max_seconds
        self._decay = decay

    def double(self) -> None:
        """Double the timeout, because a suspected peer was only slow."""
        self.seconds = min(2 * self.seconds, self._max_seconds)

    def shrink(self) -> None:
        """Move the timeout towards its initial value, because a message arrived in time."""
        self.seconds = max(self._decay * self.seconds, SILENT_SECONDS)
