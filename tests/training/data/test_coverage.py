"""With shared IID data, no sample depends on one peer, and equally fast peers use each sample once per epoch."""

from collections.abc import Iterator
from typing import Any

import pytest
import torch
from torch.utils.data import Dataset, IterableDataset, TensorDataset, get_worker_info

from grapevine.training.data.reading import batch_reader
from grapevine.training.data.sampling import SampleStream, partition_dataset, with_shards
from grapevine.training.tasks.digits import DigitsMLP

PEERS = 4
KINDS = ["map-style", "stream", "sharded stream"]


class Numbers(IterableDataset[Any]):
    def __init__(self, numbers: range) -> None:
        self.numbers = numbers

    def __iter__(self) -> Iterator[Any]:
        return ((i, i) for i in self.numbers)


class Sharding(DigitsMLP):
    def shard_stream(self, dataset: Any, index: int, count: int) -> IterableDataset[Any]:
        return Numbers(dataset.numbers[index::count])


def read(kind: str, size: int, peer: int, part: range, scheme: str = "iid", **options: Any) -> list[int]:
    """Return the samples that a peer gets at these positions."""
    task = Sharding() if kind == "sharded stream" else DigitsMLP()
    data: Dataset[Any] = TensorDataset(*[torch.arange(size)] * 2) if kind == "map-style" else Numbers(range(size))
    shares = partition_dataset(task, data, PEERS, scheme)
    order, ahead = (SampleStream(shares[peer], 0, peer, len(part)) for _ in range(2))
    reader = batch_reader(with_shards(task, data, shares[0]), options, ahead)
    order.seek(part.start)
    return list(reader(order.next(), part.start).targets.tolist())


@pytest.mark.slow
@pytest.mark.parametrize("size", [24, 26, 27])
@pytest.mark.parametrize("kind", KINDS)
def test_any_peer_alone_covers_the_dataset_and_resumes_anywhere(kind: str, size: int) -> None:
    for peer in range(PEERS):
        seen = read(kind, size, peer, range(2 * size))
        assert sorted(seen[:size]) == sorted(seen[size:]) == [*range(size)]
        for position in range(size + 2):
            assert read(kind, size, peer, range(position, position + 9)) == seen[position : position + 9]


@pytest.mark.parametrize("scheme", ["iid", "iid-fixed"])
@pytest.mark.parametrize("kind", KINDS)
def test_equally_fast_peers_use_each_sample_once_per_epoch(kind: str, scheme: str) -> None:
    for start in range(0, 36, 6):
        seen = [i for peer in range(PEERS) for i in read(kind, 24, peer, range(start, start + 6), scheme)]
        assert sorted(seen) == [*range(24)]


@pytest.mark.parametrize("kind", KINDS)
def test_a_fixed_shard_is_the_first_one_of_the_rotation(kind: str) -> None:
    assert set(read(kind, 24, 1, range(48), "iid-fixed")) == set(read(kind, 24, 1, range(6)))


def take_half(worker: int) -> None:
    info: Any = get_worker_info()
    info.dataset.numbers = info.dataset.numbers[worker::2]


def test_loader_workers_divide_each_shard_in_turn() -> None:
    options: dict[str, Any] = {"num_workers": 2, "worker_init_fn": take_half, "multiprocessing_context": "fork"}
    seen = read("sharded stream", 24, 3, range(36), **options)
    assert [sorted(seen[i : i + 6]) for i in range(0, 36, 6)] == [[*range(k, 24, 4)] for k in (3, 0, 1, 2, 3, 0)]
