"""Tests that tasks can use all kinds of data sets: those with tuples, those with dicts, and streams.

The worker processes of a DataLoader must also be able to read them.
"""

from collections.abc import Iterator, Mapping
from types import MappingProxyType
from typing import Any, ClassVar

import numpy as np
import pytest
import torch
from torch import Tensor, nn
from torch.utils.data import Dataset, IterableDataset, TensorDataset

from grapevine.options.config import validated
from grapevine.sim.simulate import simulate
from grapevine.training.chunks.chunk import LocalGradientWorker
from grapevine.training.data.reading import KEPT_SAMPLES, StreamDataset, batch_reader
from grapevine.training.data.sampling import EveryNth, PartitionError, SampleStream, partition_dataset
from grapevine.training.evaluate import Evaluator
from grapevine.training.model.replica import Replica
from grapevine.training.task import Task, TaskError, build_model

SIZE = 60
X = torch.randn(SIZE, 4, generator=torch.Generator().manual_seed(0))
Y = X.sum(1, keepdim=True)


class Pairs(Task):
    """The task with which the tests compare the others. Each of its samples is a pair (input, target)."""

    name = "pairs"
    kind: ClassVar[type[Dataset[Any]]]

    def model(self) -> nn.Module:
        return nn.Linear(4, 1)

    def train_data(self) -> Dataset[Any]:
        return TensorDataset(X, Y)

    def test_data(self) -> Dataset[Any]:
        return self.train_data()

    def loss(self, outputs: Any, targets: Any) -> Tensor:
        return torch.mean((outputs - targets) ** 2)


class _Numbered(Dataset[Any]):
    """A data set that returns one sample for each index."""

    def __len__(self) -> int:
        return SIZE

    def __getitem__(self, index: int) -> Any:
        return X[index], Y[index]


class _Dicts(_Numbered):
    def __getitem__(self, index: int) -> Any:
        return {"features": X[index], "labels": Y[index]}


class _WithLoss(nn.Linear):
    """A model that computes its own loss, as those of Hugging Face do."""

    def forward(self, features: Tensor, labels: Tensor) -> dict[str, Tensor]:  # type: ignore[override]
        return {"loss": torch.mean((super().forward(features) - labels) ** 2)}


class Dicts(Pairs):
    def model(self) -> nn.Module:
        return _WithLoss(4, 1)

    def train_data(self) -> Dataset[Any]:
        return _Dicts()

    def loss(self, outputs: Any, targets: Any) -> Tensor:
        assert set(targets) == {"features", "labels"}
        loss: Tensor = outputs["loss"]
        return loss


class _TwoInputs(nn.Linear):
    def forward(self, left: Tensor, right: Tensor) -> Tensor:  # type: ignore[override]
        return super().forward(torch.cat([left, right], 1))


class Triples(Pairs):
    """A task whose model has two inputs."""

    def model(self) -> nn.Module:
        return _TwoInputs(4, 1)

    def train_data(self) -> Dataset[Any]:
        return TensorDataset(X[:, :1], X[:, 1:], Y)


class _Read(IterableDataset[Any]):
    def __iter__(self) -> Iterator[Any]:
        return iter(zip(X, Y, strict=True))


class Streamed(Pairs):
    def train_data(self) -> Dataset[Any]:
        return _Read()


def _doubled(samples: list[Any]) -> Any:
    return torch.stack([x for x, _ in samples]), torch.stack([2 * y for _, y in samples])


class WithWorkers(Pairs):
    loader: ClassVar[Mapping[str, Any]] = MappingProxyType({"num_workers": 2, "collate_fn": _doubled})

    def train_data(self) -> Dataset[Any]:
        return _Numbered()


class WithoutWorkers(WithWorkers):
    loader: ClassVar[Mapping[str, Any]] = MappingProxyType({"collate_fn": _doubled})


def gradient_worker(task: Task, order: SampleStream | None = None) -> LocalGradientWorker:
    return LocalGradientWorker(task, (replica := Replica(task).check()).model, replica.train_data, order)


@pytest.mark.parametrize("task", [Dicts(), Triples(), Streamed()])
def test_every_kind_of_sample_gives_the_same_gradient(task: Task) -> None:
    indices = np.array([3, 4, 50])
    expected = gradient_worker(Pairs()).compute(indices)
    found = gradient_worker(task).compute(indices)
    assert torch.equal(found.gradient, expected.gradient)
    assert found.loss_sum == expected.loss_sum
    vector = torch.ones(5)
    assert Evaluator(Replica(task, 0)).loss(vector) == pytest.approx(Evaluator(Replica(Pairs(), 0)).loss(vector))


def test_an_input_can_be_its_own_target() -> None:
    class Copying(Pairs):
        def model(self) -> nn.Module:
            return nn.Linear(4, 4)

        def train_data(self) -> Dataset[Any]:
            return TensorDataset(X)

    outputs = build_model(Copying(), 0)(X[:2])
    assert gradient_worker(Copying()).compute(np.arange(2)).loss_sum == pytest.approx(
        2 * torch.mean((outputs - X[:2]) ** 2).item()
    )


def test_a_partition_by_label_refuses_samples_that_are_dicts() -> None:
    with pytest.raises(TaskError, match="are dicts, without labels: use --partition iid or override targets"):
        partition_dataset(Dicts(), _Dicts(), 2, "shards")


def test_peers_divide_a_stream_and_start_again_after_its_end() -> None:
    shares = partition_dataset(Streamed(), _Read(), 3)
    orders = [SampleStream(share, 0, i, 5) for i, share in enumerate(shares)]
    drawn = np.concatenate([order.next() for _ in range(8) for order in orders])
    assert sorted(drawn.tolist()) == list(range(120))
    stream = StreamDataset(_Read())
    assert torch.equal(stream[SIZE + 7][0], X[7])
    resumed = SampleStream(shares[1], 0, 1, 5)
    resumed.seek(orders[1].position)
    assert resumed.next().tolist() == orders[1].next().tolist()
    with pytest.raises(PartitionError, match="partition 'shards' needs a dataset with a length"):
        partition_dataset(Streamed(), _Read(), 3, "shards")


def test_a_stream_reads_earlier_samples_again() -> None:
    class Long(IterableDataset[int]):
        passes = 0

        def __iter__(self) -> Iterator[int]:
            type(self).passes += 1
            return iter(range(3 * KEPT_SAMPLES))

    stream = StreamDataset(Long())
    assert [stream[i] for i in (2 * KEPT_SAMPLES, KEPT_SAMPLES + 1)] == [2 * KEPT_SAMPLES, KEPT_SAMPLES + 1]
    assert Long.passes == 1
    assert [stream[i] for i in (5, 6)] == [5, 6]
    assert Long.passes == 2


def test_an_empty_stream_is_reported() -> None:
    class Nothing(IterableDataset[int]):
        def __iter__(self) -> Iterator[int]:
            return iter(())

    with pytest.raises(TaskError, match="Nothing has no sample"):
        StreamDataset(Nothing())[0]


def test_dataloader_workers_read_the_samples_of_the_peer() -> None:
    """The worker processes of the DataLoader read samples in advance. They must read the right ones even if the peer starts in the middle
    of its data, or computes a batch a second time."""
    order, share = SampleStream(np.arange(SIZE), 0, 0, 4), np.arange(SIZE)
    alone = gradient_worker(WithoutWorkers())
    with_workers = gradient_worker(WithWorkers(), SampleStream(share, 0, 0, 4))
    order.seek(40)
    for again in (False, False, True, False):
        position, indices = order.position, order.next()
        expected = alone.compute(indices, position=position).gradient
        assert torch.equal(with_workers.compute(indices, position=position).gradient, expected)
        if again:
            order.push_back(indices)


@pytest.mark.slow
@pytest.mark.parametrize("name", ["Dicts", "Triples", "Streamed"])
def test_a_cluster_trains_on_every_kind_of_sample(name: str) -> None:
    report = simulate(validated({"task": f"{__name__}:{name}", "peers": 3, "lr": 0.05, "max_samples": 3000}))
    assert report["train_loss"] < 0.05
    assert report["stop_reason"].endswith("samples are done")
    assert isinstance(partition_dataset(Streamed(), _Read(), 1)[0], EveryNth)


def _with_place(samples: list[int]) -> tuple[list[int], bool]:
    return samples, torch.utils.data.get_worker_info() is not None


@pytest.mark.slow
def test_workers_collate_the_batches_of_the_expected_size() -> None:
    order, ahead = (SampleStream(np.arange(SIZE), 0, 0, 2) for _ in range(2))
    data: Any = range(SIZE)
    read = batch_reader(data, {"num_workers": 1, "collate_fn": _with_place}, ahead)
    for num_chunks, in_worker in ((4, True), (4, True), (1, False), (3, False), (4, True)):
        position, indices = order.position, order.take(num_chunks * order.chunk_samples)
        assert read(indices, position) == ((indices.tolist(),), in_worker)
