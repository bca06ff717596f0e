"""Tests peers that share their batches: each computes a part, and all make the same steps."""

import asyncio
from pathlib import Path
from typing import Any

import pytest
import torch
from torch import Tensor

from grapevine.options.config import Config
from grapevine.shared_batch.leading.resting import EndedStep, IdlePeers
from grapevine.tasks.parts import warm_up
from grapevine.tasks.task_steps import TaskSteps
from grapevine.training.step.optimizer import MasterOptimizer
from grapevine.wire.gossip_pb2 import STATE_RESTING
from tests.daemon.rig import Rig, config
from tests.daemon.test_joining import Machines, run_in_virtual_time
from tests.virtual.loop import VirtualLoop
from tests.virtual.one_machine import train_alone
from tests.virtual.trainer import run_peers

#: How long a batch takes on one machine, in virtual seconds.
BATCH_SECONDS = 4 * 0.1


def shared(**values: object) -> Config:
    return config(**{"algorithm": "shared-batch", "chunk_seconds": 0.1, "max_rounds": 100, **values})


def run(settings: Config) -> Rig:
    """Run all peers in virtual time."""
    rigs = []

    async def main(loop: VirtualLoop) -> None:
        rig = Rig(settings)
        rigs.append(rig)
        await rig.run()

    run_peers(main)
    return rigs[0]


def models(rig: Rig) -> list[Tensor]:
    return [peer.final_model()[0] for peer in rig.peers]


def use_large_gradients(monkeypatch: pytest.MonkeyPatch) -> list[Tensor]:
    """Treat every gradient as large, and let each step overwrite it, as an optimizer may. Return a list that collects these gradients."""
    monkeypatch.setattr("grapevine.daemon.step_driver.SMALL_BYTES", 0)
    monkeypatch.setattr("grapevine.tasks.task_steps.LOCAL_BYTES", 0)
    gradients, step = list[Tensor](), MasterOptimizer.step

    def overwriting_step(self: MasterOptimizer, gradient: Tensor, *args: Any) -> None:
        step(self, gradient, *args)
        gradients.append(gradient.detach().fill_(torch.nan))

    monkeypatch.setattr(MasterOptimizer, "step", overwriting_step)
    return gradients


@pytest.mark.slow
@pytest.mark.parametrize("num_peers", [1, 2])
def test_a_large_mean_needs_neither_new_memory_nor_a_copy(num_peers: int, monkeypatch: pytest.MonkeyPatch) -> None:
    settings = shared(peers=num_peers, max_rounds=10)
    alone = train_alone(settings, 10)
    gradients = use_large_gradients(monkeypatch)
    monkeypatch.delattr(TaskSteps, "_copy")
    for model in models(run(settings)):
        torch.testing.assert_close(model, alone, rtol=1e-4, atol=1e-5)
    assert len(gradients) == 10 * num_peers
    assert len({each.data_ptr() for each in gradients}) == num_peers


@pytest.mark.slow
@pytest.mark.parametrize(
    ("num_peers", "optimizer"), [(2, "adamw"), (4, "momentum"), pytest.param(8, "sgd", marks=pytest.mark.nightly)]
)
def test_peers_reach_the_model_of_one_machine_in_a_fraction_of_the_time(num_peers: int, optimizer: str) -> None:
    settings = shared(peers=num_peers, optimizer=optimizer, lr=0.01)
    rig = run(settings)
    alone = train_alone(settings, 100)
    for model in models(rig):
        torch.testing.assert_close(model, alone, rtol=1e-4, atol=1e-5)
    assert sum(peer.runner.totals.samples for peer in rig.peers) == 100 * settings.batch_size
    assert rig.peers[0].seconds() < 1.15 * 100 * BATCH_SECONDS / num_peers


@pytest.mark.slow
def test_whole_batches_give_each_peer_a_batch_of_its_own() -> None:
    settings = shared(peers=3, whole_batches=True, max_rounds=20)
    rig = run(settings)
    torch.testing.assert_close(models(rig)[0], train_alone(settings, 20), rtol=1e-4, atol=1e-5)
    assert [peer.runner.totals.samples for peer in rig.peers] == [20 * settings.batch_size] * 3


@pytest.mark.slow
def test_a_slow_peer_computes_a_smaller_part() -> None:
    settings = shared(peers=3, batch_size=64, chunks=4, straggler=("0=8x",))
    rig = run(settings)
    samples = [peer.runner.totals.samples for peer in rig.peers]
    assert sum(samples) > 0.97 * 100 * 64
    assert 0.03 < samples[0] / sum(samples) < 0.12
    assert torch.equal(*models(rig)[:2])


@pytest.mark.slow
@pytest.mark.parametrize("is_large", [False, True])
@pytest.mark.parametrize(
    "straggler",
    [
        "0=pause:5s@1s",
        pytest.param("2=pause:5s@1s", marks=pytest.mark.nightly),
        pytest.param("all=chunk-exp:1", marks=pytest.mark.nightly),
    ],
)
def test_the_other_peers_compute_the_rows_of_a_straggler(
    straggler: str, is_large: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    if is_large:
        use_large_gradients(monkeypatch)
    settings = shared(peers=3, batch_size=24, max_rounds=60, straggler=(straggler,))
    rig = run(settings)
    alone = train_alone(settings, 60)
    for model in models(rig):
        torch.testing.assert_close(model, alone, rtol=1e-4, atol=1e-5)
    assert sum(peer.runner.totals.samples for peer in rig.peers) == 60 * 24
    if "pause" in straggler:
        assert rig.peers[1].seconds() < 60 * BATCH_SECONDS / 3 + 5 / 3 + 1


@pytest.mark.slow
@pytest.mark.parametrize("is_large", [False, True])
def test_shards_of_padded_tokens_give_the_steps_of_one_machine(is_large: bool, monkeypatch: pytest.MonkeyPatch) -> None:
    """Some shards are pure padding, and the other peers take over those of a straggler."""
    if is_large:
        use_large_gradients(monkeypatch)
    task = "tests.training.chunks.split_tasks:Masked"
    rig = Rig(settings := shared(task=task, peers=3, batch_size=8, max_rounds=40, straggler=("0=pause:3s@1s",)))

    async def main(loop: VirtualLoop) -> None:
        for peer in rig.build().peers:
            warm_up(settings, peer.parts)
        await rig.run()

    run_peers(main)
    for model in models(rig):
        torch.testing.assert_close(model, train_alone(settings, 40), rtol=1e-4, atol=1e-5)


@pytest.mark.slow
def test_a_peer_joins_late_and_continues_after_the_first_peer_has_left() -> None:
    """The first peer decides which gradients a step contains. Another one must replace it."""

    async def scene() -> None:
        machines = Machines(algorithm="shared-batch", peers=3, min_peers=2, topology="complete", closing="none")
        first, second = machines.start(0), machines.start(1)
        await machines.until_rounds()
        third = machines.start(2)
        await machines.until_rounds()
        assert "with the model of peer" in third.resumed
        assert third.runner.totals.samples > 0
        first.request_stop("the test stops it")
        await machines.running[0]
        await machines.until_rounds(10)
        await machines.stop()
        assert abs(second.runner.master.rounds - third.runner.master.rounds) <= 1
        if second.runner.master.rounds == third.runner.master.rounds:
            assert torch.equal(second.final_model()[0], third.final_model()[0])

    run_in_virtual_time(scene())


@pytest.mark.slow
def test_a_peer_that_has_lost_all_others_counts_its_steps_alone() -> None:
    async def scene() -> None:
        machines = Machines(algorithm="shared-batch", peers=2, topology="complete", closing="none")
        first, second = machines.start(0), machines.start(1)
        await machines.until_rounds()
        assert first.status().rounds_alone == 0
        machines.transports[1].kill()
        second.request_stop("the test killed it")
        await machines.running[1]
        await machines.until_rounds(6)
        assert first.status().rounds_alone >= 5
        machines.start(1)
        await machines.until_rounds()
        assert first.status().rounds_alone == 0
        await machines.stop()

    run_in_virtual_time(scene())


@pytest.mark.slow
@pytest.mark.parametrize("limit", [{"max_rounds": 1000}, {"max_samples": 8000}, {"max_seconds": 200.0}])
def test_an_idle_peer_shows_the_progress_of_the_run(limit: dict[str, float], monkeypatch: pytest.MonkeyPatch) -> None:
    def after_step(self: IdlePeers, step: EndedStep, now: float, *, may_change: bool) -> tuple[int, ...]:
        return (1,) if may_change and step.number >= 10 and 1 in self._working else ()

    async def scene() -> None:
        machines = Machines(algorithm="shared-batch", peers=3, topology="complete", closing="none", **limit)
        working, idle, _ = map(machines.start, range(3))
        await asyncio.sleep(10)
        assert idle.status().state == STATE_RESTING
        assert 5 * idle.runner.master.rounds < working.runner.master.rounds
        assert idle.run_counts == pytest.approx(working.run_counts, rel=0.2)
        assert working.monitor.progress().keys() == {"epoch", "progress", "seconds_left"}
        assert idle.monitor.progress() == pytest.approx(working.monitor.progress(), rel=0.2)
        assert idle.summary().gain == 1 < working.summary().gain
        epoch = idle.monitor.progress()["epoch"]
        await machines.stop()
        assert idle.monitor.progress()["epoch"] >= epoch

    monkeypatch.setattr(IdlePeers, "after_step", after_step)
    run_in_virtual_time(scene())


@pytest.mark.slow
@pytest.mark.parametrize("before", ["relay", "shared-batch"])
def test_a_run_continues_from_checkpoints(tmp_path: Path, before: str) -> None:
    saved = {"peers": 2, "checkpoint": tmp_path, "checkpoint_every": 1.0}
    first = run(shared(**saved, algorithm=before, max_rounds=30))
    clock = first.peers[0].parts.algorithm.state.samples_clock
    second = run(shared(**saved, max_rounds=60))
    assert "checkpoint" in second.peers[0].resumed
    assert torch.equal(*models(second))
    assert not torch.equal(models(first)[0], models(second)[0])
    if before == "shared-batch":
        assert clock == 30 * 8
        torch.testing.assert_close(models(second)[0], train_alone(shared(**saved), 60), rtol=1e-4, atol=1e-5)


@pytest.mark.slow
@pytest.mark.parametrize(
    "values",
    [{"task": "tests.daemon.tasks:Averaged"}, {"partition": "own"}, {"partition": "own", "weighting": "samples"}],
)
def test_all_peers_have_the_same_model_with_float_buffers_and_with_different_data(values: dict[str, object]) -> None:
    rig = run(shared(peers=3, max_rounds=30, **values))
    first, *others = models(rig)
    assert first.isfinite().all()
    assert all(torch.equal(first, other) for other in others)
    assert rig.peers[0].parts.algorithm.state.samples_clock == 30 * 8
