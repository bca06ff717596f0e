"""Tests that peers get each sample once per epoch from streams, shards and DataLoader workers, with reads of any size."""

import os
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any
from unittest import mock

import numpy as np
import pytest
import torch
from safetensors.torch import load_file
from torch import Tensor, nn
from torch.utils.data import Dataset, IterableDataset, get_worker_info

from grapevine.options.config import validated
from grapevine.sim.simulate import simulate
from grapevine.training.data.dealing import Deal
from grapevine.training.data.dealt_stream import DealtStream
from grapevine.training.data.ledger import Ledger
from grapevine.training.data.loader_workers import _Sampler
from grapevine.training.data.reading import KEPT_SAMPLES, Reader, batch_reader
from grapevine.training.data.sampling import DataShare, EveryNth, SampleStream, with_open_shards, with_shards
from grapevine.training.task import Task, TaskError

SIZE = 42


def sample(number: int) -> dict[str, Any]:
    return {"number": torch.tensor(number), "pid": os.getpid()}


def collate(samples: list[dict[str, Any]]) -> dict[str, list[Any]]:
    """Empty the samples, as collate functions do that pop the labels."""
    return {name: [each.pop(name) for each in samples] for name in [*samples[0]]}


class Plain(IterableDataset[Any]):
    numbers = range(SIZE)

    def __iter__(self) -> Iterator[Any]:
        return map(sample, self.numbers)


class Noisy(Plain):
    def __iter__(self) -> Iterator[Any]:
        return ({**sample(i), "noise": os.urandom(8)} for i in self.numbers)


class Shuffled(Plain):
    """Looks at the worker's id, but does not shard by it."""

    def __iter__(self) -> Iterator[Any]:
        assert get_worker_info()
        return ({**sample(int(i)), "pid": 0} for i in torch.randperm(SIZE))


class ByWorker(Plain):
    def __iter__(self) -> Iterator[Any]:
        info = get_worker_info()
        assert info
        return map(sample, [range(11), range(11, SIZE)][info.id])


def select(worker: int) -> None:
    info: Any = get_worker_info()
    info.dataset.numbers = range(worker, SIZE, info.num_workers)


class Augmented(Dataset[Any]):
    def __getitem__(self, index: int) -> Any:
        return {**sample(index), "noise": torch.rand(()).item(), "half": torch.full((2,), index, dtype=torch.bfloat16)}


def reader(
    data: Dataset[Any], share: DataShare, peer: int = 0, stride: int | None = None, **options: Any
) -> tuple[Reader, SampleStream]:
    options = {"num_workers": 2, "collate_fn": collate, "multiprocessing_context": "fork", **options}
    ahead, order = (SampleStream(share, 0, peer, 3, stride, batch_samples=12) for _ in range(2))
    read = batch_reader(data, options, ahead)
    read(np.arange(3), 0)  # the warm-up of a peer
    return read, order


def consume(read: Reader, order: SampleStream) -> dict[str, list[Any]]:
    """Read 21 samples in batches of different sizes, and each batch again in parts."""
    seen: dict[str, list[Any]] = {}
    for num_chunks in (2, 4, 1):
        position, chunks = order.position, [order.next() for _ in range(num_chunks)]
        read(chunks[0], position)
        whole = read(np.concatenate(chunks), position).targets
        parts = [read(chunk, position + 3 * i).targets for i, chunk in enumerate(chunks)]
        assert [each for part in parts for each in part["number"]] == whole["number"]
        for name, values in whole.items():
            seen.setdefault(name, []).extend(values)
    return seen


@pytest.mark.slow
@pytest.mark.parametrize(
    ("stream", "initialize", "num_workers"),
    [(Plain(), None, 1), (Noisy(), None, 1), (Shuffled(), None, 1), (ByWorker(), None, 2), (Plain(), select, 2)],
)
def test_two_peers_get_each_sample_of_a_stream_once_per_epoch(stream: Plain, initialize: Any, num_workers: int) -> None:
    def epochs(peer: int, first: int = 0) -> list[list[Any]]:
        read, order = reader(stream, EveryNth(peer, 2), peer, worker_init_fn=initialize)
        order.seek(first * SIZE // 2)
        seen = [consume(read, order) for _ in range(first, 2)]
        assert len({pid for each in seen for pid in each["pid"]} - {os.getpid()}) == num_workers
        return [each["number"] for each in seen]

    left, right = epochs(0), epochs(1)
    assert sorted(left[0] + right[0]) == sorted(left[1] + right[1]) == [*range(SIZE)]
    assert epochs(1, first=1) == right[1:], "a resumed peer continues in the same order"


def test_a_large_batch_is_read_again_without_restarting_the_stream() -> None:
    class Once(IterableDataset[int]):
        numbers = iter(range(100 * KEPT_SAMPLES))

        def __iter__(self) -> Iterator[int]:
            return self.numbers

    read, indices = batch_reader(Once(), {}), np.arange(0, 8 * KEPT_SAMPLES, 4)
    for part in (indices, *np.split(indices, 4)):
        assert read(part, 0).targets.tolist() == part.tolist()


def test_workers_of_a_map_style_dataset_persist_and_augment_each_epoch_anew() -> None:
    read, order = reader(Augmented(), np.arange(21))
    first, second = consume(read, order), consume(read, order)
    assert first["number"] + second["number"] == SampleStream(np.arange(21), 0, 0, 42).next().tolist()
    assert len({*first["noise"], *second["noise"]}) == 42
    assert len({*first["pid"], *second["pid"]} - {os.getpid()}) == 2
    assert [each[1] for each in first["half"]] == first["number"]


def test_workers_follow_a_changing_shard_of_a_shared_batch() -> None:
    (read, order), pids = reader(Augmented(), np.arange(100), stride=10), set()
    for position, size in ((0, 5), (10, 5), (23, 7), (33, 7), (30, 10), (70, 2)):
        order.take_part(position, size)
        batch = read(indices := order.next(), position).targets
        assert batch["number"] == indices.tolist()
        pids.update(batch["pid"])
    assert len(pids - {os.getpid()}) == 2


def test_prefetched_samples_hold_no_file_descriptors() -> None:
    read, order = reader(Augmented(), np.arange(1000))
    read(order.next(), 0)
    before, order.chunk_samples = len(os.listdir("/proc/self/fd")), 100
    read(order.next(), 3)
    assert len(os.listdir("/proc/self/fd")) < before + 20


class OneHot(IterableDataset[Tensor]):
    def __init__(self, numbers: range) -> None:
        self.numbers = numbers

    def __iter__(self) -> Iterator[Tensor]:
        info = get_worker_info()
        return (torch.eye(48)[i] for i in (self.numbers[info.id :: info.num_workers] if info else self.numbers))


class Sharded(Task):
    """Weight i counts how often sample i was trained on. The shards omit the first 16 samples, which shows that they are used."""

    loader = {"num_workers": 2}  # noqa: RUF012

    def model(self) -> nn.Module:
        model = nn.Linear(48, 1, bias=False)
        nn.init.zeros_(model.weight)
        return model

    def train_data(self) -> Dataset[Any]:
        return OneHot(range(48))

    def test_data(self) -> Dataset[Any]:
        return self.train_data()

    def shard_stream(self, dataset: Any, index: int, count: int) -> IterableDataset[Any]:
        return OneHot(dataset.numbers[16 + index :: count])

    def loss(self, outputs: Tensor, targets: Any) -> Tensor:
        return -outputs.mean()

    def evaluate(self, model: Any) -> dict[str, float]:
        return {str(i): weight for i, weight in enumerate(model.weight[0].tolist())}


RUN = {
    "task": f"{__name__}:Sharded",
    "peers": 2,
    "algorithm": "dpsgd",
    "closing": "barrier",
    "batch_size": 8,
    "lr": 16,
    "max_rounds": 4,
}
COUNTS = [0] * 16 + [2] * 32


def test_simulated_peers_train_on_their_shards() -> None:
    assert [*simulate(validated(RUN))["metrics"].values()] == pytest.approx(COUNTS, abs=1e-5)


@pytest.mark.processes
@pytest.mark.nightly
def test_real_peers_read_their_shards_with_workers(tmp_path: Path) -> None:
    options = [f"--{name.replace('_', '-')}={value}" for name, value in RUN.items()]
    command = [sys.executable, "-m", "grapevine", "up", *options, "--save", str(tmp_path / "model")]
    subprocess.run(command, cwd=Path(__file__).parents[3], check=True, timeout=170)
    assert load_file(tmp_path / "model")["weight"][0].tolist() == pytest.approx(COUNTS, abs=1e-5)


class Files(Sharded):
    """Shards a stream as if it had this many files."""

    def __init__(self, num_files: int, *, refuses: bool = False) -> None:
        self.num_files, self.refuses = num_files, refuses

    def shard_stream(self, dataset: Any, index: int, count: int) -> IterableDataset[Any]:
        assert count <= self.num_files or not self.refuses
        return OneHot(range(index, 48, count) if index < self.num_files else range(0))


@pytest.mark.parametrize(
    ("task", "declared", "count"),
    [(Files(99), 0, 8), (Files(3), 0, 3), (Files(5, refuses=True), 0, 5), (Files(1), 0, 1), (Files(12), 12, 6)],
)
def test_an_open_run_has_as_many_shards_as_the_task_can_fill(task: Task, declared: int, count: int) -> None:
    stream: Any = OneHot(range(48))
    stream.num_shards = declared
    assert getattr(with_open_shards(task, stream, rotates=True), "count", 1) == count


@pytest.mark.slow
def test_the_host_of_an_open_run_reads_all_shards_with_workers() -> None:
    data, order = with_open_shards(Files(4), OneHot(range(48)), rotates=True), SampleStream(EveryNth(0, 1), 0, 0, 48)
    read = batch_reader(data, {"num_workers": 2, "multiprocessing_context": "fork"}, order)
    assert torch.equal(read(order.next(), 0).targets, torch.eye(48))


def test_workers_prefetch_only_the_samples_of_an_added_peer(monkeypatch: pytest.MonkeyPatch) -> None:
    ledger, restart = Ledger(Deal(), 1, 1, is_stream=False), mock.Mock(wraps=_Sampler.restart)
    monkeypatch.setattr(_Sampler, "restart", lambda *arguments: restart(*arguments))
    order, ahead = (DealtStream(np.arange(100), 0, ledger, 6, is_forecast=each) for each in (False, True))
    read = batch_reader(
        Augmented(), {"num_workers": 1, "collate_fn": collate, "multiprocessing_context": "fork"}, ahead
    )
    ledger.begin(0)
    for _ in range(12):
        position, indices = order.position, order.next()
        assert read(indices, position).targets["number"] == indices.tolist()
    assert restart.call_count == 1


def test_a_shard_must_be_a_new_stream() -> None:
    class InPlace(Sharded):
        def shard_stream(self, dataset: IterableDataset[Any], index: int, count: int) -> IterableDataset[Any]:
            return dataset

    with pytest.raises(TaskError, match="must return a new IterableDataset, not its argument"):
        with_shards(InPlace(), Plain(), EveryNth(0, 2))
