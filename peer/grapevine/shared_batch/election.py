"""Leader election after the current leader is lost.

A peer that loses the leader broadcasts this with its next step number. Once a majority has lost the leader, the peer with the newest state
takes over. If only one peer lost it, just their link is broken, and that peer waits to reconnect.
"""

from collections.abc import Collection
from typing import Final

from grapevine.shared_batch.messages import Lost

#: How long a peer waits for the next leader to take over, before it expects another one.
ELECTION_SECONDS: Final = 1.0


class Election:
    """The election state of the peer `slot`.

    Attributes:
        next_at: When to call `repeat`, or None if no election is running.
    """

    def __init__(self, slot: int) -> None:
        self.next_at: float | None = None
        self._slot = slot
        self._lost: dict[int, int] = {}  # the step of each peer that lost the leader
        self._silent: set[int] = set()  # peers that did not answer

    def end(self) -> None:
        """End the election, because there is a leader again."""
        self.next_at = None
        self._lost.clear()
        self._silent.clear()

    def wait_until(self, time: float) -> None:
        """Schedule an election for this time, unless a leader appears first."""
        self.next_at = time

    def ignore(self, peer: int) -> None:
        """Don't wait for this peer, because it does not answer."""
        self._silent.add(peer)

    def add(self, peer: int, step: int) -> None:
        """Record that another peer has lost the leader.

        Args:
            step: That peer's next step.
        """
        self._lost[peer] = step
        self._silent.discard(peer)

    def report(self, others: Collection[int], step: int, term: int, now: float) -> list[tuple[int, Lost]]:
        """Return the messages announcing that this peer lost the leader.

        Args:
            others: The peers that train with this one.
        """
        self._lost[self._slot] = step
        self.next_at = now + ELECTION_SECONDS
        return [(peer, Lost(term, step)) for peer in others if peer not in self._silent]

    def repeat(self, others: Collection[int]) -> None:
        """Give up on peers that have not reported the loss in time."""
        self._silent |= set(others) - self._lost.keys()

    def is_won(self, others: Collection[int]) -> bool:
        """Return whether this peer must take over as leader."""
        voters = {peer for peer in others if peer not in self._silent} | {self._slot}
        lost = {peer: step for peer, step in self._lost.items() if peer in voters}
        if self._slot not in lost or 2 * len(lost) <= len(voters):
            return False
        return max(lost, key=lambda peer: (lost[peer], -peer)) == self._slot
