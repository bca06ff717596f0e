"""Lets simulated peers read the sizes of each other's updates directly, because they send no heartbeats."""

from collections.abc import Callable

from grapevine.gossip.core.coordination import Coordination
from grapevine.gossip.robustness.screening import Sizes, Witnesses


class SimWitnesses(Witnesses):
    """Has the same witnesses as a real peer.

    Args:
        of_peer: Returns this object of another peer.
        wake: Continues the round of this peer if it waits for sizes.
    """

    def __init__(
        self, coordination: Coordination, of_peer: Callable[[int], SimWitnesses], wake: Callable[[], object]
    ) -> None:
        super().__init__(coordination)
        self._of_peer, self._wake = of_peer, wake
        self._own: Sizes = ()
        self._readers: dict[SimWitnesses, None] = {}

    def sizes(self) -> dict[int, Sizes]:
        others = {j: self._of_peer(j) for j in self._peers()}
        for other in others.values():
            other._readers[self] = None
        return {j: other._own for j, other in others.items()}

    def publish(self, sizes: Sizes, now: float, *, at_once: bool) -> None:
        self._own = sizes
        for reader in self._readers:
            reader._wake()
