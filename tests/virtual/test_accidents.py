"""One host's accident does not spoil the files of a run. `python -m tests.virtual --accidents` draws further ones."""

import asyncio
import json
from collections.abc import Mapping
from pathlib import Path
from typing import Any
from unittest import mock

import pytest
import torch
from safetensors import safe_open
from torch import nn

import grapevine
from grapevine.checkpoints.checkpoints import files_of
from grapevine.checkpoints.snapshot import read_facts
from grapevine.gossip.ending import absence_of
from grapevine.launch.slots.restarts import Restarts
from grapevine.members.records import NEVER, Member, State
from grapevine.monitoring.report.best_model import BestFile
from grapevine.system.exit_codes import ExitCode
from grapevine.tasks import quorum
from grapevine.tasks.loss_watch import watch_loss
from grapevine.tasks.validation import best_model
from tests.nightly import nightly_except
from tests.virtual import accidents
from tests.virtual.hosts import Blobs, Ended, Hosts, hosts, idle_hosts
from tests.virtual.schedule import Fault
from tests.virtual.trainer import in_virtual_time

pytestmark = pytest.mark.slow

SITES: dict[str, Any] = {"partition": "own", "task_options": ("sites=3",)}
MONITORED: dict[str, Any] = {"monitor": "loss", "eval_steps": 8}


class Scheduled(Blobs):
    def optimizer(self, params: Mapping[str, nn.Parameter], name: str, lr: float, num_training_steps: int = 0) -> Any:
        optimizer = torch.optim.SGD(params.values(), lr, momentum=0.5)
        return optimizer, torch.optim.lr_scheduler.OneCycleLR(optimizer, lr, total_steps=num_training_steps)


class Steady(Blobs):
    def learning_rate_factor(self, samples: int, planned: int | None = None) -> float:
        return 1.0


class Overfits(Blobs):
    """Each later model is worse."""

    def evaluate(self, model: nn.Module) -> dict[str, float]:
        return {"size": sum(float(each.norm()) for each in model.parameters())}


class Collapses(Blobs):
    def learning_rate_factor(self, samples: int, planned: int | None = None) -> float:
        return -4.0 if planned and samples > 0.6 * planned else 1.0


OVERFITS: dict[str, Any] = {"task": f"{__name__}:Overfits", "monitor": "size", "monitor_mode": "min", "eval_steps": 8}


def same_model(*ended: Ended, kind: str = "") -> float:
    """Check that these hosts have succeeded with the same file, and return its accuracy."""
    for each in ended:
        assert (each.code, each.report["model"]) == (0, "final")
        torch.testing.assert_close(each.tensors(kind), ended[0].tensors(kind), rtol=0, atol=0)
    return ended[0].accuracy(kind)


def files_in(root: Path) -> dict[Path, bytes]:
    return {each: each.read_bytes() for each in root.glob("host*/*.safetensors")}


def kill(cluster: Hosts, *ids: int) -> None:
    for i in ids:
        cluster.kill(cluster.current.pop(i))


@pytest.mark.parametrize("seed", [1, 2, 786])
def test_a_random_accident(seed: int) -> None:
    accidents.check(accidents.draw(seed))


# the length


@pytest.mark.parametrize("own", [{"max_rounds": 900}, {"max_rounds": None, "max_seconds": 800.0}], ids=str)
@in_virtual_time
async def test_a_higher_limit_changes_no_bit(
    own: dict[str, object], tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    ended: list[Ended] = []
    for options in ({}, {0: own}):
        async with hosts(
            tmp_path / str(len(ended)), options, task=f"{__name__}:Scheduled", closing="barrier", max_rounds=20
        ) as cluster:
            ended += await cluster.results()
    same_model(*ended)
    assert ended[3].report["stop_reason"] == "20 rounds are done, the limit of the run"
    assert "but the run has --max-rounds 20; it ends with the run" in caplog.text


@in_virtual_time
async def test_a_longer_time_limit_does_not_stall_the_schedule(tmp_path: Path) -> None:
    async with hosts(tmp_path, {2: {"max_seconds": 400.0}}, max_rounds=None, max_seconds=4.0) as cluster:
        await cluster.until_round(1)
        assert json.loads(cluster.current[2].peer.invitation().options)["max_seconds"] == 4.0
        assert same_model(*await cluster.results(seconds=10)) > 0.88


@in_virtual_time
async def test_a_site_with_a_lower_limit_follows_the_majority(tmp_path: Path) -> None:
    async with hosts(tmp_path, {2: {"max_rounds": 4}}, max_rounds=40, checkpoint=True, **SITES) as cluster:
        ended = await cluster.results()
        assert Restarts(cluster.current[2].peer.config, 2).has_ended()
    assert same_model(*ended) > 0.85
    assert [each.report["missing_sites"] for each in ended] == [[]] * 3
    assert ended[2].report["stop_reason"] == "40 rounds are done, the limit of the run"


@pytest.mark.parametrize("voters", [(0,), (1, 2)], ids=str)
@in_virtual_time
async def test_only_the_target_of_a_majority_ends_the_run(voters: tuple[int, ...], tmp_path: Path) -> None:
    async with hosts(tmp_path, {i: {"target_loss": 9.0} for i in voters}, max_rounds=40) as cluster:
        watching = [asyncio.create_task(watch_loss(each.peer)) for each in cluster.current.values()]
        ended = await cluster.results()
        for each in watching:
            each.cancel()
    same_model(*ended)
    assert ended[0].report["stop_reason"] == ("40 rounds are done" if voters == (0,) else "target loss 9 reached")


@pytest.mark.parametrize("algorithm", ["dpsgd", "shared-batch"])
@in_virtual_time
async def test_the_limit_can_be_raised_host_by_host_during_the_training(algorithm: str, tmp_path: Path) -> None:
    async with hosts(tmp_path, task=f"{__name__}:Scheduled", algorithm=algorithm, max_rounds=60) as cluster:
        for i in range(3):
            await cluster.until_round(cluster.current[i].peer.control.round + 3, i)
            await cluster.end(cluster.current[i])
            cluster.start(i, max_rounds=100)
            await cluster.until_round(1, i)
        ended = await cluster.results()
        assert same_model(*ended) > 0.88
        assert ended[0].metadata["rounds"] == "100"
        rules: Any = [each.peer.parts.algorithm.state.optimizer for each in cluster.current.values()]
        assert {each.rule._num_steps for each in rules if each.schedule.num_own_steps} == {100}


@in_virtual_time
async def test_an_outvoted_peer_notes_the_limit_that_the_run_has_reached(tmp_path: Path) -> None:
    async with hosts(tmp_path, {0: {"max_rounds": 20}}, max_rounds=10, checkpoint=True) as cluster:
        await cluster.results()
        assert json.loads((tmp_path / "host0/saved/peer-0/end.json").read_text())["max_rounds"] == 10
        for i in range(3):
            cluster.start(i, max_rounds=20)
            await asyncio.sleep(2)
        assert {(each.metadata["rounds"], each.report["rounds"]) for each in await cluster.results()} == {("20", 10)}


@in_virtual_time
async def test_a_limit_below_the_checkpoint_ends_only_its_own_host(tmp_path: Path) -> None:
    async with hosts(tmp_path, checkpoint=True, checkpoint_every=0.2, max_rounds=40) as cluster:
        await cluster.until_round(10)
        await asyncio.gather(*map(cluster.end, cluster.daemons))
        for i in range(3):
            cluster.start(i, max_rounds=5 if i == 2 else 40)
        *others, left = await cluster.results()
    same_model(*others)
    assert (others[0].metadata["rounds"], left.metadata["model"]) == ("40", "replica")


@in_virtual_time
async def test_a_schedule_needs_one_unit_of_length(tmp_path: Path) -> None:
    async with hosts(tmp_path, {1: {"max_rounds": None, "max_epochs": 1.0}}, peers=2) as cluster:
        assert [each.code for each in await cluster.results()] == [ExitCode.CONFIG] * 2


@in_virtual_time
async def test_the_last_survivor_saves_a_final_model_even_with_a_lower_limit(tmp_path: Path) -> None:
    async with hosts(tmp_path, {2: {"max_rounds": 30}}) as cluster:
        await cluster.until_round(5)
        kill(cluster, 0, 1)
        same_model(*await cluster.results())


@in_virtual_time
async def test_one_wrong_clock_does_not_end_the_others(tmp_path: Path) -> None:
    async with hosts(tmp_path, max_rounds=None, max_seconds=4.0) as cluster:
        await cluster.until_round(2)
        cluster.current[2].peer.snapshots.clock.missed = 1000.0
        assert same_model(*await cluster.results()) > 0.85
        assert cluster.ended[0].report["seconds"] > 3.9


# validations


@in_virtual_time
async def test_a_lone_site_sets_neither_the_best_model_nor_the_patience(tmp_path: Path) -> None:
    async with hosts(
        tmp_path, task=f"{__name__}:Steady", max_rounds=130, early_stopping_patience=4, **MONITORED, **SITES
    ) as cluster:
        await cluster.until_round(20)
        await asyncio.gather(*(cluster.inject(Fault(0, "pause", i, 8.0)) for i in (1, 2)))
        ended = await cluster.results()
    assert same_model(*ended, kind=".best") > 0.85
    lone = [each["round"] for each in ended[0].report["validations"] if not each["counts"]]
    assert len(lone) > 4, "more than the patience"
    assert ended[0].report["best"]["round"] not in lone
    assert ended[0].metadata["rounds"] == "130"
    assert "(does not count)" in ended[0].output


@pytest.mark.parametrize("rounds", [45, 110], ids=["ends soon", "trains on"])
@in_virtual_time
async def test_a_model_without_the_later_sites_does_not_stay_the_best_one(rounds: int, tmp_path: Path) -> None:
    options = SITES | {"task": f"{__name__}:Steady", "monitor": "accuracy", "eval_steps": 8, "min_peers": 1}
    async with idle_hosts(tmp_path, 0, options | {"max_rounds": rounds, "early_stopping_patience": 5}) as cluster:
        cluster.start(0)
        await cluster.until_round(20)
        assert (tmp_path / "host0/model.best.safetensors").exists()
        for i in (1, 2):
            cluster.start(i)
        ended = await cluster.results()
    assert same_model(*ended, kind=".best") > 0.8
    assert {each.name for each in files_in(tmp_path)} == {"model.safetensors", "model.best.safetensors"}


@in_virtual_time
async def test_a_later_run_keeps_the_final_and_the_best_model(tmp_path: Path) -> None:
    files = []
    for lr in (0.3, 0.1):
        async with hosts(tmp_path, max_rounds=20, lr=lr, **MONITORED) as cluster:
            await cluster.results()
        files.append(files_in(tmp_path))
    assert len(files[1]) == 2 * len(files[0]) == 12
    assert all(files[1][path.with_suffix(".old-1.safetensors")] == data for path, data in files[0].items())


@in_virtual_time
async def test_the_next_site_judges_in_place_of_a_quarantined_one(tmp_path: Path) -> None:
    async with hosts(tmp_path, partition="own", early_stopping_patience=3, **MONITORED) as cluster:
        await cluster.until_round(17)
        Blobs.loss_scales[0] = 1000.0
        _, *healthy = await cluster.results()
    assert same_model(*healthy, kind=".best") > 0.88
    assert (healthy[0].report["best"]["peer"], healthy[0].metadata["rounds"]) == (1, "80")


@pytest.mark.parametrize("partition", ["iid", "own"])
@in_virtual_time
async def test_a_fault_that_only_spoils_the_evaluations_does_not_stop_the_run(partition: str, tmp_path: Path) -> None:
    async with hosts(
        tmp_path, partition=partition, early_stopping_patience=3, quarantine=False, lr=0.03, **MONITORED
    ) as cluster:
        await cluster.until_round(17)
        Blobs.loss_scales[0] = 10.0
        _, *healthy = await cluster.results()
    same_model(*healthy, kind=".best")
    assert (healthy[0].report["best"]["peer"], healthy[0].metadata["rounds"]) == (1, "80")


@in_virtual_time
async def test_a_cut_off_peer_does_not_stop_early_alone(tmp_path: Path) -> None:
    async with hosts(tmp_path, max_rounds=100, early_stopping_patience=4, **OVERFITS) as cluster:
        await cluster.until_round(10)
        for j in (1, 2):
            cluster.wiring.cut(0, j)
        alone, *others = await cluster.results()
    same_model(*others, kind=".best")
    assert (alone.code, alone.report["round"]) == (ExitCode.INCOMPLETE, 100)
    assert others[0].report["round"] < 100


@in_virtual_time
async def test_a_run_without_a_length_ends_although_a_site_has_left(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(quorum, "OVERDUE_SECONDS", 3.0)
    options: dict[str, Any] = OVERFITS | SITES | {"max_rounds": None, "early_stopping_patience": 2}
    async with hosts(tmp_path, **options) as cluster:
        await cluster.until_round(12)
        await cluster.end(cluster.current.pop(2))
        ended = await cluster.results(seconds=20)
    assert [(each.code, each.report["model"]) for each in ended] == [(ExitCode.INCOMPLETE, "final")] * 2
    assert int(ended[0].metadata["rounds"]) > 40
    assert ended[0].report["best"]["round"] == 8


@pytest.mark.parametrize("victims", [(0,), (0, 1)])
@in_virtual_time
async def test_the_best_model_outlives_its_host_or_is_replaced(victims: tuple[int, ...], tmp_path: Path) -> None:
    async with hosts(tmp_path, peers=5, max_rounds=30, **OVERFITS) as cluster:
        await cluster.until_round(12)
        assert [i for i in range(5) if (tmp_path / f"host{i}/model.best.safetensors").exists()] == [0, 1]
        kill(cluster, *victims)
        ended = await cluster.results()
    same_model(*ended, kind=".best")
    best, is_lost = ended[-1].report["best"], len(victims) == 2
    assert (best["round"] > 8, bool(best["lost"]), "the next best takes its place" in ended[-1].output) == (
        is_lost,
    ) * 3


@in_virtual_time
async def test_the_next_peer_copies_the_best_model_if_the_first_can_not(tmp_path: Path) -> None:
    async with hosts(
        tmp_path, {1: {"save": Path("none")}}, peers=4, chunk_seconds=0.8, max_rounds=30, **OVERFITS
    ) as cluster:
        await cluster.until_round(24)
        kill(cluster, 0)
        _, *ended = await cluster.results()
    assert same_model(*ended, kind=".best") > 0
    assert (ended[0].report["best"]["round"], ended[0].report["best"]["lost"]) == (8, None)


@in_virtual_time
async def test_the_final_model_is_the_best_one_if_the_judge_leaves_before_any_validation(tmp_path: Path) -> None:
    async with hosts(tmp_path, max_rounds=30, partition="own", **MONITORED) as cluster:
        await cluster.until_round(4)
        await cluster.end(cluster.current.pop(0))
        others = await cluster.results()
    for each in others:
        assert (each.code, each.report["model"]) == (ExitCode.INCOMPLETE, "final")
        torch.testing.assert_close(each.tensors(".best"), others[0].tensors(), rtol=0, atol=0)
        assert each.accuracy() > 0.5


@in_virtual_time
async def test_a_slow_copy_finishes_although_better_models_replace_its_file(tmp_path: Path) -> None:
    answer = best_model.BestModel.answer

    async def slowly(*arguments: Any) -> object:
        await asyncio.sleep(0.5)
        return await answer(*arguments)

    with mock.patch.object(best_model, "PIECE_BYTES", 400), mock.patch.object(best_model.BestModel, "answer", slowly):
        async with hosts(tmp_path, monitor="loss", eval_steps=8, max_rounds=45) as cluster:
            await cluster.until_round(44)
            first, second = (BestFile(cluster.current[i].peer.config, i, "Blobs").written() for i in (0, 1))
            assert first
            assert second
            assert first.round > second.round
            assert cluster.current[0].peer.seconds() < 4.6, "the training does not wait"
            same_model(*await cluster.results(), kind=".best")


# a collapse


@pytest.mark.parametrize("options", [{}, SITES], ids=["shared", "sites"])
@in_virtual_time
async def test_a_collapse_fails_all_hosts_and_keeps_a_good_checkpoint(options: dict[str, Any], tmp_path: Path) -> None:
    values: dict[str, Any] = options | {
        "task": f"{__name__}:Collapses",
        "checkpoint": True,
        "checkpoint_every": 0.2,
        "eval_steps": 4,
    }
    async with hosts(tmp_path, max_rounds=50, **values) as cluster:
        await cluster.until_round(48)
        await asyncio.gather(*map(cluster.end, cluster.daemons))  # a resume must remember the lowest loss
        for i in range(3):
            cluster.start(i)
        ended = await cluster.results()
    for i, each in enumerate(ended):
        assert each.code == ExitCode.NONFINITE
        assert "has lost most of what the run had learned" in each.report["error"]
        (kept,) = files_of(each.folder / "saved/good", i)
        assert 24 <= read_facts(kept).round <= 36
        assert each.accuracy(".good") > 0.4 > each.accuracy()
        assert f"--resume {each.folder / 'saved/good'}" in each.output


@pytest.mark.parametrize("leaves", [False, True], ids=["judge stays", "judge leaves"])
@in_virtual_time
async def test_a_collapse_is_no_reason_for_another_site_to_replace_the_best_model(leaves: bool, tmp_path: Path) -> None:
    options: Any = {
        "task": f"{__name__}:Collapses",
        "partition": "own",
        "task_options": ("sites=4",),
        "monitor": "loss",
    }
    async with hosts(tmp_path, peers=4, max_rounds=60, eval_steps=4, **options) as cluster:
        if leaves:
            await cluster.until_round(28)
            await cluster.end(cluster.current[0])
        _, *others = await cluster.results()
    assert [each.code for each in others] == [ExitCode.INCOMPLETE if leaves else ExitCode.NONFINITE] * 3
    assert others[0].accuracy(".best") > 0.8


class Annealed(Steady):
    """Its loss rises in the end, but not because of the model."""

    penalty = 0.0

    @grapevine.hook
    def on_train_epoch_start(self, progress: grapevine.Progress) -> None:
        self.penalty = 5.0 * progress.epoch

    def loss(self, outputs: Any, targets: Any) -> Any:
        return super().loss(outputs, targets) + self.penalty

    def accuracy(self, outputs: Any, targets: Any) -> None:
        return None


@in_virtual_time
async def test_a_changed_loss_function_is_no_collapse(tmp_path: Path) -> None:
    async with hosts(tmp_path, task=f"{__name__}:Annealed", max_rounds=40, eval_steps=8) as cluster:
        ended = await cluster.results()
    assert same_model(*ended) > 0.85
    assert ended[0].report["test_loss"] > 5


# a pause


@pytest.mark.parametrize(
    "algorithm", nightly_except(["dpsgd", "shared-batch", "ring-all-reduce"], "dpsgd", "shared-batch")
)
@in_virtual_time
async def test_a_peer_that_wakes_alone_saves_a_replica_and_fails(algorithm: str, tmp_path: Path) -> None:
    async with hosts(tmp_path, algorithm=algorithm, max_rounds=None, max_seconds=3.0) as cluster:
        await cluster.until_round(3)
        await cluster.inject(Fault(0, "pause", 1, 40.0))
        host, laptop, _ = await cluster.results()
    same_model(host)
    assert (laptop.code, laptop.metadata["model"]) == (ExitCode.INCOMPLETE, "replica")
    assert f"look for the final model on peer 0, at {cluster.network.address(0)}" in laptop.output


@in_virtual_time
async def test_a_peer_that_wakes_alone_leaves_the_best_file_of_a_shared_folder_alone(tmp_path: Path) -> None:
    own = {i: {"save": tmp_path / f"grapevine-model-peer-{i}.safetensors"} for i in range(3)}
    async with hosts(tmp_path, own, max_rounds=None, max_seconds=4.0, checkpoint=True, **MONITORED) as cluster:
        await cluster.until_round(12)
        await cluster.inject(Fault(0, "pause", 0, 40.0))
        laptop, host, _ = await cluster.results()
    with safe_open(tmp_path / "grapevine-model.best.safetensors", "pt") as file:
        assert int(file.metadata()["rounds"]) == host.report["best"]["round"] == laptop.report["best"]["round"] > 12


@in_virtual_time
async def test_a_peer_that_has_rejoined_after_a_pause_can_be_the_last_survivor(tmp_path: Path) -> None:
    async with hosts(tmp_path, peers=2, max_rounds=120) as cluster:
        await cluster.until_round(3)
        await cluster.inject(Fault(0, "pause", 1, 4.0))
        await asyncio.sleep(5)
        kill(cluster, 0)
        same_model(*await cluster.results())


@in_virtual_time
async def test_a_site_that_returns_shortly_before_the_end_is_named(tmp_path: Path) -> None:
    async with hosts(tmp_path, max_rounds=100, **SITES) as cluster:
        await cluster.until_round(3)
        await cluster.inject(Fault(0, "pause", 2, 8.0))
        ended = await cluster.results()
    same_model(*ended)
    for each in ended:
        assert [(site["peer"], site["cause"]) for site in each.report["missing_sites"]] == [(2, "returned")]
        assert "the data of peer 2 were missing for" in each.output


@in_virtual_time
async def test_a_restarted_judge_learns_for_how_long_it_was_missing(tmp_path: Path) -> None:
    async with hosts(tmp_path, task=f"{__name__}:Steady", max_rounds=80, **SITES) as cluster:
        await cluster.until_round(3)
        kill(cluster, 0)
        await cluster.until_round(68, 1)
        cluster.start(0, save=tmp_path / "other.safetensors")
        for each in await cluster.results():
            assert [(site["peer"], site["cause"]) for site in each.report["missing_sites"]] == [(0, "returned")]


def test_a_site_that_has_not_caught_up_is_missing() -> None:
    site = Member(2, state=State.FINISHED, is_complete=True)
    causes = [absence_of(each, is_reached=True, is_early=False) for each in (site, site._replace(gives_from=NEVER))]
    assert causes == ["", "skipping"]
