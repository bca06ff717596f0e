"""Gives each peer of a script an order of its own, in which an epoch still has each batch once. Peer 0 keeps the script's order.

The order depends only on the id of the peer. So it needs no agreement, and is the same after a restart.
"""

from collections.abc import Iterable, Iterator, Sized
from copy import copy
from itertools import chain, islice
from typing import Any, Final

#: `rotated` holds the indices of this many samples. A longer epoch is rotated piece by piece.
MAX_ROTATED: Final = 1 << 20
#: A peer reads a stream at most this often in one epoch.
MAX_TURNS: Final = 16
ONE_SHOT: Final = (
    "this IterableDataset can be read only once, so the peers can't read it in different orders; add --split loader"
)


def start_of(peer: int) -> float:
    """Return where a peer enters an order: at 0, 1/2, 1/4, 3/4, 1/8 and so on. A new peer halves a gap, and moves no other one."""
    return int(f"{peer:b}"[::-1], 2) / (1 << peer.bit_length())


def rotated(batches: Iterator[Any], peer: int) -> Iterator[Any]:
    """Yield the batches of a sampler from the start of a peer. A short last batch stays the last one."""
    batches = map(copy, batches)  # a sampler may reuse its list
    for first in batches:
        size = len(first) if isinstance(first, Sized) else 1
        found = [first, *islice(batches, MAX_ROTATED // max(size, 1))]
        count = len(found) - (isinstance(found[-1], Sized) and len(found[-1]) < size)
        middle = int(start_of(peer) * count)
        yield from chain(found[middle:count], found[:middle], found[count:])


def holds_iterator(stream: object) -> bool:
    """Return whether a stream depends on an open file or a generator, so that a second reading may find it exhausted."""
    return any(isinstance(each, Iterator) for each in (stream, *getattr(stream, "__dict__", {}).values()))


def in_turns(readings: Iterable[Iterator[Any]], peer: int, first: int, size: int) -> Iterator[Any]:
    """Yield each remaining batch of a stream once. An endless stream gives peer 1 every second batch, and peers 2 and 3 every fourth.

    Args:
        readings: The batches from number `first` on, and then all batches again and again.
        size: A batch with fewer samples is yielded last. 0 if the batches have no length.
    """
    num_turns, short = min(1 << peer.bit_length(), MAX_TURNS), []
    for turn, batches in enumerate(islice(readings, num_turns)):
        index = -1
        for index, batch in enumerate(batches, 0 if turn else first):
            if index >= first and index % num_turns == (peer + turn) % num_turns:
                if size and len(batch) < size:
                    short.append(batch)
                else:
                    yield batch
        if index < 0 and turn:
            raise RuntimeError(ONE_SHOT)
        if index < first:
            break
    yield from short
