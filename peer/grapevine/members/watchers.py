"""Routes statistics to the watchers: the peers whose web page is open.

A watcher regularly increases `Member.watch`. This change is urgent, so it reaches all peers. The links on which it arrives first form a
tree, and statistics travel up that tree (reverse-path forwarding). They use only existing links, so peers behind NAT are included.
"""

from collections.abc import Collection
from typing import Final, NamedTuple

from grapevine.members.records import NewRecord

#: A watcher renews its request after this many heartbeat intervals, which also repairs the tree.
RENEW_AFTER: Final = 3.0
#: A request expires after this many heartbeat intervals.
EXPIRES_AFTER: Final = 8.0


class _Request(NamedTuple):
    link: int
    until: float


class Watchers:
    """The requests of other peers for statistics.

    Attributes:
        num_begun: How many requests have arrived, not counting renewals.
    """

    def __init__(self) -> None:
        self.num_begun = 0
        self._requests: dict[int, _Request] = {}

    def note(self, sender: int, change: NewRecord, every: float, now: float) -> None:
        """Store the request in a changed record, if it has one. `every` is the heartbeat interval."""
        before, after = change
        if before is not None and after.watch > before.watch:
            self.num_begun += not (self.exist(now) and after.slot in self._requests)
            self._requests[after.slot] = _Request(sender, now + EXPIRES_AFTER * every)

    def exist(self, now: float) -> bool:
        self._requests = {slot: each for slot, each in self._requests.items() if now < each.until}
        return bool(self._requests)

    def next_hops(self, links: Collection[int], now: float) -> Collection[int]:
        """Return the links that lead to the watchers. If one of them has closed, return all links."""
        hops = {each.link for each in self._requests.values()} if self.exist(now) else set()
        return hops if all(hop in links for hop in hops) else links
