"""Tests that each reader of a task's data uses `__getitems__`, unless that would change the samples."""

from typing import Any
from unittest import mock

import numpy as np
import pytest
import torch
from torch import Tensor, nn
from torch.nn.utils.rnn import pad_sequence
from torch.utils.data import DataLoader, Dataset, Subset, default_collate

from grapevine.options.config import validated
from grapevine.sim.simulate import simulate
from grapevine.training.data.loader_workers import _Sampler
from grapevine.training.data.map_epochs import MapEpochs
from grapevine.training.data.reading import batch_reader, some_samples
from grapevine.training.data.sampling import SampleStream
from grapevine.training.fetching import fetch
from grapevine.training.task import Task


class Table(Dataset[Any]):
    """A sample has its index, the size of its call, and the epoch."""

    epoch = 0

    def __len__(self) -> int:
        return 40

    def __getitems__(self, indices: list[int]) -> Any:
        return [(torch.tensor([i, len(indices), self.epoch]), i % 2) for i in indices]


class WithEpochs(Table):
    def set_epoch(self, epoch: int) -> None:
        self.epoch = epoch


class Negated(Table):
    def __getitem__(self, index: int) -> Any:
        return -index


class Wrapper(Dataset[int]):
    def __getattr__(self, name: str) -> Any:
        return getattr(Table(), name)

    def __getitem__(self, index: int) -> int:
        return -index


class Collated(Negated):
    def __getitems__(self, indices: list[int]) -> Any:
        return torch.tensor(indices), torch.tensor(indices)


class DefaultCollated(Negated):
    def __getitems__(self, indices: list[int]) -> Any:
        return default_collate([(i, i % 2) for i in indices])  # a list of two tensors


@pytest.mark.parametrize("options", [{}, {"num_workers": 1, "multiprocessing_context": "fork"}])
@pytest.mark.parametrize(("table", "last"), [(Table(), [[4, 0]] * 4), (WithEpochs(), [[4, 0]] * 2 + [[4, 1]] * 2)])
def test_a_batch_is_one_call_for_each_of_its_epochs(table: Table, last: list[Any], options: dict[str, Any]) -> None:
    data = Subset(table, range(10, 16))
    ahead, order = (SampleStream(np.arange(6), 0, 0, 4) for _ in range(2))
    read = batch_reader(data, options, ahead, MapEpochs.of(data, ahead))
    for position, expected in ((0, [[4, 0]] * 4), (4, last)):
        (rows,) = read(indices := order.next(), position).arguments
        assert isinstance(rows, Tensor)
        assert (rows[:, 0].tolist(), rows[:, 1:].tolist()) == ((indices + 10).tolist(), expected)


class Padded(Table):
    """Pads the samples of a call to the longest, as a transform of Hugging Face may."""

    def __getitems__(self, indices: list[int]) -> Any:
        return [*pad_sequence([torch.ones(i + 1) for i in indices], batch_first=True)]


class PaddedWithEpochs(Padded, WithEpochs):
    pass


@pytest.mark.parametrize(
    ("data", "stride"), [(Padded(), None), (Subset(Padded(), range(40)), 12), (PaddedWithEpochs(), None)]
)
def test_workers_return_the_batches_of_a_dataloader_if_a_call_pads(data: Dataset[Any], stride: int | None) -> None:
    ahead, order = (SampleStream(np.arange(40), 0, 0, 4, stride) for _ in range(2))
    read = batch_reader(data, {"num_workers": 2, "multiprocessing_context": "fork"}, ahead, MapEpochs.of(data, ahead))

    def check(indices: Any, position: int) -> None:
        (expected,) = DataLoader(data, batch_sampler=[indices.tolist()])
        assert torch.equal(read(indices, position).targets, expected)

    order.seek(30)  # a resumed peer
    for size in (2, 8, 8, 8, 3, 5, 8):
        position, indices = order.position, order.take(size)
        check(indices, position)
        check(indices, position)
        if size == 5:  # out of memory
            check(indices[:3], position)
            check(indices[3:], position + 3)
            check(indices, position)
    assert some_samples(data, read, 4, 8) is data, "the split check must not join the kept samples"


def test_workers_restart_only_for_a_new_size(monkeypatch: pytest.MonkeyPatch) -> None:
    restart = mock.Mock(wraps=_Sampler.restart)
    monkeypatch.setattr(_Sampler, "restart", lambda *arguments: restart(*arguments))
    ahead, order = (SampleStream(np.arange(40), 0, 0, 4) for _ in range(2))
    read = batch_reader(Padded(), {"num_workers": 1, "multiprocessing_context": "fork"}, ahead)
    for size in (2, *[8] * 10):
        position, indices = order.position, order.take(size)
        assert torch.equal(read(indices, position).targets, read(indices, position).targets)
    assert restart.call_count == 2


@pytest.mark.parametrize("data", [Negated(), Wrapper(), Collated(), DefaultCollated()])
def test_getitem_is_used_if_getitems_would_skip_it_or_returns_no_samples(data: Dataset[Any]) -> None:
    assert fetch(data, [1, 2]) == fetch(Subset(data, range(3)), [1, 2]) == [-1, -2]


class Rows(Table):
    def __getitems__(self, indices: list[int]) -> Any:
        return [torch.full([2], i) for i in indices]


def test_two_samples_of_length_two_are_not_taken_for_a_batch() -> None:
    assert [each.tolist() for each in fetch(Rows(), [3, 4])] == [[3, 3], [4, 4]]


class OnTable(Task):
    def model(self) -> nn.Module:
        return nn.Sequential(nn.Embedding(200, 2), nn.Flatten(), nn.Linear(6, 2))

    def train_data(self) -> Dataset[Any]:
        return Table()

    def test_data(self) -> Dataset[Any]:
        return Table()

    def loss(self, outputs: Tensor, targets: Any) -> Tensor:
        return nn.functional.cross_entropy(outputs, targets)


def test_checks_partitions_training_and_evaluations_need_no_getitem() -> None:
    run = {"task": f"{__name__}:OnTable", "peers": 2, "algorithm": "dpsgd", "partition": "sorted", "max_rounds": 2}
    assert simulate(validated({**run, "batch_size": 8, "chunks": 2}))["test_loss"] > 0
