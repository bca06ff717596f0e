"""Tests algorithms with a parameter server or without common rounds. Real peers are killed, and invalid options must be refused."""

import asyncio
from collections.abc import Callable
from dataclasses import replace

import pytest
import torch

from grapevine.assembly.parts import BAD_INPUT, make_optimizer, make_schedule, make_wire
from grapevine.gossip.actions import Action
from grapevine.gossip.core.round import RoundReport
from grapevine.members.deadlines import PRESETS
from grapevine.monitoring.report.figures import PeerSummary
from grapevine.sim.simulator import Simulation
from grapevine.system.exit_codes import ExitCode, Fatal
from grapevine.training.loading import load_task
from grapevine.training.model.replica import Replica
from tests.daemon.rig import Rig, assert_samples_add_up, config
from tests.virtual.trainer import in_virtual_time


async def run_and_kill(rig: Rig, victim: int) -> dict[int, PeerSummary | BaseException]:
    """Run all peers, and kill the peer `victim` after 3 rounds. Return the summary or the exception of each peer."""
    if not rig.peers:
        rig.build()

    async def kill() -> None:
        while rig.peers[victim].state != "training" or rig.peers[victim].runner.totals.rounds < 3:
            await asyncio.sleep(0.005)
        rig.transports[victim].kill()  # type: ignore[attr-defined]
        rig.peers[victim].request_stop("the test killed it")

    killer = asyncio.create_task(kill())
    async with asyncio.timeout(40):
        results = await asyncio.gather(*(rig._run(i, 0.0) for i in range(len(rig.peers))), return_exceptions=True)
    await killer
    return dict(enumerate(results))


@pytest.mark.slow
@pytest.mark.parametrize("closing", ["first", "barrier"])
async def test_every_worker_reports_a_dead_parameter_server(closing: str) -> None:
    results = await run_and_kill(
        Rig(config(algorithm="sync-sgd", closing=closing, max_rounds=None, chunks=1, chunk_seconds=0.008)), 0
    )
    for worker in (1, 2, 3):
        fatal = results[worker]
        assert isinstance(fatal, Fatal), fatal
        assert fatal.code is ExitCode.LOST
        assert fatal.message.startswith("peer 0 was lost in the middle of a round")
        assert "sync-sgd needs its parameter server" in fatal.message
        assert "\n" not in fatal.message


@pytest.mark.slow
@pytest.mark.parametrize("settings", [{"closing": "first"}, {"backup_workers": 1}], ids=str)
@in_virtual_time
async def test_the_run_continues_without_a_dead_worker(settings: dict[str, object]) -> None:
    more = {"head": 1, "chunks": 1, "chunk_seconds": 0.008, "round_timeout": 30.0, **settings}
    rig = Rig(config(algorithm="sync-sgd", max_rounds=15, **more))
    results = await run_and_kill(rig, 2)
    for i in (0, 1, 3):
        summary = results[i]
        assert isinstance(summary, PeerSummary), summary
        assert summary.rounds == 15
        assert torch.equal(rig.peers[i].runner.master.params, rig.peers[1].runner.master.params)
    server = results[1]
    assert isinstance(server, PeerSummary)
    assert rig.peers[1].runner.totals.lost_by_neighbor.keys() == {2}
    assert set(server.edges_lost) <= {"link_down", "suspect", "left", "declined"}


@pytest.mark.slow
@in_virtual_time
async def test_backup_workers_in_the_daemon() -> None:
    """In each round, the slow worker finishes one of its two chunks, and its batch is too late."""
    rig = Rig(
        config(
            algorithm="sync-sgd",
            peers=5,
            backup_workers=1,
            head_computes=False,
            max_rounds=15,
            chunks=2,
            chunk_seconds=0.04,
            straggler=("4=1.6x",),
        )
    )
    summaries = await rig.run()
    assert sum(s.rounds_dropped for s in summaries) <= 15
    assert summaries[4].rounds_dropped > 0
    assert sum(s.samples for s in summaries) == 15 * 3 * 8
    for s in summaries:
        assert_samples_add_up(s)
    assert all(torch.equal(peer.runner.master.params, rig.peers[0].runner.master.params) for peer in rig.peers)


@pytest.mark.slow
async def test_one_worker_trains_the_same_model_as_in_the_simulator() -> None:
    settings = config(algorithm="async-sgd", peers=2, max_rounds=15, simulate_staleness=2)
    rig = Rig(settings)
    server, worker = await rig.run()
    simulated = Simulation(settings, exact=True)
    simulated.run()
    assert server.rounds == simulated.peers[0].round
    assert torch.equal(rig.peers[0].runner.master.params, simulated.models()[0])
    assert server.staleness == simulated.summaries()[0]["staleness"] == {"0": 1, "1": 1, "2": server.rounds - 2}
    assert worker.samples_started == worker.samples + worker.samples_abandoned


@pytest.mark.slow
@in_virtual_time
async def test_async_sgd_applies_every_gradient_once_also_if_a_worker_dies() -> None:
    slow = {"chunks": 1, "chunk_seconds": 0.004, "straggler": ("all=exp:1",)}
    rig = Rig(config(algorithm="async-sgd", peers=5, max_rounds=100, **slow))
    results = await run_and_kill(rig, 2)
    server = results[0]
    assert isinstance(server, PeerSummary), server
    assert server.rounds == sum(server.staleness.values()) == 100
    assert rig.peers[0].parts.algorithm.state.samples_clock == 100 * 8
    workers = [end for i, end in results.items() if i not in (0, 2)]
    assert all(isinstance(worker, PeerSummary) for worker in workers), results
    known = sum(peer.runner.totals.samples for peer in rig.peers[1:])
    assert abs(known - 100 * 8) <= 4 * 8, "one gradient of each may be in flight at the end"
    assert server.edges_lost == {"link_down": 1}
    assert rig.peers[1].stop_reason == "the training is complete"


@pytest.mark.slow
async def test_every_worker_of_async_sgd_reports_a_dead_parameter_server() -> None:
    results = await run_and_kill(Rig(config(algorithm="async-sgd", max_rounds=None, chunks=1, chunk_seconds=0.008)), 0)
    for worker in (1, 2, 3):
        fatal = results[worker]
        assert isinstance(fatal, Fatal), fatal
        assert fatal.code is ExitCode.LOST
        assert "async-sgd needs its parameter server" in fatal.message


@pytest.mark.slow
@in_virtual_time
async def test_ad_psgd_keeps_the_mean_and_does_not_wait_for_a_slow_peer() -> None:
    """The models differ at the start, and the learning rate is almost 0. So the peers only average their models, and the mean must not
    change."""
    rig = Rig(
        config(
            algorithm="ad-psgd",
            topology="complete",
            peers=5,
            lr=1e-30,
            max_rounds=None,
            max_seconds=1.5,
            chunk_seconds=0.004,
            straggler=("1=30x",),
        )
    ).build()
    for i, peer in enumerate(rig.peers):
        generator = torch.Generator().manual_seed(i)
        params = peer.parts.algorithm.state.params
        params.copy_(torch.randn(params.shape, generator=generator))
    mean = torch.stack([peer.parts.algorithm.state.params for peer in rig.peers]).double().mean(0)
    before = float(torch.stack([peer.parts.algorithm.state.params for peer in rig.peers]).double().sub(mean).norm())
    summaries = await rig.run()
    models = torch.stack([peer.runner.master.params for peer in rig.peers]).double()
    assert torch.allclose(models.mean(0), mean, atol=1e-5)
    assert float(models.sub(mean).norm()) < 0.2 * before
    assert all(s.rounds > 3 * summaries[1].rounds for s in summaries if s.peer != 1)
    for s in summaries:
        assert s.samples_started == s.samples + s.samples_abandoned


@pytest.mark.slow
@in_virtual_time
async def test_ad_psgd_continues_without_a_dead_peer() -> None:
    rig = Rig(
        config(algorithm="ad-psgd", topology="complete", peers=5, max_rounds=100, chunks=1, chunk_seconds=0.008)
    ).build()
    # for each peer: the reports of its rounds, each with the peers that had stopped before
    reports: dict[int, list[tuple[RoundReport, set[int]]]] = {i: [] for i in range(5)}
    for i, peer in enumerate(rig.peers):

        def record(
            report: RoundReport, i: int = i, report_to_monitor: Callable[[RoundReport], None] = peer.monitor.round
        ) -> None:
            reports[i].append((report, {j for j, other in enumerate(rig.peers) if other.stop_reason}))
            report_to_monitor(report)

        peer.monitor.round = record  # type: ignore[method-assign]
    results = await run_and_kill(rig, 2)
    for i in (0, 1, 3, 4):
        summary = results[i]
        assert isinstance(summary, PeerSummary), summary
        assert summary.rounds == len(reports[i]) == 100
        for report, ended in reports[i]:
            assert report.lost.keys() <= ended, "only the dead peer, and peers that have finished their rounds"
        after = [report.num_received for report, ended in reports[i] if ended == {2}][2:]
        assert sum(after) > 0.3 * len(after) > 5, "the peer averages with the running peers"


@pytest.mark.slow
def test_an_sgd_optimizer_of_the_task_supports_the_staleness_aware_learning_rate() -> None:
    options = config(algorithm="async-sgd", task="tests.gossip.tasks:OwnOptimizer", staleness_aware_lr=True)
    task = load_task(options.task)
    model = Replica(task, options.seed).model
    assert make_optimizer(options, task, model, model.vector).rule.scales_with_gradient


@pytest.mark.slow
@in_virtual_time
async def test_ad_psgd_averages_again_with_a_peer_that_was_suspended(monkeypatch: pytest.MonkeyPatch) -> None:
    """Peer 1 is suspended for a while, so peer 0 stops sending requests to it. With AD-PSGD, peer 1 only replies to requests. So peer 0
    receives no message when peer 1 runs again, and must try another request itself."""
    monkeypatch.setitem(PRESETS, "local", replace(PRESETS["local"], least=0.2, most=0.6))
    rig = Rig(
        config(algorithm="ad-psgd", topology="ring", peers=2, max_rounds=None, chunks=1, chunk_seconds=0.024)
    ).build()
    paused_at: list[int] = []

    async def pause_peer_1() -> None:
        while rig.peers[1].state != "training" or rig.peers[0].runner.totals.rounds < 12:
            await asyncio.sleep(0.005)
        runner = rig.peers[1].runner
        execute = runner._execute

        async def paused(action: Action) -> object:
            if not paused_at:
                paused_at.append(rig.peers[0].runner.totals.rounds)
                await asyncio.sleep(1.5)
            return await execute(action)

        runner._execute = paused  # type: ignore[method-assign]
        async with asyncio.timeout(20):
            while not paused_at or rig.peers[0].parts.algorithm._averagings <= paused_at[0] + 5:  # type: ignore[attr-defined]
                await asyncio.sleep(0.01)
        for peer in rig.peers:
            peer.request_stop("the test is over")

    async with asyncio.TaskGroup() as tasks:
        tasks.create_task(pause_peer_1())
        tasks.create_task(rig.run())
    assert rig.peers[0].runner.totals.edges_lost["deadline"] >= 1


@pytest.mark.parametrize(
    ("values", "sentence"),
    [
        ({"algorithm": "sync-sgd", "topology": "ring"}, "--topology star, not ring"),
        ({"algorithm": "async-sgd", "topology": "complete"}, "--topology star, not complete"),
        (
            {"algorithm": "async-sgd", "optimizer": "adam", "staleness_aware_lr": True},
            "the steps of adam do not depend on their scale",
        ),
        (
            {"algorithm": "async-sgd", "task": "tests.gossip.tasks:OwnRMSprop", "staleness_aware_lr": True},
            "the steps of the optimizer of task tests.gossip.tasks:OwnRMSprop do not depend on their scale",
        ),
    ],
)
def test_a_parameter_server_needs_a_star_and_an_optimizer_whose_steps_scale_with_the_gradient(
    values: dict[str, object], sentence: str
) -> None:
    def build() -> None:
        options = config(**values)
        make_schedule(options)
        make_wire(options)
        task = load_task(options.task)
        model = Replica(task, options.seed).model
        make_optimizer(options, task, model, model.vector)

    with pytest.raises(BAD_INPUT, match=sentence) as refused:
        build()
    assert "\n" not in str(refused.value)


def test_an_algorithm_has_its_own_defaults() -> None:
    assert config(algorithm="sync-sgd").topology == "star"
    options = config(algorithm="sync-sgd", backup_workers=1)
    assert (options.closing, options.in_flight) == ("barrier", "redo")
    assert config().closing == "first"
