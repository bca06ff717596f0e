"""`Release`: the agreement of two peers to close a link that neither of them needs.

An end sends RELEASE when it stops needing the link. The other end closes the link if it does not need it either. Otherwise it ignores the
message, and sends its own later. So one end alone can keep a link open, for instance because it is in another round.
"""

import math
import time
from collections.abc import Callable
from typing import Final

from grapevine.wire import gossip_pb2 as wire

#: The reason for the end of a link that this peer had offered. It is no failure.
RELEASED: Final = "no longer needed"


class Release:
    """One end's offer to close a link.

    Args:
        send: Sends a control message.
        close: Ends the link with a reason.
        grace_seconds: How long after an offer the remote peer may accept it, even if this peer needs the link again.
    """

    def __init__(
        self, send: Callable[[wire.ControlMessage], None], close: Callable[[str], None], grace_seconds: float
    ) -> None:
        self._send, self._close, self._grace_seconds = send, close, grace_seconds
        self._is_offered = False
        self._offered_at = -math.inf

    @property
    def is_expected(self) -> bool:
        """Whether the remote peer may close the link now."""
        return self._is_offered or time.monotonic() < self._offered_at + self._grace_seconds

    def offer(self) -> None:
        if not self._is_offered:
            self._is_offered, self._offered_at = True, time.monotonic()
            self._send(wire.ControlMessage(release=wire.Release()))

    def withdraw(self) -> None:
        self._is_offered = False

    def on_offer(self) -> None:
        if self._is_offered:
            self._close(RELEASED)
