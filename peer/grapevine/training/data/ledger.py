"""One peer's knowledge of how far all peers have read, and of their claims (dealing.py). It uses no clock and no network.

Each of the first `--peers` peers is the *founder* of an order of samples (sampling.py). An added peer shares that of founder `id % peers`.
It claims a range that begins ahead of all peers of this order, so that they learn of the claim before they get there. It renews the claim
while it lives, and the places of a lost peer soon return to the others. Peers that can't reach each other for that long may repeat samples.

With a map-style dataset, a peer claims only what it will soon need. With a stream, it stays a member however far behind it is, because
jumping to the others would make it read at their pace.
"""

import mmap
import threading
from typing import Final, NamedTuple

import numpy as np

from grapevine.members.digest import MAX_COUNT
from grapevine.training.data.dealing import ENDLESS, Deal
from grapevine.training.data.samplers import Indices

#: Other peers know a `Reading` after this many calls of `tick`.
LEAD_TICKS: Final = 3
#: The lowest lead, in places, which applies before a peer has measured its pace.
MIN_LEAD: Final = 256
#: After a faster period, the lead shrinks by this factor in each tick.
LEAD_DECAY: Final = 0.9
#: A new claim lasts for this many leads. It is renewed after half of them.
CLAIM_LEADS: Final = 20
#: A longer distance between two places of a peer is a jump, which says nothing about its pace.
MAX_GAP: Final = 1024
#: Beyond this number of claims, those that end first are forgotten.
MAX_CLAIMS: Final = 4096


class Reading(NamedTuple):
    """What a peer publishes about its data, in places.

    Attributes:
        position: It has used none of its places from here on.
        lead: How far it may advance until the others have its next reading.
        start: The start of its last claim.
        end: The end of that claim, or 0 without one.
    """

    position: int = 0
    lead: int = 0
    start: int = 0
    end: int = 0

    def ahead(self, num_leads: int) -> int:
        """Return the place that the peer may reach within this many leads. It may jump to its claim at any time."""
        return max(self.position, self.start) + num_leads * self.lead


class Ledger:
    """Deals places to one peer, and makes its claims. Any thread may use it.

    Attributes:
        founder: The peer whose order this one reads.
        readings: The last known reading of each peer. Until `begin`, that of this peer is from an earlier process.
    """

    def __init__(self, deal: Deal, peer: int, num_founders: int, *, is_stream: bool) -> None:
        self.deal, self.peer, self._num_founders, self._is_stream = deal, peer, num_founders, is_stream
        self._rank, self.founder = divmod(peer, num_founders)
        self.readings: dict[int, Reading] = {}
        # Rows of (peer, start, end). The memory is shared, because a forked gradient worker prefetches by the claims.
        self._claims: Indices = np.frombuffer(mmap.mmap(-1, MAX_CLAIMS * 3 * 8), np.int64).reshape(-1, 3)
        self._own = Reading(lead=MIN_LEAD)
        self._walked = self._last_walk = 0  # places since the last tick, and in the last call of `take`
        self._has_begun = self._has_pace = False
        self._lowest = 0  # of the places that `take` may return
        self._lock = threading.Lock()

    def shares_order(self, peer: int) -> bool:
        """Return whether that is another peer with the same founder."""
        return peer != self.peer and peer % self._num_founders == self.founder

    def see(self, peer: int, reading: Reading) -> None:
        """Note the newest reading of another peer, or of an earlier process of this one."""
        with self._lock:
            if self.readings.get(peer) != reading:
                self.readings[peer] = reading
                self._add(peer, reading.start, reading.end)

    def after(self, reading: Reading) -> int:
        """Return a position beyond all places that an earlier process of this peer can have used, given its last reading."""
        bound = reading.position + reading.lead
        following = int(self.peek(bound, 1)[0])
        return following + reading.lead if following > bound else bound

    def begin(self, position: int) -> Reading:
        """Continue at a position. Return the reading to publish."""
        with self._lock:
            own = self._claims[self._claims[:, 0] == self.peer]
            _, start, end = own[own[:, 2].argmax()].tolist() if len(own) else (0, 0, 0)
            lead = max(self.readings.get(self.peer, self._own).lead, MIN_LEAD)
            self._own, self._has_begun = Reading(position, lead, start, end), True
            self._renew()
            return self._reading()

    def skip(self, former: Reading) -> None:
        """Use no place that an earlier process of this peer can have used, although this one has begun without its reading."""
        self.see(self.peer, former)
        self._lowest = self.after(former)

    def tick(self) -> Reading:
        """Measure the pace, and return the reading to publish. Call this once per heartbeat, after `see`."""
        with self._lock:
            lead = max(LEAD_TICKS * max(self._walked, self._last_walk), int(LEAD_DECAY * self._own.lead), MIN_LEAD)
            self._own, self._walked, self._has_pace = self._own._replace(lead=lead), 0, self._last_walk > 0
            self._renew()
            return self._reading()

    def _reading(self) -> Reading:
        """Return this peer's reading. Until it has measured its pace, it may be as fast as any other one."""
        if self._has_pace:
            return self._own
        return self._own._replace(lead=max(each.lead for each in (self._own, *self._others())))

    def _others(self) -> list[Reading]:
        return [reading for peer, reading in self.readings.items() if self.shares_order(peer)]

    def take(self, position: int, count: int) -> Indices:
        """Return this peer's next places from a position on, and count them as used."""
        with self._lock:
            position = max(position, self._lowest)
            places = self.peek(position, count)
            after = int(places[-1]) + 1
            self._last_walk = after - position
            if self._last_walk > MAX_GAP:
                gaps = np.diff(places, prepend=position)
                self._last_walk -= int(gaps[gaps > MAX_GAP * self.deal.unit].sum())
            self._walked += self._last_walk
            self._own = self._own._replace(position=after, lead=max(self._own.lead, LEAD_TICKS * self._last_walk))
            if self._rank and after > self._own.end:
                self._claim(self._own.start, after)
            return places

    def peek(self, position: int, count: int) -> Indices:
        """Return the places that `take` would return now."""
        table = self._claims
        claims = table[table[:, 2] > (0 if self._rank else position)]
        claims = claims[claims[:, 0] % self._num_founders == self.founder]
        if not (self._rank or len(claims) or self.deal.has_reserve):
            return np.arange(position, position + count)
        claims[:, 0] //= self._num_founders
        if self._rank:
            starts = claims[claims[:, 0] == self._rank, 1]
            last = self._rank, starts.max() if len(starts) else position, ENDLESS
            claims = np.vstack([claims[claims[:, 2] > position], np.array(last)])
        return self.deal.take(self._rank, claims, position, count)

    def _renew(self) -> None:
        if not self._rank:
            return
        own, others = self._own, self._others()
        frontier = max((each.ahead(1) for each in others), default=0)
        if self._is_stream:
            length = CLAIM_LEADS * max(each.lead for each in (own, *others))
            left = own.end - max(frontier, own.position)
        else:
            claims = self._claims[self._claims[:, 0] == self.peer]
            length = CLAIM_LEADS * own.lead
            left = int(np.maximum(claims[:, 2] - np.maximum(claims[:, 1], own.position), 0).sum())
        if left >= length // 2:
            return
        if own.end > frontier:
            self._claim(own.start, max(own.end, own.position) + length // 2)
        else:  # another peer may have passed its end
            start = max([own.position, MIN_LEAD, *(each.ahead(2) for each in others)])
            self._claim(start, start + length)

    def _claim(self, start: int, end: int) -> None:
        start, end = (min(each + -each % self.deal.unit, MAX_COUNT) for each in (start, end))
        self._own = self._own._replace(start=start, end=end)
        self._add(self.peer, start, end)

    def _add(self, peer: int, start: int, end: int) -> None:
        if start < end:
            table = self._claims
            if len(same := np.flatnonzero((table[:, 0] == peer) & (table[:, 1] == start))):
                table[same[0], 2] = max(table[same[0], 2], end)
            else:
                table[table[:, 2].argmin()] = peer, start, end

    def saved(self) -> list[list[int]]:
        """Return the ledger for a snapshot: rows of a peer and a reading, and rows of a peer and a claim."""
        with self._lock:
            own = {self.peer: self._own} if self._has_begun else {}
            readings = [[peer, *each] for peer, each in (self.readings | own).items()]
            return [*readings, *self._claims[self._claims[:, 2] > 0].tolist()]

    def load(self, saved: object) -> None:
        """Add the valid rows of a ledger that any peer has `saved`. A known reading stays, unless the saved one is further."""
        for row in saved[: 2 * MAX_CLAIMS] if isinstance(saved, list) else ():
            if not (isinstance(row, list) and all(type(each) is int and 0 <= each <= MAX_COUNT for each in row)):
                continue
            if len(row) == 3:
                with self._lock:
                    self._add(*row)
            elif len(row) == 5 and row[1] >= self.readings.get(row[0], Reading()).position:
                self.see(row[0], Reading(*row[1:]))
