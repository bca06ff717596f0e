"""All peers get the same events in the same order, also after a kill, a pause or a partition."""

import asyncio
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import pytest
import torch
from torch import nn

import grapevine
from tests.nightly import nightly_except
from tests.virtual.hosts import Blobs, Hosts, hosts
from tests.virtual.schedule import Fault
from tests.virtual.test_accidents import kill, same_model
from tests.virtual.trainer import in_virtual_time

pytestmark = pytest.mark.slow


class Recording(Blobs):
    """An epoch has five rounds of three peers."""

    def __init__(self) -> None:
        self.seen: list[tuple[object, ...]] = []
        self.counts, self.tensor = [0], torch.zeros(1)

    def train_data(self) -> Any:
        self.data = self._data(240, 1)
        vars(self.data)["count"] = 0
        return self.data

    def before_optimizer_step(self, params: Mapping[str, nn.Parameter]) -> None:
        nn.utils.clip_grad_norm_(params.values(), 10.0)

    def learning_rate_factor(self, samples: int, planned: int | None = None) -> float:
        return 1.0

    def optimizer(self, params: Mapping[str, nn.Parameter], name: str, lr: float) -> Any:
        self.sgd = torch.optim.SGD(params.values(), lr, momentum=0.1)
        return self.sgd, torch.optim.lr_scheduler.ReduceLROnPlateau(self.sgd, factor=0.8, patience=0, threshold=0.1)

    @grapevine.hook
    def on_train_epoch_start(self, progress: grapevine.Progress) -> None:
        self.seen.append(("start", progress.epoch, progress.step, self.sgd.param_groups[0]["lr"], len(self.seen)))

    @grapevine.hook
    def on_validation_end(self, progress: grapevine.Progress) -> None:
        self.seen.append(("validation", progress.epoch, progress.step, progress.metrics["loss"]))

    @grapevine.hook
    def on_train_epoch_end(self, progress: grapevine.Progress) -> None:
        self.seen.append(("end", progress.epoch, progress.max_epochs))
        self.counts[0] += 1
        self.tensor += 1
        vars(self.data)["count"] += 1


def options(epochs: int, **more: Any) -> dict[str, Any]:
    return {"task": f"{__name__}:Recording", "max_rounds": None, "max_epochs": float(epochs), **more}


def same_events(cluster: Hosts, epochs: int) -> list[Any]:
    """Check that all peers had all epochs and the same validations, and return these. The last validation may come too late."""
    tasks: list[Any] = [each.peer.replica.task for each in cluster.current.values()]
    logs = [[each for each in task.seen if each[1] < epochs - 2] for task in tasks]
    assert logs == [logs[0]] * len(logs)
    for task in tasks:
        epoch_events = [each[:2] for each in task.seen if each[0] != "validation"]
        assert epoch_events == [(name, epoch) for epoch in range(epochs) for name in ("start", "end")]
        assert task.sgd.param_groups[0]["lr"] < 0.3
        assert task.counts == task.tensor.tolist() == [task.data.count] == [epochs]
    return [each for each in logs[0] if each[0] == "validation"]


ALGORITHMS = ["dpsgd", "shared-batch", "ring-all-reduce", "matcha", "ad-psgd", "async-sgd", "sync-sgd", "choco-sgd"]


@pytest.mark.parametrize("algorithm", nightly_except(ALGORITHMS, "dpsgd", "shared-batch", "ad-psgd", "async-sgd"))
@in_virtual_time
async def test_each_epoch_has_its_validation_on_all_peers(algorithm: str, tmp_path: Path) -> None:
    async with hosts(tmp_path, **options(10, algorithm=algorithm)) as cluster:
        same_model(*await cluster.results())
        assert [each[1] for each in same_events(cluster, 10)] == [*range(8)]


@pytest.mark.parametrize("more", [{"partition": "own"}, {"local_steps": 2}, {"eval_steps": 7}], ids=str)
@in_virtual_time
async def test_other_settings_have_the_same_events_on_all_peers(more: Any, tmp_path: Path) -> None:
    async with hosts(tmp_path, **options(10, **more)) as cluster:
        same_model(*await cluster.results())
        assert len(same_events(cluster, 10)) == (5 if "eval_steps" in more else 8)


@pytest.mark.parametrize("algorithm", ["dpsgd", "shared-batch", "ring-all-reduce"])
@pytest.mark.parametrize("accident", ["kill", "pause"])
@in_virtual_time
async def test_the_evaluating_peer_returns_to_the_state_of_the_others(
    algorithm: str, accident: str, tmp_path: Path
) -> None:
    async with hosts(tmp_path, **options(30, algorithm=algorithm, batch_size=48, chunk_seconds=0.8)) as cluster:
        await cluster.until_round(9)
        if accident == "kill":
            kill(cluster, 0)
            await asyncio.sleep(8)
            cluster.start(0, save=tmp_path / "other.safetensors")
        else:
            await cluster.inject(Fault(0, "pause", 0, 12.0))
        assert [each.code for each in await cluster.results()] == [0] * 3
        assert len(same_events(cluster, 30)) > 12


@in_virtual_time
async def test_a_peer_that_was_cut_off_undoes_its_own_events(tmp_path: Path) -> None:
    async with hosts(tmp_path, **options(24, chunk_seconds=1.0)) as cluster:
        await cluster.until_round(11)
        for j in (1, 2):
            cluster.wiring.cut(0, j)
        await asyncio.sleep(70)
        task: Any = cluster.current[0].peer.replica.task
        alone = [each for each in task.seen if each[0] == "start"][-1]
        for j in (1, 2):
            cluster.wiring.heal(0, j)
        same_model(*await cluster.results())
        assert alone[1] > 3
        assert same_events(cluster, 24)
        assert alone not in task.seen


@in_virtual_time
async def test_all_peers_replay_their_events_if_the_run_gets_another_length(tmp_path: Path) -> None:
    async with hosts(tmp_path, **options(14)) as cluster:
        for i in (2, 1):
            await cluster.until_round(cluster.current[0].peer.control.round + 7)
            await cluster.end(cluster.current[i])
            cluster.start(i, max_epochs=12.0)
        same_model(*await cluster.results())
        same_events(cluster, 12)


@in_virtual_time
async def test_a_stop_during_the_wait_for_a_validation_can_be_resumed(tmp_path: Path) -> None:
    async with hosts(tmp_path, **options(10, algorithm="shared-batch", batch_size=48, checkpoint=True)) as cluster:
        await cluster.until_round(20)
        await asyncio.gather(*map(cluster.end, cluster.daemons))
        for i in range(3):
            cluster.start(i)
        same_model(*await cluster.results())
        assert [each[1] for each in same_events(cluster, 10)] == [*range(8)]
