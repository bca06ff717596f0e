"""A task's sampler selects the samples of all peers."""

import random
from collections.abc import Iterator
from typing import Any

import numpy as np
import pytest
import torch
from torch.utils.data import BatchSampler, DistributedSampler, SubsetRandomSampler, TensorDataset, WeightedRandomSampler

from grapevine.training.data.reading import batch_reader
from grapevine.training.data.samplers import SamplerOrder, sampler_of
from grapevine.training.data.sampling import SampleStream, partition_dataset, with_sampler
from grapevine.training.task import TaskError
from tests.training.test_events import Small

DATA = TensorDataset(torch.arange(60.0), torch.arange(60) % 3)


def order_of(**loader: Any) -> SamplerOrder:
    task: Any = Small()
    task.name, task.loader = "Small", loader
    order = sampler_of(task, DATA, 0)
    assert order is not None
    return order


def streams(order: SamplerOrder, scheme: str, size: int) -> list[SampleStream]:
    shares = with_sampler(partition_dataset(Small(), DATA, 3, scheme), order, scheme)
    return [SampleStream(share, 0, peer, size) for peer, share in enumerate(shares)]


@pytest.mark.parametrize("scheme", ["iid", "sorted"])
def test_the_peers_divide_each_epoch_and_never_read_a_held_out_sample(scheme: str) -> None:
    peers = streams(order_of(sampler=SubsetRandomSampler(range(30))), scheme, 10)
    epochs = [np.concatenate([each.next() for each in peers]).tolist() for _ in range(3)]
    assert [sorted(each) for each in epochs] == [[*range(30)]] * 3
    assert epochs[0] != epochs[1]
    assert (scheme == "sorted") == all(index % 3 == 0 for epoch in epochs for index in epoch[:10])


class Shuffling:
    """Uses the global generator, and keeps its order from epoch to epoch."""

    def __init__(self) -> None:
        self.indices = [*range(60)]

    def __iter__(self) -> Iterator[int]:
        random.shuffle(self.indices)
        return iter(self.indices)


@pytest.mark.parametrize(
    "make", [Shuffling, lambda: WeightedRandomSampler(range(60), 45), lambda: DistributedSampler(DATA, 1, 0)]
)
def test_a_new_process_continues_the_same_order(make: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("grapevine.training.data.samplers.KEPT_BYTES", 0)
    state, (first, second) = random.getstate(), (streams(order_of(sampler=make()), "iid", 7)[1] for _ in range(2))
    read = [first.next().tolist() for _ in range(30)]
    for chunk in (25, 2, 11):
        second.seek(7 * chunk)
        assert second.next().tolist() == read[chunk]
    assert len({*map(tuple, read)}) == 30
    assert random.getstate() == state


def test_each_peer_gets_whole_batches_of_a_batch_sampler() -> None:
    peers = streams(order_of(batch_sampler=BatchSampler(range(34), 4, drop_last=False)), "iid", 4)
    batches = sorted(each.next().tolist() for each in peers for _ in range(3))
    assert batches == [*([*range(i, i + 4)] for i in range(0, 32, 4)), [32, 33, 32, 33]]


@pytest.mark.slow
def test_workers_load_the_samples_of_the_sampler() -> None:
    loader = {"sampler": SubsetRandomSampler(range(30)), "num_workers": 1, "batch_size": 4}
    own, ahead = (streams(order_of(**loader), "iid", 4)[0] for _ in range(2))
    read = batch_reader(DATA, loader, ahead)
    for position in range(0, 24, 4):
        assert read(indices := own.next(), position).targets.tolist() == (indices % 3).tolist()


@pytest.mark.parametrize(
    ("loader", "message"),
    [
        ({"sampler": range(5), "shuffle": True}, "both sampler and shuffle"),
        ({"sampler": range(61)}, "from 0 to 59"),
        ({"sampler": ["a"]}, "must yield indices"),
        ({"sampler": []}, "yields no sample"),
        ({"sampler": DistributedSampler(DATA, 2, 0)}, "Grapevine shards the samples itself"),
        ({"batch_sampler": [[0], [1], [2], [3, 4, 5, 6]]}, "batches of different sizes.*grapevine run"),
    ],
)
def test_a_sampler_that_can_not_work_is_refused(loader: Any, message: str) -> None:
    with pytest.raises(TaskError, match=message):
        order_of(**loader)


def test_a_change_of_the_weights_is_not_ignored() -> None:
    order = order_of(sampler=(sampler := WeightedRandomSampler([1.0] * 60, 60)))
    sampler.weights[3] = 9
    with pytest.raises(TaskError, match="the training changes the sampler"):
        order.epoch(1)
