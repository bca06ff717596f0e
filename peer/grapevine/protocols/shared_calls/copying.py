"""The copy of the state at the end of a fast-forward: when a machine fetches it, from whom, and how long that one must stay."""

from __future__ import annotations

import math
from collections.abc import Mapping
from typing import Final

from grapevine.protocols.shared_calls.messages import Ask, Offer, Position, Status

#: The pause before another copy doubles from the first time to the second one. It is at least so many times as long as the last copy.
MIN_PAUSE_SECONDS, MAX_PAUSE_SECONDS = 0.5, 300.0
COPY_COST: Final = 10.0
#: The others wait for a machine that copies a state of this size, because it could not keep their sums meanwhile.
HOLD_BYTES: Final = 1 << 26
#: After the copy, they wait so many seconds more.
HOLD_SECONDS: Final = 10.0
#: Another machine is asked if the script of the first one has not moved for so many seconds, and the other one is ahead of it.
STUCK_SECONDS: Final = 1.0


class Copying:
    """donor: the machine whose state is on its way. offer: its answer. file: the state that has arrived, until the script has its name.
    has_state: whether the script has a state that it has not loaded yet. state_at: its position.
    holds_until: how long the others must wait for this machine. stored: the position and the file of a checkpoint's state, until the script
    has got there."""

    def __init__(self) -> None:
        self.donor: int | None = None
        self.offer: Offer | None = None
        self.file = ""
        self.has_state = False
        self.state_at: Position = ()
        self.holds_until = -math.inf
        self.stored: tuple[Position, str] | None = None
        self._began_at = self._next_at = -math.inf
        self._pause = 0.0
        self._was_in_vain = False  # the script has computed no shard since the last copy
        self._refusing: set[int] = set()
        self._seen: tuple[Position, float] = (), 0.0  # where the script of the donor is, and since when

    @property
    def is_busy(self) -> bool:
        """Whether a state is requested, on its way, or not loaded yet."""
        return self.donor is not None or self.has_state

    def see(self, ask: Ask) -> None:
        """Handle a request of the script. It gets the state of a checkpoint when it begins to fast-forward."""
        if self.stored is not None:
            position, file = self.stored
            if file and not ask.is_exact and not self.is_busy:
                self.file, self.has_state, self.state_at, self.stored = file, True, position, (position, "")
            if ask.position > position or ask.loaded:
                self.stored = None
        self.has_state &= not ask.is_exact and ask.position <= self.state_at

    def helpers(self, others: Mapping[int, Status]) -> list[Status]:
        """Return the machines that can send a state now, or after their own fast-forward to a checkpoint."""
        donors = self.donors(others)
        return [each for slot, each in others.items() if slot in donors or (each.is_resuming and not each.has_ended)]

    def donors(self, others: Mapping[int, Status]) -> dict[int, Status]:
        """Return the machines that can send a state."""
        return {slot: status for slot, status in others.items() if status.is_exact and slot not in self._refusing}

    def begin(self, others: Mapping[int, Status], is_at_head: bool, now: float) -> int | None:
        """Return the machine to ask for its state now, if any. Machines that have ended are asked at once, because they wait for that."""
        donors = self.donors(others)
        running = {slot: status for slot, status in donors.items() if not status.has_ended}
        if self.is_busy or self.stored or not donors or (running and not (is_at_head and now >= self._next_at)):
            return None
        donors = running or donors
        self.donor = max(donors, key=lambda slot: (donors[slot].stepped, donors[slot].is_secondary, -slot))
        self._began_at, self._seen = now, (donors[self.donor].position, now)
        return self.donor

    def accept(self, machine: int, offer: Offer, now: float, *, is_small: bool = False) -> bool:
        """Handle an offer. Return whether the state must be fetched. is_small: this machine can't catch up by computing whole calls."""
        if machine != self.donor or self.offer is not None:
            return False
        if not offer.num_bytes:
            self._refusing.add(machine)
            self.donor = None
            return False
        self.offer, self.state_at = offer, offer.position
        if offer.num_bytes > HOLD_BYTES or self._was_in_vain or is_small:
            self.holds_until = math.inf
        return True

    def end(self, file: str, now: float) -> None:
        """Handle the end of a copy. file: the state; empty if it has not arrived."""
        self.file, self.has_state, self._was_in_vain = file, bool(file), bool(file)
        if self.donor is not None and self.offer is not None and self.offer.is_final:
            self._refusing.add(self.donor)  # it has no other state
        if not file:
            self.offer = None
        self.donor, self.holds_until = None, min(self.holds_until, now + HOLD_SECONDS if file else now)
        self._pause = min(max(2 * self._pause, MIN_PAUSE_SECONDS), MAX_PAUSE_SECONDS)
        self._next_at = now + max(self._pause, COPY_COST * (now - self._began_at) if file else 0.0)

    def watch(self, others: Mapping[int, Status], now: float) -> None:
        """Give up a request if the donor is silent, has fallen behind, or is stuck. A transfer that has begun ends by itself."""
        if self.donor is None or self.offer is not None:
            return
        donors = self.donors(others)
        if (status := donors.get(self.donor)) is not None and status.position != self._seen[0]:
            self._seen = status.position, now
        is_stuck = status is not None and not status.has_ended and now > self._seen[1] + STUCK_SECONDS
        if status is None or (is_stuck and any(each.stepped > status.stepped for each in donors.values())):
            self.donor = None

    def forget(self, machine: int) -> None:
        """Handle the end of the link to a machine. Another one can get its number."""
        self._refusing.discard(machine)

    def released(self, own: Status, others: Mapping[int, Status]) -> tuple[int, ...]:
        """Return the machines that have ended, and whose log and state this one does not need."""
        donors = self.donors(others)
        can_do_without = own.has_ended or any(not each.has_ended for each in donors.values())
        needs_state = not (own.is_exact or self.has_state)
        return tuple(
            slot
            for slot, other in others.items()
            if other.has_ended
            and (can_do_without or (own.frontier >= other.frontier and not (needs_state and slot in donors)))
        )

    def take(self) -> tuple[Offer | None, str]:
        """Return the state for the script, once."""
        if not self.file:
            return None, ""
        taken, self.offer, self.file = (self.offer, self.file), None, ""
        return taken

    def take_part(self) -> None:
        """Handle that the script computes shards again."""
        self.holds_until, self._was_in_vain, self._pause = -math.inf, False, 0.0
