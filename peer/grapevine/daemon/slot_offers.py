"""Decides which slot a peer offers to a new host, so that hosts that join at the same time get different ids. Time is an argument."""

from collections.abc import Collection, Sequence
from typing import Final

#: For this many seconds, a slot that was offered to a script is only a last choice for others.
SCRIPT_SECONDS: Final = 30.0
#: Likewise for a task. Its host loads the model and the data before it connects.
TASK_SECONDS: Final = 600.0
#: An invitation offers this many ids beyond the highest one in use.
NUM_NEW_SLOTS: Final = 32


class SlotOffers:
    """The slots that one peer has offered. It has at most one entry for each slot."""

    def __init__(self) -> None:
        self._offers: dict[int, tuple[int, float]] = {}  # slot -> (client, until when)

    def for_script(self, empty: Sequence[int], new: Sequence[int], now: float) -> tuple[list[int], list[int]]:
        """Return both lists with the best slot first, and reserve the one that the script will take."""
        empty, new = (sorted(slots, key=lambda slot: self._client_of(slot, now) is not None) for slots in (empty, new))
        for slot in (empty or new)[:1]:
            self._offers[slot] = 0, now + SCRIPT_SECONDS
        return empty, new

    def for_task(
        self, empty: Sequence[int], new: Sequence[int], owned: Collection[int], client: int, now: float
    ) -> list[int]:
        """Return all slots with the best one first, and reserve that for a `client` other than 0.

        Args:
            owned: The slots that a host has had. It may only be asleep or restarting, so they come last while the run can grow.
        """

        def rank(slot: int) -> tuple[bool, int]:
            other = self._client_of(slot, now)
            return bool(new) and slot in owned, 1 if other is None else 0 if other == client else 2

        slots = sorted((*empty, *new), key=rank)
        if client and slots:
            self._offers[slots[0]] = client, now + TASK_SECONDS
        return slots

    def _client_of(self, slot: int, now: float) -> int | None:
        client, until = self._offers.get(slot, (0, now))
        return client if now < until else None
