"""Schedules the state transfer that ends a fast-forward.

A peer that skipped steps has stale weights, so it downloads the training state from another peer, the donor. This module decides when to do
that, which donor to use, and how long a donor whose script ended must stay.
"""

import math
from collections.abc import Mapping
from typing import Final

from grapevine.scripts.forward.protocol.local_messages import ScriptRequest
from grapevine.scripts.forward.protocol.messages import PeerStatus, Position, StateOffer

#: The backoff between two transfers doubles from the minimum to the maximum.
MIN_PAUSE_SECONDS, MAX_PAUSE_SECONDS = 0.5, 300.0
#: The backoff is also at least this multiple of the last transfer's duration.
COPY_COST: Final = 10.0
#: The cluster waits for a peer that downloads a larger state, because that peer could not buffer the all-reduce results meanwhile.
HOLD_BYTES: Final = 1 << 26
#: After the transfer, the cluster waits at most this many seconds for the peer to catch up.
HOLD_SECONDS: Final = 10.0
#: The donor is replaced if its script makes no progress for this many seconds while another donor is ahead of it.
STUCK_SECONDS: Final = 1.0


class StateTransfer:
    """Tracks this peer's download of the training state, from the request until the script loads it.

    Attributes:
        donor: The peer that the state was requested from; None if no transfer is in progress.
        offer: The donor's reply.
        file: The path of the downloaded state, until it is passed to the script.
        has_state: Whether a state is available that the script has not loaded yet.
        state_at: The position of that state.
        may_fast_forward: Whether the last reply lets the script fast-forward to catch up. The daemon learns of that from the next request.
        holds_until: The time until which the other peers must wait for this one.
        stored: The position and the path of a checkpoint's state, until the script reaches that position.
    """

    def __init__(self) -> None:
        self.donor: int | None = None
        self.offer: StateOffer | None = None
        self.file = ""
        self.has_state = False
        self.state_at: Position = ()
        self.may_fast_forward = False
        self.holds_until = -math.inf
        self.stored: tuple[Position, str] | None = None
        self._began_at = self._next_at = -math.inf
        self._backoff_seconds = 0.0
        self._failed_to_catch_up = False  # the script computed no shard since the last transfer
        self._excluded_donors: set[int] = set()
        self._donor_position: Position = ()
        self._donor_moved_at = 0.0

    @property
    def is_busy(self) -> bool:
        """Whether a state is requested, on its way, or not loaded yet."""
        return self.donor is not None or self.has_state

    def on_request(self, ask: ScriptRequest) -> None:
        """Track the script's progress, and provide the checkpoint's state once the script starts to fast-forward."""
        self.may_fast_forward = False
        if self.stored is not None:
            position, file = self.stored
            if file and not ask.is_up_to_date and not self.is_busy:
                self.file = file
                self.has_state = True
                self.state_at = position
                self.stored = (position, "")
            if ask.position > position or ask.loaded:
                self.stored = None
        if ask.is_up_to_date or ask.position > self.state_at:
            self.has_state = False

    def potential_donors(self, others: Mapping[int, PeerStatus]) -> list[PeerStatus]:
        """Return the peers that can send a state now, or after their own fast-forward to a checkpoint."""
        donors = self.donors(others)
        return [each for slot, each in others.items() if slot in donors or (each.is_resuming and not each.has_ended)]

    def donors(self, others: Mapping[int, PeerStatus]) -> dict[int, PeerStatus]:
        """Return the peers that can send a state."""
        return {
            slot: status
            for slot, status in others.items()
            if status.is_up_to_date and slot not in self._excluded_donors
        }

    def begin(self, others: Mapping[int, PeerStatus], is_at_head: bool, now: float) -> int | None:
        """Start a transfer if one is due, and return its donor.

        A running donor is used only after the backoff, and once the script has reached the end of the log (`is_at_head`). If all donors
        have ended, the transfer starts immediately, because they are waiting to exit.
        """
        donors = self.donors(others)
        running = {slot: status for slot, status in donors.items() if not status.has_ended}
        if self.is_busy or self.stored or not donors:
            return None
        is_due = is_at_head and now >= self._next_at
        if running and not is_due:
            return None
        donors = running or donors
        self.donor = max(donors, key=lambda slot: (donors[slot].stepped, donors[slot].is_secondary, -slot))
        self._began_at = now
        self._donor_position = donors[self.donor].position
        self._donor_moved_at = now
        return self.donor

    def accept(self, peer: int, offer: StateOffer, now: float, *, is_low_on_memory: bool = False) -> bool:
        """Handle a donor's offer, and return whether to download the state.

        With `is_low_on_memory`, this peer can't catch up by computing full batches, so the cluster must wait for it.
        """
        if peer != self.donor or self.offer is not None:
            return False
        if not offer.num_bytes:
            self._excluded_donors.add(peer)
            self.donor = None
            return False
        self.offer = offer
        self.state_at = offer.position
        if offer.num_bytes > HOLD_BYTES or self._failed_to_catch_up or is_low_on_memory:
            self.holds_until = math.inf
        return True

    def end(self, file: str, now: float) -> None:
        """Finish a transfer and start the backoff. `file` is the path of the state, or empty if the download failed."""
        self.file = file
        self.has_state = bool(file)
        self._failed_to_catch_up = bool(file)
        if self.donor is not None and self.offer is not None and self.offer.is_final:
            self._excluded_donors.add(self.donor)  # it has no other state
        if not file:
            self.offer = None
        self.donor = None
        self.holds_until = min(self.holds_until, now + HOLD_SECONDS if file else now)
        self._backoff_seconds = min(max(2 * self._backoff_seconds, MIN_PAUSE_SECONDS), MAX_PAUSE_SECONDS)
        self._next_at = now + max(self._backoff_seconds, COPY_COST * (now - self._began_at) if file else 0.0)

    def check_donor(self, others: Mapping[int, PeerStatus], now: float) -> None:
        """Cancel an unanswered request if the donor is unresponsive, behind or stuck. A running download is left alone."""
        if self.donor is None or self.offer is not None:
            return
        donors = self.donors(others)
        status = donors.get(self.donor)
        if status is None:
            self.donor = None
            return
        if status.position != self._donor_position:
            self._donor_position = status.position
            self._donor_moved_at = now
        is_stuck = not status.has_ended and now > self._donor_moved_at + STUCK_SECONDS
        if is_stuck and any(each.stepped > status.stepped for each in donors.values()):
            self.donor = None

    def forget(self, peer: int) -> None:
        """Forget a disconnected peer, because its id can be reused."""
        self._excluded_donors.discard(peer)

    def released(self, own: PeerStatus, others: Mapping[int, PeerStatus]) -> tuple[int, ...]:
        """Return the finished peers that may exit, because this peer needs neither their log nor their state."""
        donors = self.donors(others)
        can_do_without = own.has_ended or any(not each.has_ended for each in donors.values())
        needs_state = self.may_fast_forward or not (own.is_up_to_date or self.has_state)

        def is_needed(slot: int) -> bool:
            has_longer_log = others[slot].frontier > own.frontier
            return not can_do_without and (has_longer_log or (needs_state and slot in donors))

        return tuple(slot for slot, other in others.items() if other.has_ended and not is_needed(slot))

    def take(self) -> tuple[StateOffer | None, str]:
        """Return the offer and the path of the downloaded state, once. Otherwise return (None, "")."""
        if not self.file:
            return None, ""
        taken = (self.offer, self.file)
        self.offer = None
        self.file = ""
        return taken

    def on_caught_up(self) -> None:
        """Reset the backoff and stop holding up the cluster, because the script computes shards again."""
        self.holds_until = -math.inf
        self._failed_to_catch_up = False
        self._backoff_seconds = 0.0
