"""`HeldMessages`: merges the CLOSED messages of a large cluster whose closing policy needs those of all peers, as a barrier does.

A flood would cost each link one message per peer and round. Instead, a peer holds the messages back, and sends a neighbour one message that
names all their peers. It does so in these cases:

- All peers on its side of an edge of a spanning tree have closed the round (convergecast). So the messages gather at the slowest peer.
- A message has halved the number of missing peers. So the end of the round is flooded, and needs no more hops than a straggler's message.
- It has closed the round itself, or the message is the first one of its round.
- The messages have waited for MAX_HOLD_SECONDS, or an urgent record would overtake them.

By the last rule, each message takes each link, as in a flood. So the tree only decides about the time. If the peers disagree on it, a round
ends later, but never without a peer.
"""

from collections.abc import Callable, Collection, Iterable, Mapping, Set
from typing import Final

from grapevine.members.records import Closed

MAX_HOLD_SECONDS: Final = 0.25


class HeldMessages:
    """The CLOSED messages that the neighbours of one peer may still lack.

    Args:
        send: Sends a message to a neighbour.
        request_wake: Requests a call of `wake`, after at most MAX_HOLD_SECONDS.
    """

    def __init__(self, send: Callable[[int, Closed], object], request_wake: Callable[[], object]) -> None:
        self._send, self._request_wake = send, request_wake
        self._held: dict[int, dict[int, dict[int, None]]] = {}  # round -> link -> peers, in the order of arrival
        self._newest = -1
        self._will_wake = False

    def __bool__(self) -> bool:
        return bool(self._held)

    def add(self, closed: Closed, links: Iterable[int]) -> None:
        held = self._held.setdefault(closed.round, {})
        for link in links:
            held.setdefault(link, {})[closed.peer] = None
        if not self._will_wake:
            self._will_wake = True
            self._request_wake()

    def discard(self, link: int, closed: Closed) -> None:
        """Drop what the neighbour at this link has sent itself."""
        if held := self._held.get(closed.round, {}).get(link):
            for peer in (*closed.others, closed.peer):
                held.pop(peer, None)

    def send_due(self, round: int, missing: Set[int], num_new: int, sides: Mapping[int, Set[int]]) -> None:
        """Send the messages that should not wait any longer.

        Args:
            round: The round of this peer.
            missing: The peers that are not known to have closed it, which may include this one.
            num_new: By how many peers the latest message has reduced them.
            sides: The result of `sides_of_tree`.
        """
        for each in [*self._held]:
            if each < round or each > self._newest or (each == round and num_new >= len(missing)):
                self._send_round(each)
        held = self._held.get(round, {})
        for link, side in sides.items():
            if link in held and side.isdisjoint(missing) and not side.isdisjoint(held[link]):
                self._send_peers(link, round, held.pop(link))

    def send_all(self) -> None:
        for round in sorted(self._held):
            self._send_round(round)

    def wake(self) -> None:
        self._will_wake = False
        self.send_all()

    def _send_round(self, round: int) -> None:
        self._newest = max(self._newest, round)
        for link, peers in self._held.pop(round).items():
            if peers:
                self._send_peers(link, round, peers)

    def _send_peers(self, link: int, round: int, peers: Iterable[int]) -> None:
        *others, last = peers
        self._send(link, Closed(last, round, others=tuple(others)))


def sides_of_tree(own: int, peers: Collection[int], links: Callable[[int], Iterable[int]]) -> dict[int, set[int]]:
    """Return for each neighbour of `own` in a spanning tree the peers on this side of their edge, including `own`.

    The tree is that of a breadth-first search from the lowest id, so all peers with the same `peers` and `links` get the same one.
    """
    order = [root := min(peers)]
    parents = {root: root}
    for i in order:  # the list grows during the loop
        for j in sorted(links(i)):
            if j in peers and j not in parents:
                parents[j] = i
                order.append(j)
    if own not in parents:
        return {}
    towards = {root: parents[own]}  # the neighbour of `own` on the path to each peer
    for j in order[1:]:
        towards[j] = j if parents[j] == own else towards[parents[j]]
    towards.pop(own)
    return {link: {own, *(j for j in towards if towards[j] != link)} for link in set(towards.values())}
