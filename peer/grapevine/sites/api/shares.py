"""Which samples of an order are this site's. `Gossip.batches` and the callbacks share these rules.

Each site reads *all* data in an epoch, and begins with its own share. So equally fast sites use different samples, no sample depends on a
slow or lost site, and the sites need no agreement. Where an order can be entered at any point, a share is a starting point. A stream can't
jump, so it is dealt sample by sample with the rule of tasks (training/data/dealing.py), and read once for each share.
"""

from collections.abc import Callable, Iterable, Iterator
from itertools import chain, compress, count, islice
from typing import Any, Final

import numpy as np
import torch
from torch.utils.data import IterableDataset

from grapevine.training.data.dealing import Deal
from grapevine.training.data.own_order import start_of

#: An epoch with more samples is not held in memory, but dealt like a stream.
MAX_LISTED: Final = 1 << 24
#: A stream adopts a new number of sites after at most this many samples.
WINDOW: Final = 256
#: Hugging Face's `skip` and `take` would select other samples in a part of the files.
COUNTING_STEPS: Final = ("SkipExamplesIterable", "TakeExamplesIterable")


class Share:
    """The place of a site among those with the same data. The workers of a DataLoader see its changes."""

    def __init__(self, site: int, num_sites: int) -> None:
        self.site = site
        self._num_sites = torch.tensor(max(num_sites, site + 1), device="cpu").share_memory_()  # type: ignore[no-untyped-call]

    @property
    def num_sites(self) -> int:
        return int(self._num_sites)

    def grow(self, num_sites: int) -> None:
        if num_sites > self.num_sites:
            self._num_sites.fill_(num_sites)

    def start(self, length: int) -> int:
        """Return where this site enters an order of this length."""
        return int(start_of(self.site) * length)

    def mask(self, window: int, turn: int, num_sites: int) -> Any:
        """Return which places [WINDOW] of a stream this site reads in a turn. In `num_sites` turns, it reads each one once."""
        owners = Deal().owners(np.arange(WINDOW) + window * WINDOW, tuple(range(num_sites)))
        return owners == (self.site + turn) % num_sites


def one_turn(items: Iterable[Any], share: Share, turn: int, rank: int, num_ranks: int) -> Iterator[Any]:
    """Return a rank's part of one share of a stream. The parts rotate too, in case the stream has already divided itself by the rank."""

    def masks() -> Iterator[list[bool]]:
        for window in count():
            mask = share.mask(window, turn, num_sites := share.num_sites)
            yield (mask & ((mask.cumsum() + window + turn // num_sites) % num_ranks == rank)).tolist()

    return compress(items, chain.from_iterable(masks()))


def all_turns(read: Callable[[], Iterable[Any]], share: Share) -> Iterator[Any]:
    """Yield each item of a stream once, share by share."""
    sizes: list[int] = []  # the number of sites when each window was first read

    def masks(turn: int) -> Iterator[list[bool]]:
        for window in count():
            if window == len(sizes):
                sizes.append(share.num_sites)
            yield (share.mask(window, turn, sizes[window]) & (turn < sizes[window])).tolist()

    for turn in count():
        yield from compress(read(), chain.from_iterable(masks(turn)))
        if turn + 1 >= max(sizes, default=0):
            return


def length_of(items: Any) -> int | None:
    try:
        return len(items)
    except TypeError, NotImplementedError:
        return None


def whole_epoch(make: Callable[[], Any], share: Share, ahead: int = 0) -> list[Any] | Iterator[Any]:
    """Return an epoch of a sampler or a batch sampler, beginning `ahead` rows after the start of this site."""
    length = length_of(sampler := make())
    if length is None or length * (getattr(sampler, "batch_size", None) or 1) > MAX_LISTED:
        return all_turns(make, share)
    rows = [each.copy() if isinstance(each, list) else each for each in sampler]  # a sampler may reuse its list
    first = (share.start(len(rows)) + ahead) % max(len(rows), 1)
    return [*islice(rows, first, None), *islice(rows, first)]


def num_pieces(stream: Any, share: Share, num_readers: int) -> int:
    """Return into how many groups of files a Hugging Face stream is cut; 0 if it must be dealt sample by sample."""
    if not (isinstance(stream, IterableDataset) and hasattr(stream, "shard") and hasattr(stream, "_ex_iterable")):
        return 0
    if getattr(stream, "_distributed", None) or _counts_samples(stream._ex_iterable):
        return 0
    pieces: int = getattr(stream, "num_shards", 0) // num_readers
    return pieces if pieces >= max(2, 1 << (share.num_sites - 1).bit_length()) else 0


def _counts_samples(step: Any) -> bool:
    inner = [*getattr(step, "ex_iterables", ()), getattr(step, "ex_iterable", None)]
    return type(step).__name__ in COUNTING_STEPS or any(_counts_samples(each) for each in inner if each is not None)


def piece_of(stream: Any, share: Share, turn: int, pieces: int) -> Any:
    """Return the files that this site reads in a turn."""
    return stream.shard(pieces, (share.start(pieces) + turn) % pieces)
