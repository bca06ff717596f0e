"""Tests the metrics that real peers export for Prometheus. The peers run in one event loop."""

import asyncio
import logging
import math
import sys
import threading
import time
from collections import defaultdict
from collections.abc import Callable

import pytest
import torch
from prometheus_client import generate_latest

from grapevine.gossip.core.round import RoundReport
from grapevine.monitoring.metrics import METRICS, SECTIONS
from grapevine.monitoring.prometheus_metrics import EVERY_SECONDS, LoopLag, PeerMetrics
from grapevine.tasks.peer import TaskPeer
from grapevine.training.chunks.trainer import Trainer
from grapevine.training.evaluate import Cancelled, Evaluator
from grapevine.training.loading import load_task
from grapevine.training.model.replica import Replica
from tests.daemon.rig import TASK, Rig, config
from tests.transport.memory import MemoryNetwork
from tests.virtual.trainer import in_virtual_time

Samples = dict[str, dict[tuple[str, ...], float]]


def scrape(metrics: PeerMetrics) -> Samples:
    """Return what Prometheus would read: name -> label values -> value. The labels `run` and `peer`, which all metrics have, are left
    out."""
    found: Samples = defaultdict(dict)
    for family in metrics.registry.collect():
        for sample in family.samples:
            run, peer, *labels = sample.labels.items()
            assert run[0] == "run", sample
            assert peer[0] == "peer", sample
            key = tuple(value for _, value in labels)
            assert key not in found[sample.name], f"{sample} is a duplicate"
            found[sample.name][key] = sample.value
    return found


def kept_reports(peer: TaskPeer) -> list[RoundReport]:
    """Return a list to which the report of each later round of this peer is added."""
    reports: list[RoundReport] = []
    counted = peer.metrics.round

    def keep(report: RoundReport) -> None:
        counted(report)
        reports.append(report)

    peer.metrics.round = keep  # type: ignore[method-assign]
    return reports


async def test_a_counter_does_not_fall_with_its_source() -> None:
    peer = TaskPeer(config(), 0, MemoryNetwork().transport_of)
    exported = []
    for samples in (5, 3, 8):
        peer.runner.totals.samples = samples
        exported.append(scrape(peer.metrics)["grapevine_samples_total"]["applied",])
    await peer.close()
    assert exported == [5, 5, 8]


async def run_until(rig: Rig, condition: Callable[[Samples], bool]) -> None:
    """Run the peers until the metrics of peer 0 meet a condition."""
    running = asyncio.create_task(rig.run())
    while not running.done():
        await asyncio.wait([running], timeout=0.05)
        if condition(scrape(rig.peers[0].metrics)):
            for peer in rig.peers:
                peer.request_stop("the test is over")
            break
    assert {summary.stop_reason for summary in await running} >= {"asked: the test is over"}


@pytest.mark.slow
async def test_every_declared_metric_is_exported() -> None:
    rig = Rig(
        config(
            algorithm="matcha",
            task="tests.daemon.tasks:Graded",
            closing="barrier",
            chunks=1,
            max_rounds=None,
            metrics_eval_every=0.01,
            chunk_seconds=0.02,
        )
    )
    rig.build()

    async def kill() -> None:
        while rig.peers[3].state != "training" or rig.peers[3].runner.totals.rounds < 5:
            await asyncio.sleep(0.002)
        rig.transports[3].kill()  # type: ignore[attr-defined]
        rig.peers[3].request_stop("the test killed it")

    killing = asyncio.create_task(kill())
    await run_until(rig, lambda page: "grapevine_eval_loss" in page and page["grapevine_round"][()] >= 15)
    await killing
    metrics = rig.peers[0].metrics
    metrics.refused("fingerprint")
    metrics.dropped("tag")
    page = scrape(metrics)
    suffixes = {"histogram": ("_bucket", "_sum", "_count"), "summary": ("_sum", "_count")}
    declared = {metric.name + suffix for metric in METRICS for suffix in suffixes.get(metric.kind, ("",))}
    declared.remove("grapevine_checkpoint_age_seconds")  # test_health.py reads it
    declared.remove("grapevine_best_metric")  # test_validation.py reads it
    declared.remove("grapevine_eval_metric")  # this task measures accuracy, and has no metric of its own
    declared -= {metric.name for metric in SECTIONS["Scripts"]}  # tests/scripts/test_watching.py reads them
    assert {name for name in page if not name.startswith("process_")} == declared
    assert sys.platform != "linux" or page["process_cpu_seconds_total"][()] > 0
    assert sum(page["grapevine_neighbor_missed_payloads_total"].values()) >= 1
    assert page["grapevine_peers"]["suspect",] >= 1, (
        "peer 3, and a peer that can't be reached when another one has left"
    )
    assert sum(page["grapevine_peers"].values()) == 4
    assert all(
        sum(page[name].values()) == 1 for name in ("grapevine_state", "grapevine_build_info", "grapevine_run_info")
    )
    assert sum(page["grapevine_neighbor_state"].values()) in (2, 3)  # the ring may have closed around peer 3


@pytest.mark.slow
@pytest.mark.parametrize(
    "options",
    [
        {"algorithm": "dpsgd", "closing": "barrier", "wire_dtype": "int8"},
        {"algorithm": "dpsgd", "closing": "first", "in_flight": "drain"},
        {"algorithm": "matcha", "closing": "quorum", "in_flight": "redo"},
        {"algorithm": "ring-all-reduce", "closing": "first", "local_steps": 2},
        {"algorithm": "sync-sgd", "closing": "first"},
        {"algorithm": "async-sgd"},
        {"algorithm": "ad-psgd", "topology": "complete"},
    ],
    ids=lambda options: "-".join(map(str, options.values())),
)
@in_virtual_time
async def test_the_parts_of_a_round_do_not_overlap_and_add_up_to_wall_time(options: dict[str, object]) -> None:
    rig = Rig(config(max_rounds=8, chunks=2, chunk_seconds=0.004, straggler=("3=3x",), **options))
    rig.build()
    reports = [kept_reports(peer) for peer in rig.peers]
    await rig.run()
    for peer, seen in zip(rig.peers, reports, strict=True):
        until = 0.0
        for report in seen:
            began, total, computing, accumulating, exchanging, mixing = report.timing
            assert began >= until - 1e-9
            until = began + total
            assert min(computing, accumulating - computing, exchanging, mixing) >= -1e-9
            assert accumulating + exchanging + mixing <= total + 1e-9
        page = scrape(peer.metrics)
        activities = page["grapevine_activity_seconds_total"]
        assert set(activities) == {("computing",), ("waiting",), ("exchanging",), ("mixing",), ("other",)}
        wall = page["grapevine_training_seconds_total"][()]
        assert sum(activities.values()) == pytest.approx(until)
        # No report contains the time of the last round, which was cancelled.
        assert until - 0.01 <= wall <= until + 0.1
        trained = page["grapevine_trainer_seconds_total"]
        if peer.peer == 0 and not peer.parts.algorithm.has_rounds and peer.parts.algorithm.has_parameter_server:
            assert sum(trained.values()) == 0
            assert not page["grapevine_idle_ratio"], "this peer has no trainer"
            continue
        # Both times begin with the training. The trainer stops shortly after the end of the training.
        assert sum(trained.values()) == pytest.approx(wall, abs=0.1)
        assert page["grapevine_idle_ratio"][()] == pytest.approx(trained["idle",] / sum(trained.values()))


@pytest.mark.slow
@pytest.mark.parametrize("algorithm", ["dpsgd", "ring-all-reduce"])
@in_virtual_time
async def test_under_a_barrier_all_peers_wait_for_the_straggler(algorithm: str) -> None:
    slow = {"chunks": 1, "chunk_seconds": 0.016, "straggler": ("3=9x",)}
    rig = Rig(config(algorithm=algorithm, closing="barrier", max_rounds=6, **slow))
    await rig.run()
    for peer in rig.peers[:3]:
        page = scrape(peer.metrics)
        waited, activities = page["grapevine_waited_seconds_total"], page["grapevine_activity_seconds_total"]
        for activity in ("waiting", "exchanging"):
            by_peer = {j: seconds for (j, of), seconds in waited.items() if of == activity}
            assert set(by_peer) <= {"0", "1", "2", "3"} - {str(peer.peer)}
            assert sum(by_peer.values()) == pytest.approx(activities[activity,], rel=0.1, abs=0.03)
        assert waited["3", "waiting"] > 0.7 * activities["waiting",] > 0
        assert page["grapevine_rounds_closed_first_total"].get(("3",), 0) <= 2
    straggler = scrape(rig.peers[3].metrics)["grapevine_activity_seconds_total"]
    assert straggler["waiting",] < 0.25 * straggler["computing",]


@pytest.mark.slow
@in_virtual_time
async def test_the_fastest_peer_closes_rounds_first_and_each_chunk_is_counted_once() -> None:
    rig = Rig(config(closing="first", max_rounds=16, chunk_seconds=0.003, straggler=("all=10x", "1=0.1x")))
    summaries = await rig.run()
    for peer, summary in zip(rig.peers, summaries, strict=True):
        page = scrape(peer.metrics)
        first = page["grapevine_rounds_closed_first_total"]
        assert sum(first.values()) == sum(page["grapevine_rounds_total"].values()) == 16
        assert first["1",] > 8
        neighbors = {str(j) for j in peer.parts.schedule.links(0, peer.peer)}
        assert {j for (j,) in first} >= {*neighbors, str(peer.peer)}, (
            "all are exported from the start, with the value 0"
        )
        assert {j for j, activity in page["grapevine_waited_seconds_total"] if activity == "waiting"} >= neighbors
        fates = page["grapevine_chunks_total"]
        assert set(fates) == {("finished",), ("carried",), ("redone",), ("nonfinite",)}
        assert fates["finished",] + fates["carried",] >= summary.chunks
        assert page["grapevine_samples_total"]["applied",] == summary.samples
        assert page["grapevine_staleness_updates_count"][()] == summary.chunks
        assert page["grapevine_staleness_updates_bucket"]["0.0",] == summary.staleness.get("0", 0)
    assert scrape(rig.peers[0].metrics)["grapevine_chunks_total"]["carried",] > 0


@pytest.mark.slow
async def test_a_chunk_with_nan_gradients_is_dropped_and_counted() -> None:
    rig = Rig(config(task="tests.daemon.tasks:Poisoned", max_rounds=12))
    summaries = await rig.run()
    for peer, summary in zip(rig.peers, summaries, strict=True):
        assert torch.isfinite(peer.runner.master.params).all()
        page = scrape(peer.metrics)
        assert page["grapevine_chunks_total"]["nonfinite",] * 2 == summary.samples_nonfinite
        assert page["grapevine_samples_total"]["nonfinite",] == summary.samples_nonfinite
    assert sum(summary.samples_nonfinite for summary in summaries) > 0


async def test_a_scrape_takes_no_lock() -> None:
    """Prometheus must receive the metrics while the trainer and the optimizer hold their locks. So a scrape never waits for the
    training."""
    rig = Rig(config(peers=2, max_rounds=2))
    await rig.run()
    peer, pages = rig.peers[0], list[bytes]()
    assert isinstance(peer.parts.trainer, Trainer)
    with peer.parts.trainer._condition, peer.runner.master.lock:
        scrape = threading.Thread(target=lambda: pages.append(generate_latest(peer.metrics.registry)), daemon=True)
        scrape.start()
        scrape.join(10)
    assert pages
    assert b'grapevine_round{peer="0",run="grapevine"} 2.0\n' in pages[0]


def test_a_label_never_contains_text_from_another_peer() -> None:
    metrics = PeerMetrics("run", 0, ("--lr",))
    for field in ("--lr", "fingerprint", *(f"junk {i}" for i in range(1000))):
        metrics.refused(field)
    refused = {labels: number for labels, number in scrape(metrics)["grapevine_refused_links_total"].items() if number}
    assert refused == {("--lr",): 1, ("fingerprint",): 1, ("other",): 1000}


def test_all_counters_are_exported_from_the_start() -> None:
    """If a counter first appears with value 1, Prometheus does not see an increase. So it must be exported with value 0 before."""
    metrics = PeerMetrics("run", 0)
    metrics.neighbor(3)
    page = scrape(metrics)
    for name, labels in (
        ("grapevine_refused_links_total", ("other",)),
        ("grapevine_dropped_messages_total", ("tag",)),
        ("grapevine_closed_words_total", ("stale",)),
        ("grapevine_neighbor_missed_payloads_total", ("3", "deadline")),
    ):
        assert page[name][labels] == 0


async def test_the_lag_of_the_event_loop_is_measured() -> None:
    late: list[float] = []
    lag = LoopLag(late.append)
    lag.start()
    time.sleep(3 * EVERY_SECONDS)  # noqa: ASYNC251
    await asyncio.sleep(0.02)
    assert late[0] >= 1.9 * EVERY_SECONDS
    lag.stop()
    seen = len(late)
    await asyncio.sleep(1.5 * EVERY_SECONDS)
    assert len(late) == seen


# evaluation


def test_an_evaluation_is_loss_and_accuracy_on_the_test_set() -> None:
    task = load_task("digits")
    evaluator = Evaluator(Replica(task, seed=3))
    vector = torch.randn(evaluator._replica.model.vector.numel(), generator=torch.Generator().manual_seed(1)) * 0.1
    result = evaluator.evaluate(vector)
    assert result.accuracy == pytest.approx(evaluator.test(vector)[1])
    inputs, targets = task.test_data().tensors  # type: ignore[attr-defined]
    evaluator._replica.model.load(vector)
    with torch.no_grad():
        assert result.loss == pytest.approx(task.loss(evaluator._replica.module(inputs), targets).item(), rel=1e-5)
    with pytest.raises(Cancelled):
        evaluator.evaluate(vector, lambda: True)
    linear = Evaluator(Replica(load_task(TASK), seed=3))
    without = linear.evaluate(torch.zeros(linear._replica.model.vector.numel()))
    assert without.accuracy is None
    # The test set of this task is its training set.
    assert without.loss == pytest.approx(linear.loss(torch.zeros(7)), rel=1e-6)


@pytest.mark.slow
async def test_a_peer_evaluates_its_own_model_if_it_is_configured_to() -> None:
    rig = Rig(
        config(task="tests.daemon.tasks:Graded", peers=2, chunks=1, max_rounds=None, chunk_seconds=0.025, eval_steps=0)
    )
    rig.configs[0] = rig.config.model_copy(update={"metrics_eval_every": 0.01})
    await run_until(rig, lambda page: any(page.get("grapevine_eval_round", {}).values()))
    page = scrape(rig.peers[0].metrics)
    assert page["grapevine_evaluation_seconds_count"][()] >= 1
    assert 1 <= page["grapevine_eval_round"][()] <= rig.peers[0].runner.totals.rounds
    assert 0 <= page["grapevine_eval_accuracy_ratio"][()] <= 1
    assert page["grapevine_eval_loss"][()] > 0
    assert page["grapevine_evaluated_model"] == {("replica",): 1}
    assert not any(name.startswith("grapevine_eval_") for name in scrape(rig.peers[1].metrics))


@pytest.mark.slow
async def test_training_continues_if_the_evaluation_fails(caplog: pytest.LogCaptureFixture) -> None:
    rig = Rig(config(task="tests.daemon.tasks:NotEvaluable", peers=2, max_rounds=None, metrics_eval_every=0.001))
    later_rounds: set[float] = set()

    def has_continued(page: Samples) -> bool:
        if (
            caplog.text.count("without validation: the task failed in a validation: ArithmeticError: no evaluation")
            >= 2
        ):
            later_rounds.add(page["grapevine_round"][()])
        return len(later_rounds) >= 3 and "grapevine_train_loss" in page

    with caplog.at_level(logging.ERROR):
        await run_until(rig, has_continued)
    page = scrape(rig.peers[0].metrics)
    assert page["grapevine_evaluation_seconds_count"] == {(): 0}
    assert "grapevine_eval_loss" not in page
    assert math.isfinite(page["grapevine_train_loss"][()])
