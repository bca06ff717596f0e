"""Finds the next leader after the present one was lost.

A machine that has lost the leader reports this to all others, with the number of its next step. The one with the newest state takes over,
as soon as more than half of the machines have lost the leader. If only one has lost it, just the link between the two is broken, and that
machine waits for a new link.
"""

from __future__ import annotations

from collections.abc import Collection
from typing import Final

from grapevine.protocols.shared_batches.messages import Lost

#: How long a machine waits for the next leader to take over, before it expects another one.
ELECTION_SECONDS: Final = 1.0


class Election:
    """What the machine `slot` knows about the search for a new leader. next_at: when to call `repeat`; None: there is no search."""

    def __init__(self, slot: int) -> None:
        self.next_at: float | None = None
        self._slot = slot
        self._lost: dict[int, int] = {}  # machines that have lost the leader, and how far each of them is
        self._silent: set[int] = set()  # machines that did not answer

    def end(self) -> None:
        """Handle that there is a leader again."""
        self.next_at = None
        self._lost.clear()
        self._silent.clear()

    def wait_until(self, time: float) -> None:
        """Begin a search at this time, unless a leader appears before."""
        self.next_at = time

    def ignore(self, machine: int) -> None:
        """Don't wait for this machine, because it does not answer."""
        self._silent.add(machine)

    def add(self, machine: int, step: int) -> None:
        """Record that another machine has lost the leader. step: how far it is."""
        self._lost[machine] = step
        self._silent.discard(machine)

    def report(self, others: Collection[int], step: int, term: int, now: float) -> list[tuple[int, Lost]]:
        """Return the reports of this machine that it has lost the leader. others: the machines that train with this one."""
        self._lost[self._slot] = step
        self.next_at = now + ELECTION_SECONDS
        return [(machine, Lost(term, step)) for machine in others if machine not in self._silent]

    def repeat(self, others: Collection[int]) -> None:
        """Give up on machines that have not reported the loss in time."""
        self._silent |= set(others) - self._lost.keys()

    def is_won(self, others: Collection[int]) -> bool:
        """Return whether this machine must take over as leader."""
        voters = {machine for machine in others if machine not in self._silent} | {self._slot}
        lost = {machine: step for machine, step in self._lost.items() if machine in voters}
        if self._slot not in lost or 2 * len(lost) <= len(voters):
            return False
        return max(lost, key=lambda machine: (lost[machine], -machine)) == self._slot
