"""The rule that deals the places of one order of samples to a changing group of peers. It is a pure function of their claims.

A *place* is an offset in an endless order of samples. The peer with rank 0 takes part everywhere, and each other one inside its *claims*,
which are ranges of places. The members of a range take turns. So each peer reads at its own pace and with its own batch size, and peers
that know the same claims never get the same place. ledger.py makes the claims.

A stream can't jump, so a late peer must read all samples before its first claim. With a *reserve*, it trains meanwhile: the others have
left some of these samples to its rank.
"""

from functools import lru_cache
from typing import Final, NamedTuple

import numpy as np

from grapevine.training.data.samplers import Indices

#: The ranks from 1 to this number have a reserve. Each gets the inverse of this number of the places that it would get as a member.
RESERVED_RANKS: Final = 16
#: Earlier places have no reserve, because a late peer reads them quickly.
RESERVE_FROM: Final = 8192
#: The end of a claim that never ends.
ENDLESS: Final = 1 << 62
#: `take` examines at most this many places at a time.
MAX_WINDOW: Final = 1 << 18


class Deal(NamedTuple):
    """The constants of the rule, which are equal on all peers.

    Attributes:
        num_shards: Place i is in shard `i % num_shards`. The members get whole shards, as far as there are enough.
        unit: This many consecutive places have the same owner, such as a batch of a batch sampler.
    """

    num_shards: int = 1
    has_reserve: bool = False
    unit: int = 1

    def take(self, rank: int, claims: Indices, place: int, count: int) -> Indices:
        """Return the first `count` places of a rank, from `place` on.

        Args:
            claims: [c, 3] The rank, the start and the end of each claim. Unless `rank` is 0, its last one must be ENDLESS.
        """
        ranks, starts, ends = claims.T
        edges, parts, size = claims[:, 1:].ravel(), [], 4 * count
        while count:
            members = tuple(sorted({0, *ranks[(starts <= place) & (place < ends)].tolist()}))
            if rank not in members and not (self.has_reserve and rank <= RESERVED_RANKS):
                place = int(starts[(ranks == rank) & (starts > place)].min())
                continue
            stop = min(place + size * len(members), place + MAX_WINDOW, int(edges[edges > place].min(initial=ENDLESS)))
            window = np.arange(place, stop)
            parts.append(window[self.owners(window, members) == rank][:count])
            place, count, size = stop, count - len(parts[-1]), min(2 * size, MAX_WINDOW)
        return np.concatenate(parts)

    def owners(self, places: Indices, members: tuple[int, ...]) -> Indices:
        """Return the rank that gets each place, given the sorted ranks that take part there."""
        rows, shards = np.divmod(places // self.unit, self.num_shards)
        readers, counts = _readers(members, self.num_shards)
        count = counts[shards]
        # With fixed turns, a peer could get the same samples in each epoch of a stream.
        owners: Indices = readers[shards, (rows + _scrambled(rows // count)) % count]
        if not self.has_reserve:
            return owners
        draws, guests = np.divmod(_scrambled(~rows), RESERVED_RANKS)
        count = _reserves(self.num_shards)[guests, shards]
        is_reserved = (places >= RESERVE_FROM) & (count > 0) & (draws % np.maximum(count, 1) == 0)
        return np.where(is_reserved, guests + 1, owners)


@lru_cache(64)
def _readers(members: tuple[int, ...], num_shards: int) -> tuple[Indices, Indices]:
    """Return the members that read each shard, padded to [shards, members], and their numbers [shards].

    A shard without a member of its own goes to the readers of its parent, as in linear hashing. So a new member only takes shards away,
    and no other one has to seek."""
    readers, counts = np.zeros((num_shards, len(members)), np.int64), np.zeros(num_shards, np.int64)
    for shard in range(num_shards):
        if own := [rank for rank in members if rank % num_shards == shard]:
            readers[shard, : len(own)], counts[shard] = own, len(own)
        else:
            parent = shard - (1 << shard.bit_length() - 1)
            readers[shard], counts[shard] = readers[parent], counts[parent]
    return readers, counts


@lru_cache(8)
def _reserves(num_shards: int) -> Indices:
    """Return among how many members each reserved rank would read each shard, after all lower ranks have joined. 0: it would not."""
    rows = []
    for rank in range(1, RESERVED_RANKS + 1):
        readers, counts = _readers(tuple(range(rank + 1)), num_shards)
        rows.append(counts * (readers == rank).any(axis=1))
    return np.stack(rows)


def _scrambled(numbers: Indices) -> Indices:
    """Return a hash of 32 bits for each number."""
    bits = numbers.astype(np.uint64) * np.uint64(0x9E3779B97F4A7C15)
    bits = (bits ^ (bits >> np.uint64(32))) * np.uint64(0xBF58476D1CE4E5B9)
    return (bits >> np.uint64(32)).astype(np.int64)
