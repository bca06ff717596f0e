"""Tests the algorithms with a parameter server, sync-sgd and async-sgd, in the simulator."""

import math
import re
from io import StringIO
from pathlib import Path

import pytest
import torch
from rich.console import Console
from torch import Tensor

from grapevine.assembly.parts import make_optimizer, make_shares
from grapevine.monitoring.terminal import live
from grapevine.options.methods import AsyncSGDOptions
from grapevine.sim.simulate import simulate
from grapevine.sim.simulator import Simulation
from grapevine.system.exit_codes import ExitCode
from grapevine.training.chunks.chunk import LocalGradientWorker
from grapevine.training.data.sampling import SampleStream
from grapevine.training.loading import load_task
from grapevine.training.model.replica import Replica
from tests.daemon.rig import config
from tests.gossip import CLOSINGS


def one_machine(settings: dict[str, object], rounds: int) -> Tensor:
    """Train in one process with SGD, with the same samples as the cluster and in the same order. Return the model [d] after `rounds`
    rounds."""
    made = config(**settings)
    task = load_task(made.task)
    data = task.train_data()
    model = Replica(task, made.seed).model
    gradient_worker, x = LocalGradientWorker(task, Replica(task, made.seed).model, data), model.vector
    optimizer = make_optimizer(made, task, model, x)
    shares = make_shares(made, task, data)
    computing = [i for i in range(made.peers) if i != made.method.idle_peer]
    streams = [SampleStream(shares[i], made.seed, i, made.batch_size) for i in computing]
    for k in range(rounds):
        total = torch.zeros_like(x)
        for stream in streams:
            gradient_worker.load(x)
            total += gradient_worker.compute(stream.next()).gradient
        optimizer.step(total / (len(streams) * made.batch_size), (k + 1) * len(streams) * made.batch_size)
    return x


@pytest.mark.slow
@pytest.mark.parametrize("extra", [{}, {"head": 2, "head_computes": False}, {"optimizer": "momentum"}])
def test_sync_sgd_equals_sgd_in_one_process(extra: dict[str, object]) -> None:
    settings: dict[str, object] = {"algorithm": "sync-sgd", "closing": "barrier", **extra}
    run = Simulation(config(**settings), exact=True)
    run.run()
    models = run.models()
    assert all(torch.equal(row, models[0]) for row in models)
    torch.testing.assert_close(models[0], one_machine(settings, 10), rtol=2e-5, atol=2e-6)


@pytest.mark.slow
@pytest.mark.parametrize("computes", [True, False])
@pytest.mark.parametrize("closing", CLOSINGS)
def test_all_models_are_equal_with_every_closing_policy(closing: str, computes: bool) -> None:
    """This must also be so with slow peers and a slow network. No gradient may be dropped."""
    run = Simulation(
        config(
            algorithm="sync-sgd",
            closing=closing,
            head_computes=computes,
            max_rounds=10,
            straggler=("0=3x", "all=exp:1"),
            scenario="wan",
            chunk_seconds=0.05,
        )
    )
    run.run()
    assert all(torch.equal(row, run.models()[0]) for row in run.models())
    for summary in run.summaries():
        assert summary["samples_dropped"] == summary["rounds_dropped"] == 0
        assert summary["rounds"] == 10
        if closing == "barrier" and (computes or summary["peer"]):
            assert summary["samples"] == 10 * 8
    assert (run.peers[0].totals.samples > 0) == computes


@pytest.mark.slow
@pytest.mark.parametrize("computes", [True, False])
@pytest.mark.parametrize("closing", CLOSINGS)
def test_the_others_finish_while_one_worker_pauses(closing: str, computes: bool) -> None:
    run = Simulation(
        config(
            algorithm="sync-sgd",
            task="timing",
            closing=closing,
            head_computes=computes,
            max_rounds=30,
            chunk_seconds=0.05,
            round_timeout=5.0,
            straggler=("2=pause:40s@1s",),
        )
    )
    run.run()
    assert run.failure is None
    assert [peer.round for peer in run.peers if peer.peer != 2] == [30, 30, 30]


@pytest.mark.slow
@pytest.mark.parametrize(("peers", "computes", "backups"), [(8, True, 1), (7, False, 3)])
def test_the_report_has_the_wasted_share_and_the_share_of_a_slow_peer(peers: int, computes: bool, backups: int) -> None:
    """With e backup workers, the server drops the e slowest gradients in each round. If it uses m gradients, the wasted share is e / (m +
    e).

    Peer 3 takes twice as long as the others, so most of its gradients are too late."""
    settings = {
        "algorithm": "sync-sgd",
        "task": "timing",
        "peers": peers,
        "head_computes": computes,
        "backup_workers": backups,
        "straggler": ("3=2x", "all=exp:0.5"),
        "max_rounds": 60,
        "chunk_seconds": 0.01,
    }
    report = simulate(config(**settings))
    assert report["wasted_fraction"] == pytest.approx(backups / (peers - (not computes)), abs=1e-9)
    used = {row["peer"]: row["samples"] for row in report["peers"] if computes or row["peer"]}
    assert sum(used.values()) == 60 * 8 * (len(used) - backups)
    assert min(used, key=lambda peer: used[peer]) == 3
    fair = 60 * 8 * (len(used) - backups) / len(used)
    assert report["sample_skew"] == pytest.approx(max(used.values()) / fair)
    assert report["least_share"] == pytest.approx(used[3] / fair)
    assert report["least_share"] < 0.8
    assert report["least_share_peer"] == 3
    shares = [row["data_share"] for row in report["peers"] if row["data_share"] is not None]
    assert sum(shares) == pytest.approx(len(used))
    assert len(shares) == len(used)
    assert report["samples_dropped"] > 0
    for row in report["peers"]:
        fates = [row[f"samples{name}"] for name in ("", "_redone", "_nonfinite", "_dropped", "_abandoned")]
        assert row["samples_started"] == sum(fates)


@pytest.mark.slow
def test_the_least_share_is_zero_if_a_peer_never_contributes() -> None:
    """All peers are equally fast, and the server does not wait for the last gradient. It receives them in the order of the peers' numbers.
    So it never uses the gradient of the last peer."""
    report = simulate(config(algorithm="sync-sgd", task="digits", backup_workers=1, max_rounds=20, chunk_seconds=0.01))
    assert [row["data_share"] for row in report["peers"]] == [pytest.approx(4 / 3)] * 3 + [0.0]
    assert [row["sample_share"] for row in report["peers"]] == [pytest.approx(1 / 3)] * 3 + [0.0]
    assert report["sample_skew"] == pytest.approx(4 / 3)
    assert report["least_share"] == 0.0
    console = Console(record=True, width=140, file=StringIO())
    console.print(live.summary(report, None))
    text = console.export_text()
    assert re.search(r"wasted work +25\.0%", text)
    assert re.search(r"min data share +0% .*peer 3", text)
    assert "the parameter server's model" in text
    assert "mean model" not in text


def test_with_backup_workers_a_round_does_not_wait_for_the_slowest() -> None:
    settings: dict[str, object] = {
        "algorithm": "sync-sgd",
        "task": "timing",
        "closing": "barrier",
        "straggler": ("3=10x",),
        "max_rounds": 20,
        "chunk_seconds": 0.01,
        "scenario": "none",
    }
    seconds = [simulate(config(**settings, backup_workers=e))["wall_seconds"] for e in (0, 1)]
    assert seconds[0] / seconds[1] == pytest.approx(10, rel=0.1)


@pytest.mark.slow
@pytest.mark.parametrize("closing", CLOSINGS)
def test_only_a_crash_of_the_parameter_server_ends_the_run(tmp_path: Path, closing: str) -> None:
    file = tmp_path / "crash.toml"
    settings = {"algorithm": "sync-sgd", "closing": closing, "chunk_seconds": 0.05, "max_rounds": 20}
    file.write_text("[[crash]]\npeer = 0\nat = 1\n")
    report = simulate(config(**settings, scenario=str(file)))
    assert report["error"].startswith("peer 0 was lost in the middle of a round")
    assert "sync-sgd needs its parameter server" in report["error"]
    assert report["simulation"]["exit_code"] == ExitCode.LOST
    assert report["stop_reason"] == report["error"]
    console = Console(record=True, width=140, file=StringIO())
    console.print(live.summary(report, None))
    assert "mean of the workers; the parameter server died" in console.export_text()
    assert [row["stop_reason"] for row in report["peers"]] == ["crashed", *[report["error"]] * 3]
    file.write_text("[[crash]]\npeer = 2\nat = 1\n")
    run = Simulation(config(**settings, scenario=str(file)))
    run.run()
    assert [peer.round for peer in run.peers if peer.peer != 2] == [20, 20, 20]
    assert run.peers[0].totals.lost_by_neighbor.keys() == {2}
    assert all(torch.equal(row, run.models()[0]) for row in run.models())
    assert run.event_queue.now < 20 * 4 * 0.05 * 1.1, "no peer waits for the crashed one"


# async-sgd


def delayed(settings: dict[str, object], updates: int, delay: int, divisor: int = 1) -> Tensor:
    """Train in one process with delayed gradients, on the samples of peer 1. Return the model [d].

    delay: how many updates happen between computing a gradient and applying it. The first gradients are computed at the initial model.
    divisor: if it is greater than 1, each step is divided by the staleness of its gradient."""
    made = config(**settings)
    task = load_task(made.task)
    data = task.train_data()
    model = Replica(task, made.seed).model
    gradient_worker, x = LocalGradientWorker(task, Replica(task, made.seed).model, data), model.vector
    optimizer = make_optimizer(made, task, model, x)
    stream = SampleStream(make_shares(made, task, data)[1], made.seed, 1, made.chunk_samples)
    waiting: list[Tensor] = []
    for t in range(updates):
        while len(waiting) <= delay:
            gradient_worker.load(x)
            gradient = gradient_worker.compute(stream.next()).gradient.clone()
            for _ in range(made.chunks - 1):
                gradient += gradient_worker.compute(stream.next()).gradient
            waiting.append(gradient)
        staleness = min(t, delay)
        slower = max(staleness, 1) if divisor > 1 else 1
        optimizer.step(waiting.pop(0).mul_(1.0 / (made.batch_size * slower)), t)
    return x


@pytest.mark.slow
@pytest.mark.parametrize(
    "extra",
    [{}, {"simulate_staleness": 3}, {"simulate_staleness": 3, "staleness_aware_lr": True, "optimizer": "momentum"}],
)
def test_async_sgd_with_one_worker_equals_sgd_with_delayed_gradients(extra: dict[str, object]) -> None:
    settings = {"algorithm": "async-sgd", "peers": 2, "max_rounds": 30, **extra}
    run = Simulation(config(**settings), exact=True)
    run.run()
    method = run.config.method
    assert isinstance(method, AsyncSGDOptions)
    delay = method.simulate_staleness
    updates = run.peers[0].round
    assert updates >= 30 - delay
    assert run.peers[0].totals.staleness == {s: 1 if s < delay else updates - delay for s in range(delay + 1)}
    expected = delayed(settings, updates, delay, 1 + method.staleness_aware_lr)
    assert torch.equal(run.models()[0], expected)


@pytest.mark.slow
@pytest.mark.parametrize(("peers", "tau"), [(5, 0), (5, 10)])
def test_staleness_is_the_number_of_other_workers_plus_the_simulated_staleness(peers: int, tau: int) -> None:
    """Staleness is the number of updates between reading the model and applying the gradient. Equally fast workers take turns. So there are
    N - 2 updates with gradients of other workers, and tau more that are simulated."""
    report = simulate(config(algorithm="async-sgd", task="timing", peers=peers, simulate_staleness=tau, max_rounds=200))
    staleness = {int(value): count for value, count in report["peers"][0]["staleness"].items()}
    assert max(staleness) == peers - 2 + tau
    assert staleness[peers - 2 + tau] >= 200 - 2 * (peers + tau)
    assert sum(staleness.values()) == 200
    assert report["rounds_by_reason"]["gradient"] == 200
    assert 200 <= sum(row["rounds"] for row in report["peers"][1:]) <= 200 + peers + tau
    assert report["peers"][0]["samples"] == 0
    assert all(row["staleness"] == {} for row in report["peers"][1:])


@pytest.mark.slow
def test_no_worker_waits_for_a_slow_one() -> None:
    """One of four workers is ten times slower. So all four together must compute 3.1 times as many gradients as one fast worker."""
    settings = {"algorithm": "async-sgd", "task": "timing", "peers": 5, "chunk_seconds": 0.01}
    report = simulate(config(**settings, straggler=("4=10x",), max_seconds=4.0, max_rounds=None))
    full = 4 / (4 * 0.01)
    assert report["rounds"] == pytest.approx(3.1 * full, rel=0.05)
    assert report["idle_fraction"] < 0.05


def test_async_sgd_ends_when_its_last_worker_crashes(tmp_path: Path) -> None:
    file = tmp_path / "crash.toml"
    file.write_text("".join(f"[[crash]]\npeer = {worker}\nat = {worker}\n" for worker in (1, 2, 3)))
    report = simulate(
        config(algorithm="async-sgd", task="timing", chunk_seconds=0.05, max_rounds=100, scenario=str(file))
    )
    assert "async-sgd needs a worker" in report["error"]


@pytest.mark.slow
@pytest.mark.parametrize(("peers", "tau"), [(4, 0), (4, 50)])
def test_the_report_counts_rounds_and_samples_of_the_parameter_server(peers: int, tau: int) -> None:
    """The server makes 30 updates with 16 samples each. Only these count, although the workers have computed more gradients."""
    settings = {"peers": peers, "simulate_staleness": tau, "max_rounds": 30, "batch_size": 16, "chunks": 4}
    report = simulate(config(algorithm="async-sgd", **settings))
    assert report["error"] is None
    assert report["stop_reason"] == "30 rounds are done"
    assert (report["rounds"], report["samples"]) == (30, 480)
    assert report["curve"][-1]["rounds"] == 30
    assert sum(row["rounds"] for row in report["peers"][1:]) >= 30 + tau - peers
    assert sum(row["chunks"] for row in report["peers"]) == 120
    for row in report["peers"]:
        fates = [row[f"samples{name}"] for name in ("", "_redone", "_nonfinite", "_dropped", "_abandoned")]
        assert row["samples_started"] == sum(fates)
        assert min(fates) >= 0
        assert row["finished_fraction"] <= 1
    if tau == 50:
        assert report["finished_fraction"] < 0.5


@pytest.mark.slow
def test_workers_count_their_applied_samples_except_for_the_last_replies() -> None:
    """A worker counts its samples when the server reports that it has applied them. It may miss the last report, but it must never count
    more samples than the server."""
    run = Simulation(config(algorithm="async-sgd", peers=4, simulate_staleness=5, max_rounds=40))
    run.run()
    used = run.peers[0].algorithm.samples_of_workers
    assert sum(used.values()) == 40 * 8
    for worker in (1, 2, 3):
        counted = run.peers[worker].totals.samples
        assert used[worker] - 8 <= counted <= used[worker]
        assert math.isfinite(run.peers[worker].totals.train_loss)


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(10))
def test_the_run_succeeds_if_a_refusal_overtakes_the_record_of_the_finished_server(seed: int, tmp_path: Path) -> None:
    """With jitter, a worker can learn from a refused vector that the parameter server has left, before its record arrives."""
    (scenario := tmp_path / "jitter.toml").write_text('[network]\nlatency = "1ms"\njitter = "30ms"\n')
    settings = config(algorithm="async-sgd", task="timing", peers=5, max_rounds=25, scenario=str(scenario), seed=seed)
    assert simulate(settings)["error"] is None
