"""Real peers in virtual time train on different samples while a run grows, shrinks and resumes."""

import asyncio
from collections import defaultdict
from collections.abc import Iterator, Mapping
from itertools import count, islice
from pathlib import Path
from typing import Any

import pytest
import torch
from torch import Tensor, nn
from torch.utils.data import BatchSampler, Dataset, IterableDataset, RandomSampler, TensorDataset

from grapevine import Task
from grapevine.tasks.snapshots import TaskSnapshots
from grapevine.training.chunks.chunk import LocalGradientWorker
from tests.virtual.hosts import Hosts, current_host, hosts
from tests.virtual.trainer import in_virtual_time

pytestmark = pytest.mark.slow

SIZE, BATCH = 40_000, 16
OPTIONS: dict[str, Any] = {"algorithm": "dpsgd", "max_rounds": 10_000, "chunk_seconds": 0.25, "checkpoint": True}
Seen = dict[int | None, list[int]]


class Numbers(IterableDataset[Any]):
    """An endless stream."""

    def __init__(self, first: int = 0, step: int = 1) -> None:
        self.first, self.step = first, step

    def __iter__(self) -> Iterator[Any]:
        return ((torch.ones(1), number) for number in count(self.first, self.step))


class Rows(Task):
    """The target of each sample is its number."""

    repeatable = True

    def model(self) -> nn.Module:
        return nn.Linear(1, 1)

    def train_data(self) -> Dataset[Any]:
        return TensorDataset(torch.ones(SIZE, 1), torch.arange(SIZE))

    def test_data(self) -> Any:
        return [*islice(Numbers(), 4)]

    def loss(self, outputs: Tensor, targets: Tensor) -> Tensor:
        return (outputs - targets[:, None] % 2).square().mean()


class Batches(Rows):
    loader = {"batch_sampler": BatchSampler(RandomSampler(range(SIZE)), BATCH, drop_last=True)}  # noqa: RUF012


class Stream(Rows):
    def train_data(self) -> Dataset[Any]:
        return Numbers()


class Files(Stream):
    def shard_stream(self, dataset: Any, index: int, count: int) -> IterableDataset[Any]:
        return Numbers(index * 10**9)


@pytest.fixture
def seen(monkeypatch: pytest.MonkeyPatch) -> Seen:
    """Return the samples of each host's training passes."""
    samples: Seen = defaultdict(list)
    compute = LocalGradientWorker.compute

    def note(worker: LocalGradientWorker, indices: Any, seed: int, position: int, **options: Any) -> Any:
        samples[current_host()] += worker._read(indices, position).targets.tolist()
        return compute(worker, indices, seed, position, **options)

    async def addresses(cluster: Hosts, bound: object) -> Mapping[int, str]:
        return {i: cluster.network.address(i) for i in {*range(cluster.num_peers), *cluster.current}}

    monkeypatch.setattr(LocalGradientWorker, "compute", note)
    monkeypatch.setattr(Hosts, "_addresses", addresses)
    return samples


def options_of(task: str, peers: int) -> dict[str, Any]:
    is_open = {"addresses": ["127.0.0.1:1"]} if peers == 1 else {}
    return OPTIONS | {"task": f"{__name__}:{task}", "peers": peers} | is_open


def num_repeated(seen: Seen) -> int:
    samples = [number for each in seen.values() for number in each]
    return len(samples) - len(set(samples))


@pytest.mark.parametrize(
    ("task", "peers"),
    [
        *(("Rows", 2), ("Batches", 1), ("Files", 1)),
        *(
            pytest.param(*each, marks=pytest.mark.nightly)
            for each in (("Rows", 1), ("Batches", 2), ("Stream", 1), ("Stream", 2), ("Files", 2))
        ),
    ],
)
@in_virtual_time
async def test_peers_join_die_return_and_resume(task: str, peers: int, tmp_path: Path, seen: Seen) -> None:
    async with hosts(tmp_path, **options_of(task, peers)) as run:
        for added, seconds in ((peers, 0.25), (peers + 1, 1.0)):
            await asyncio.sleep(5)
            run.start(added, chunk_seconds=seconds)
        for lost in (peers, peers - 1 or 2):
            await asyncio.sleep(6)
            run.kill(daemon := run.current[lost])
            assert daemon.peer._checkpoints._folder is not None
            daemon.peer._checkpoints._folder.close()  # the end of a real process releases its lock
            daemon.peer._checkpoints._folder = None
            await asyncio.sleep(2)
            run.start(lost, save=None)
        await asyncio.sleep(6)
        assert num_repeated(seen) == 0
        await asyncio.gather(*map(run.end, run.current.values()))
    before = {host: len(each) for host, each in seen.items()}
    async with hosts(tmp_path, **options_of(task, peers)) as run:
        for added in (peers, peers + 1):
            run.start(added)
        await asyncio.sleep(10)
    assert all(len(seen[host]) > before[host] + 10 * BATCH > 20 * BATCH for host in range(peers + 2))
    assert num_repeated(seen) <= (peers + 2) * BATCH, "only a batch that the stop has cancelled is repeated"


@in_virtual_time
async def test_a_replacement_for_a_slow_peer_does_not_seek_as_far_as_the_fast_one(tmp_path: Path, seen: Seen) -> None:
    options: dict[str, Any] = options_of("Stream", 2) | {"checkpoint": None, "chunk_seconds": 0.1}
    async with hosts(tmp_path, {1: {"chunk_seconds": 2.0}}, **options) as run:
        await asyncio.sleep(20)
        await run.end(run.current[1])
        run.start(1)
        await run.until_round(run.current[0].peer.control.round + 20, 1)
    assert seen[1][-1] < seen[0][-1] / 2
    assert sorted(set(seen[1])) == [*range(1, seen[1][-1] + 1, 2)]


@in_virtual_time
async def test_a_host_that_restarts_alone_skips_its_old_samples_when_a_friend_is_back(
    tmp_path: Path, seen: Seen
) -> None:
    options: dict[str, Any] = options_of("Stream", 1) | {"checkpoint": None}
    async with hosts(tmp_path, **options) as run:
        run.start(1)
        await asyncio.sleep(30)
        run.kill(run.current[0])
        before = set(seen.pop(0))
        run.start(0, save=None)
        await asyncio.sleep(15)
    assert min(seen[0][-10 * BATCH :]) > max(before)


@pytest.mark.parametrize("peers", [1, 2])
@in_virtual_time
async def test_a_checkpoint_without_a_ledger_resumes_at_its_position(peers: int, tmp_path: Path, seen: Seen) -> None:
    """Version 0.7 wrote such checkpoints."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(TaskSnapshots, "_more_settings", lambda self: {})
        async with hosts(tmp_path, **options_of("Stream", peers)) as run:
            await asyncio.sleep(5)
            await asyncio.gather(*map(run.end, run.current.values()))
    async with hosts(tmp_path, **options_of("Stream", peers)) as run:
        await asyncio.sleep(5)
    assert num_repeated(seen) <= peers * BATCH
    assert sorted(set(seen[0])) == [*range(0, seen[0][-1] + 1, peers)]
