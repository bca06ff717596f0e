"""Partition the training set among the peers, and order the samples of each peer.

Both depend only on the seed, so every host gets the same result without a message. If two hosts partitioned the training set differently,
some samples would be used twice and others never. Random orders are made by sorting raw bits of the generator PCG64, because these bits are
the same in all versions of numpy. This module uses no global generator.

With IID data, the shards rotate: after its own shard, a peer reads that of the next peer, and so on. Equally fast peers then use each
sample once per epoch. Any one peer reads the whole dataset within N epochs, so no sample depends on a peer that is lost or slow.
"""

from bisect import bisect_right
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from itertools import accumulate
from typing import Any, Final, NamedTuple

import numpy as np
from numpy.typing import NDArray
from torch.utils.data import Dataset, IterableDataset

from grapevine.system.generators import SECRET_BIT
from grapevine.training.data.samplers import Indices as Indices
from grapevine.training.data.samplers import Sampled, SamplerOrder
from grapevine.training.data.streams import is_slice, peek
from grapevine.training.seeding import preserved_generators
from grapevine.training.task import Task, TaskError, explained, num_samples, overrides, stream_shard, suggest
from grapevine_topology.randomness import stable_seed

#: A peer with a small partition shuffles several epochs at once, about this many samples in total.
SHUFFLED_AHEAD = 64
#: An open run divides a stream into at most this many shards. Its host reads all of them at once while it is alone.
OPEN_SHARDS: Final = 8
#: The rules by which the training set can be partitioned (--partition), apart from `own`.
SCHEMES: Final = ("iid", "sorted", "shards", "dirichlet")


class EveryNth(NamedTuple):
    """One peer's shard of an iterable dataset: every `step`-th sample, starting at index `first`. The reader does the rotation."""

    first: int
    step: int
    rotates: bool = False


class RotatingShards(NamedTuple):
    """All shards of a map-style dataset, and the one that a peer reads first. Shard k is `indices[bounds[k] : bounds[k + 1]]`."""

    indices: Indices
    bounds: Sequence[int]
    first: int


type DataShare = Indices | RotatingShards | EveryNth | Sampled


class ShardedStream(IterableDataset[Any]):
    """A stream that N peers share. Index i is sample i // N of peer i % N, so `EveryNth` selects the samples of one peer.

    Attributes:
        shards: Those from `Task.shard_stream`. Without that method, this is empty, and a shard has every N-th sample.
    """

    def __init__(self, task: Task, whole: IterableDataset[Any], count: int, *, rotates: bool) -> None:
        self.whole, self.count, self.rotates = whole, count, rotates
        indices = range(count) if overrides(task, "shard_stream") else ()
        self.shards = [stream_shard(task, whole, index, count) for index in indices]

    def __iter__(self) -> Iterator[Any]:
        return iter(self.whole)

    def shards_of(self, peer: int) -> list[IterableDataset[Any]]:
        """Return the shards that a peer reads in turn."""
        return self.shards[peer:] + self.shards[:peer] if self.rotates else [self.shards[peer]]


def with_shards(task: Task, dataset: Dataset[Any], share: DataShare) -> Dataset[Any]:
    """Return the dataset that the peers read, given the share of the first peer."""
    if isinstance(share, EveryNth) and share.step > 1:
        assert isinstance(dataset, IterableDataset)
        return ShardedStream(task, dataset, share.step, rotates=share.rotates)
    return dataset


def with_open_shards(task: Task, dataset: Dataset[Any], *, rotates: bool) -> Dataset[Any]:
    """Return the dataset that the peers of an open run read, with as many shards as `Task.shard_stream` can fill. Raises TaskError."""
    if not (isinstance(dataset, IterableDataset) and overrides(task, "shard_stream")):
        return dataset
    # With a count that does not divide the files of Hugging Face's stream, each shard would read all of them.
    num_files = getattr(dataset, "num_shards", getattr(dataset, "n_shards", 0))
    for count in range(OPEN_SHARDS, 1, -1):
        if isinstance(num_files, int) and num_files % count:
            continue
        try:
            shards = [stream_shard(task, dataset, index, count) for index in range(count)]
        except TaskError:  # it may refuse more shards than files
            if count == 2:
                raise
            continue
        with explained(f"a shard of task {task.name!r} can't be read"), preserved_generators():
            if not all(peek(shard, 1) for shard in reversed(shards)):
                continue
            if is_slice(shards[-1], dataset, count - 1, count):  # the host would read the stream once for each shard
                break
        return ShardedStream(task, dataset, count, rotates=rotates)
    return dataset


class PartitionError(ValueError):
    """The training set cannot be partitioned as configured. The message is one sentence."""


def generator(seed: int, purpose: str, *index: int) -> np.random.Generator:
    """Return a random generator that depends only on these arguments. Different arguments give independent numbers."""
    return np.random.Generator(np.random.PCG64(np.random.SeedSequence(stable_seed(seed, purpose, *index))))


def permutation(rng: np.random.Generator, size: int) -> Indices:
    """Return the numbers 0 .. size-1 in random order."""
    bits: NDArray[np.uint64] = rng.bit_generator.random_raw(size)
    return np.argsort(bits, kind="stable").astype(np.int64)


def partition(labels: NDArray[np.int64], num_peers: int, scheme: str, alpha: float, seed: int) -> list[Indices]:
    """Partition the training set, and return each peer's sample indices. Each peer gets at least one sample.

    The schemes are:
        iid: Random partitions of equal size.
        sorted: The samples are sorted by label and cut into one contiguous range per peer, in peer order.
        shards: The samples are sorted by label and cut into two shards per peer. Each peer gets two at random (McMahan et al. 2017, arXiv
            1602.05629).
        dirichlet: Partitions of equal size. Peer i draws its classes without replacement from q_i ~ Dir(alpha p), where p are the class
            frequencies (Hsu et al. 2019, arXiv 1909.06335). With alpha -> infinity this is iid; with alpha -> 0 a peer has one class.

    Args:
        labels: The class of each sample, [N].
        scheme: One of the schemes above.

    Raises:
        PartitionError: If the samples can't be partitioned with this scheme.
    """
    if scheme not in SCHEMES:
        raise PartitionError(f"partition {scheme!r} is unknown; {suggest(scheme, SCHEMES)}.")
    if num_peers < 1 or len(labels) < num_peers:
        raise PartitionError(f"{len(labels)} samples cannot be partitioned among {num_peers} peers: use fewer peers.")
    if scheme == "dirichlet" and not alpha > 0:
        raise PartitionError(f"partition alpha is {alpha}, but must be above 0 (0.1: highly non-IID, 100: nearly IID).")
    rng = generator(seed, f"partition-{scheme}")
    order = permutation(rng, len(labels))
    match scheme:
        case "iid":
            parts = np.array_split(order, num_peers)
        case "sorted":
            parts = np.array_split(order[np.argsort(labels[order], kind="stable")], num_peers)
        case "shards":
            shards = np.array_split(order[np.argsort(labels[order], kind="stable")], 2 * num_peers)
            deal = permutation(rng, 2 * num_peers)
            parts = [np.concatenate([shards[deal[2 * i]], shards[deal[2 * i + 1]]]) for i in range(num_peers)]
        case _:
            parts = _dirichlet(labels, order, num_peers, alpha, rng)
    if any(len(part) == 0 for part in parts):
        raise PartitionError(f"partition {scheme!r} leaves a peer without samples: use fewer peers or 'iid'.")
    return parts


def partition_dataset(
    task: Task, dataset: Dataset[Any], num_peers: int, scheme: str = "iid", alpha: float = 0.5, seed: int = 0
) -> list[DataShare]:
    """Return for each peer which samples of the training set it uses.

    With `own`, every host has a different data set, and its peer uses all samples of it. This function sees only the data set of the local
    host, so only the entry of the local host's peer is correct. A stream can't be partitioned by its labels.

    Args:
        scheme: `own`, one of those that `partition` describes, or `iid-fixed` for the shards of iid without their rotation.
    """
    is_iid = scheme in ("iid", "iid-fixed")
    rotates = scheme == "iid" and num_peers > 1
    if isinstance(dataset, IterableDataset):
        if not is_iid and scheme != "own":
            raise PartitionError(
                f"partition {scheme!r} needs a dataset with a length, but this one is a stream: use iid or own."
            )
        return [EveryNth(i, num_peers, rotates) if is_iid else EveryNth(0, 1) for i in range(num_peers)]
    if scheme == "own":
        return [np.arange(num_samples(dataset))] * num_peers
    with explained(f"targets() of task {task.name!r} failed"):
        labels = np.zeros(num_samples(dataset), np.int64) if is_iid else task.targets(dataset)
    shards = partition(labels, num_peers, "iid" if is_iid else scheme, alpha, seed)
    if not rotates:
        return [*shards]
    indices, bounds = np.concatenate(shards), [0, *accumulate(map(len, shards))]
    return [RotatingShards(indices, bounds, peer) for peer in range(num_peers)]


def with_sampler(shares: Sequence[DataShare], order: SamplerOrder | None, scheme: str) -> list[DataShare]:
    """Return the result of `partition_dataset` for a task with a sampler. The peers then divide each of its epochs."""
    if order is None:
        return [*shares]
    if scheme == "own":
        return [Sampled(order.for_peer(peer)) for peer in range(len(shares))]
    if scheme == "iid":
        return [Sampled(order, peer, len(shares)) for peer in range(len(shares))]
    if order.batch_size:
        raise PartitionError(f"partition {scheme!r} would divide the batches of {order.subject}: use iid or own.")
    return [Sampled(order, among=np.asarray(share, np.int64)) for share in shares]


def _dirichlet(
    labels: NDArray[np.int64], order: Indices, num_peers: int, alpha: float, rng: np.random.Generator
) -> list[Indices]:
    classes, counts = np.unique(labels, return_counts=True)
    pools = [order[labels[order] == c] for c in classes]
    left = counts.astype(np.int64)
    parts = []
    for share in np.array_split(order, num_peers):
        wanted = rng.dirichlet(np.maximum(alpha * counts / counts.sum(), 1e-12))
        taken = _draw_classes(wanted, left, len(share), rng)
        ends = counts - left
        parts.append(np.concatenate([pool[e : e + n] for pool, e, n in zip(pools, ends, taken, strict=True)]))
        left -= taken
    return parts


def _draw_classes(
    wanted: NDArray[np.float64], left: NDArray[np.int64], size: int, rng: np.random.Generator
) -> NDArray[np.int64]:
    """Draw `size` samples at random and return how many of them belong to each class.

    Args:
        wanted: The probability of each class.
        left: How many samples of each class are left. No more than these are drawn.
    """
    taken = np.zeros_like(left)
    while (missing := size - int(taken.sum())) > 0:
        weights = np.where(left > taken, wanted, 0.0)
        if weights.sum() < 1e-290:  # no sample of a wanted class is left, so take the class with the most samples
            weights[np.argmax(left - taken)] = 1.0
        draws = rng.multinomial(missing, weights / weights.sum())
        taken = np.minimum(taken + draws, left)
    return taken


class PrivateSeeds(NamedTuple):
    """The secrets that replace the run's seed for a peer with private data.

    Attributes:
        order: For the order of the samples. It survives a restart, because a checkpoint stores a position in this order.
        draws: For the task's random numbers. It is new at each start: if a repeated step added the same noise to another gradient, a
            partner could cancel the noise by subtraction.
    """

    order: int
    draws: int


def _epoch_at(bounds: Sequence[int], first: int, position: int) -> int:
    """Return how many shards a peer has finished at a position. See `RotatingShards`."""
    cycles, place = divmod(bounds[first] + position, bounds[-1])
    return cycles * (len(bounds) - 1) + bisect_right(bounds, place) - 1 - first


class SampleStream:
    """An infinite sampler that returns one peer's sample indices, one chunk at a time.

    The samples are reshuffled in each epoch, and a chunk may span an epoch boundary. An IterableDataset keeps its order.

    Args:
        stride: The global batch size, if the peers shard each batch. They then use the same order, and each `next` skips to this peer's
            shard of the next batch. If None, the peer uses every sample.
        batch_samples: The most samples that the peer reads at once, if that is more than a chunk. Readers size their buffers by it.
        private: If given, it replaces `seed`.
    """

    def __init__(
        self,
        share: DataShare,
        seed: int,
        peer: int,
        chunk_samples: int,
        stride: int | None = None,
        batch_samples: int = 0,
        private: PrivateSeeds | None = None,
    ) -> None:
        self.every = share if isinstance(share, EveryNth) else None
        self._sampled = share if isinstance(share, Sampled) else None
        if isinstance(share, Sampled):
            share = share.epoch(0)
        if not isinstance(share, RotatingShards):
            # An IterableDataset has no known length, so it counts as a dataset with one sample.
            indices = np.zeros(1, np.int64) if isinstance(share, EveryNth) else np.asarray(share, np.int64)
            share = RotatingShards(indices, (0, len(indices)), 0)
        self._indices, self._bounds, self._first = share
        self._num_shards = len(self._bounds) - 1
        if len(self._indices) == 0 or chunk_samples < 1:
            raise PartitionError(
                f"peer {peer} cannot draw chunks of {chunk_samples} from {len(self._indices)} samples."
            )
        self._seed, self._draws_seed = private or (seed, seed)
        self._mark = SECRET_BIT if private else 0
        self._peer = self._founder = peer  # the latter selects the order
        self.chunk_samples = chunk_samples
        self.batch_samples = max(batch_samples, chunk_samples)
        self.stride = stride
        self._returned: list[Indices] = []
        self._orders: dict[int, Indices] = {}
        self.seek(0)

    @property
    def position(self) -> int:
        """The number of samples consumed so far, excluding those that were pushed back. Pass it to `seek` to resume."""
        return self._num_read - sum(map(len, self._returned))

    @property
    def num_taken(self) -> int:
        """The position of the last `seek`, plus the samples consumed since."""
        return self.position

    def position_before(self, num_samples: int) -> int:
        """Return the position before the last samples that `next` has returned."""
        return self.position - num_samples

    @property
    def seed(self) -> int:
        """The seed for the random numbers that the code of the task draws while it computes the next gradient (`seeded`)."""
        return stable_seed(self._draws_seed, "draws", self._peer, self.position) | self._mark

    @property
    def shuffle_seed(self) -> int:
        """The seed for a stream that only this order uses. Unlike `seed`, it survives a restart with private data too."""
        return stable_seed(self._seed, "draws", self._founder, self.position) | self._mark

    @property
    def common_seed(self) -> int:
        """A seed that is the same on all peers that share their data."""
        return stable_seed(self._seed, "common draws")

    @property
    def epoch_at(self) -> Callable[[int], int]:
        """A function from a position to its epoch. It can be pickled."""
        return partial(_epoch_at, self._bounds, self._first)

    def seek(self, position: int) -> None:
        """Continue as if `next` had returned exactly the first `position` samples so far."""
        self._pass = _epoch_at(self._bounds, self._first, position)
        place = (self._bounds[self._first] + position) % len(self._indices)
        shard = (self._first + self._pass) % self._num_shards
        self._offset, self._num_read = place - self._bounds[shard], position
        self._order: Indices | None = None  # only `next` may run the task's sampler
        self._returned.clear()

    def aligned(self, position: int) -> int:
        """Return the beginning of the sampler's batch that contains a position."""
        return position - position % ((self._sampled and self._sampled.order.batch_size) or 1)

    def take_part(self, position: int, num_samples: int) -> None:
        """Select the shard that `next` returns.

        Args:
            position: The offset of its first sample in the global order. Ignored unless the peers shard their batches.
            num_samples: The size of the shard.
        """
        self.chunk_samples = num_samples
        if self.stride is not None:
            self.seek(position)

    def next(self) -> Indices:
        """Return the samples of the next chunk, as indices [b] of the data set."""
        return self.take(self.chunk_samples)

    def take(self, num_samples: int) -> Indices:
        """Return the next samples, as indices [num_samples] of the data set."""
        if self._returned:
            indices = self._returned.pop()
            if len(indices) < num_samples:
                return np.concatenate([indices, self.take(num_samples - len(indices))])
            if len(indices) > num_samples:
                self._returned.append(indices[num_samples:])
            return indices[:num_samples]
        begin = self.position
        indices = self._next(num_samples)
        if self.stride is not None:
            self.seek(begin + self.stride)
        return indices

    def _next(self, num_samples: int) -> Indices:
        begin, self._num_read = self._num_read, self._num_read + num_samples
        if self.every is not None:
            return self.every.first + self.every.step * np.arange(begin, self._num_read)
        parts, missing = [], num_samples
        while missing:
            if self._order is not None and self._offset == len(self._order):
                self._pass, self._offset, self._order = self._pass + 1, 0, None
            if self._order is None:
                self._order = self._shuffled()
            parts.append(self._order[self._offset : self._offset + missing])
            self._offset += len(parts[-1])
            missing -= len(parts[-1])
        return parts[0] if len(parts) == 1 else np.concatenate(parts)

    def push_back(self, indices: Indices) -> None:
        """Put back the samples that `next` has returned last. The next call of `next` returns them again."""
        self._returned.append(indices)

    def _shuffled(self) -> Indices:
        if self._pass in self._orders:
            return self._orders[self._pass]
        if self._sampled is not None:  # `seek` needs epochs of one length
            order = self._sampled.epoch(self._pass)
            self._orders = {self._pass: np.resize(order if len(order) else self._indices, len(self._indices))}
        else:
            # With hundreds of peers, each has few samples and starts several epochs per round. Shuffling them together is faster.
            ahead = range(self._pass, self._pass + 1 + SHUFFLED_AHEAD // self._bounds[1])
            self._orders = {number: self._order_of(number) for number in ahead}
        return self._orders[self._pass]

    def _order_of(self, number: int) -> Indices:
        shard = (self._first + number) % self._num_shards
        indices = self._indices[self._bounds[shard] : self._bounds[shard + 1]]
        return indices[permutation(generator(self._seed, "samples", self._founder, number), len(indices))]
