"""Tests that a map-style dataset gets `set_epoch` as in a plain loop."""

from typing import Any, ClassVar

import numpy as np
import pytest
import torch
from torch.utils.data import ConcatDataset, Dataset, Subset, get_worker_info

from grapevine.options.config import validated
from grapevine.sim.simulator import Simulation
from grapevine.training.data.map_epochs import MapEpochs
from grapevine.training.data.reading import batch_reader
from grapevine.training.data.sampling import DataShare, RotatingShards, SampleStream
from grapevine.training.task import TaskError
from tests.daemon.rig import Rig
from tests.training.chunks.split_tasks import Plain
from tests.virtual.trainer import run_peers

WORKERS = {"num_workers": 2, "multiprocessing_context": "fork"}


class Dated(Dataset[Any]):
    """The target of a sample is its epoch, and its input a number that `set_epoch` has drawn."""

    def __init__(self, size: int = 10) -> None:
        self.size, self.epoch, self.drawn = size, 0, torch.zeros(4)

    def set_epoch(self, epoch: int) -> None:
        self.epoch, self.drawn = epoch, torch.rand(4)

    def __len__(self) -> int:
        return self.size

    def __getitem__(self, index: int) -> Any:
        assert (worker := get_worker_info()) is None or isinstance(worker.dataset, Dated)
        return self.drawn, self.epoch


def read(data: Dataset[Any], share: DataShare, start: int, options: dict[str, Any]) -> tuple[Any, list[int]]:
    """Return the last input and the epochs of 24 samples."""
    ahead, order = (SampleStream(share, 0, 0, 4) for _ in range(2))
    reader = batch_reader(data, options, ahead, MapEpochs.of(data, ahead))
    order.seek(start)
    batches = [reader(order.next(), position) for position in range(start, start + 24, 4)]
    return batches[-1].arguments, [int(each) for batch in batches for each in batch.targets]


@pytest.mark.parametrize("options", [{}, pytest.param(WORKERS, marks=pytest.mark.slow)], ids=str)
def test_each_sample_has_its_epoch_also_after_a_resume(options: dict[str, Any]) -> None:
    drawn, epochs = read(Dated(), np.arange(10), 17, options)
    assert epochs == [position // 10 for position in range(17, 41)]
    assert torch.equal(drawn[0][-1], read(Dated(), np.arange(10), 20, {})[0][0][-1]), (
        "all readers draw the same numbers"
    )


def test_an_epoch_of_a_peer_is_one_shard_and_wrappers_pass_it_on() -> None:
    data: Dataset[Any] = Subset(ConcatDataset([Dated(), Dated()]), range(5, 15))
    epochs = read(data, RotatingShards(np.arange(10), [0, 5, 10], 1), 0, {})[1]
    assert epochs == [position // 5 for position in range(24)]


def test_another_length_is_refused() -> None:
    class Growing(Dated):
        def set_epoch(self, epoch: int) -> None:
            self.size = 10 + epoch

    with pytest.raises(TaskError, match=r"Growing.set_epoch\(\) changes the length"):
        read(Growing(), np.arange(10), 0, {})


class Recording(Dated):
    seen: ClassVar[set[int]] = set()

    def __getitem__(self, index: int) -> Any:
        self.seen.add(self.epoch)
        return self.drawn + index / self.size, index % 2


class Changing(Plain):
    def train_data(self) -> Any:
        return Recording(32)


@pytest.mark.slow
@pytest.mark.parametrize("way", ["peers", "simulator"])
def test_a_run_goes_through_its_epochs(way: str) -> None:
    options = {"peers": 2, "batch_size": 16, "max_rounds": 8, "chunk_seconds": 0.05, "eval_samples": 16}
    config = validated({"task": f"{__name__}:Changing", "trainer": "thread", "metrics_port": -1} | options)

    async def main(loop: object) -> None:
        await Rig(config).build().run()

    Recording.seen.clear()
    if way == "simulator":
        Simulation(config).run()
    else:
        run_peers(main)
    assert Recording.seen >= {0, 1, 2, 3}
    assert max(Recording.seen) <= 4
