"""Tests the tuning, the data, the emulated device and links, and the report of bench/language_model.py."""

import math
import subprocess
import sys
import time
from pathlib import Path
from typing import Any

import language_model
import pytest
import torch
from support import slow_links
from support.language_contenders import CONTENDERS
from support.language_report import TITLES, crossing, draw, speedup_at_end, summary, table
from support.language_runs import FAULTS, HEALTHY, UNEVEN, Cluster, waves
from support.language_tuning import tune
from support.result_file import ResultFile
from workloads.language.device import Device
from workloads.language.model import BATCH, CONTEXT, PEERS, Transformer, backward, batches, flatten, rate_and_batch


def test_the_variants_count_as_trials_and_the_best_one_gets_the_others() -> None:
    def loss_of(settings: dict[str, Any]) -> float:
        return abs(math.log(settings["lr"] / 3)) + float(settings["bits"] == 16)

    trials = tune(loss_of, [{"bits": 16}, {"bits": 8}], 1.0, 7)
    assert len(trials) == 7
    assert [settings["bits"] for settings, _ in trials].count(16) == 1
    assert trials[0][0] == {"lr": 2.83, "bits": 8}


def test_the_search_lowers_a_rate_that_diverges() -> None:
    trials = tune(lambda settings: math.inf if settings["lr"] > 1 else 1.0, [{}], 8.0, 4)
    assert trials[0] == ({"lr": 1.0}, 1.0)


def test_a_pass_lasts_in_proportion_to_its_samples_and_saves_one_snapshot_per_interval(tmp_path: Path) -> None:
    device = Device(str(tmp_path), peer=2, seed=0, step_seconds=0.1, seconds=1e6)
    model, began = Transformer(0, device.compute), time.time()
    device.learning_rate_factor()
    for _ in range(2):
        backward(model, torch.zeros(BATCH // 2, CONTEXT + 1, dtype=torch.long))
    assert time.time() - began >= 0.1
    (path,) = tmp_path.glob("snapshot-2-*")
    _, samples, vector = torch.load(path)
    assert samples == 0
    assert vector.equal(flatten(model))


def test_a_target_is_reached_at_the_first_crossing() -> None:
    points = [(0, 6.0), (10, 4.0), (20, 5.5), (30, 3.0)]
    assert crossing(points, 5.0) == 5
    assert crossing(points, 2.0) is None


def test_the_speedup_for_a_final_loss_is_interpolated_but_not_extrapolated() -> None:
    alone = {1: 5.0, 0.5: 6.0, 4: 4.0}
    assert [speedup_at_end(loss, alone) for loss in (6.5, 5.0, 4.5, 3.5)] == ["under 0.5", "1.00", "2.00", "over 4"]


def run(loss: float) -> dict[str, Any]:
    result = {"date": "2000-01-01", "losses": [loss], "mean_loss": loss, "utilization": [1, 0.8], "busy_cores": 1.23}
    return {**result, "curve": [(0, 0, 6.0), (100, 500, loss)]}


def test_the_table_ranks_the_contenders_by_their_final_loss() -> None:
    runs = {"hivemind": run(5.5), "alone": run(5.0), "grapevine": run(4.0)}
    assert table({"healthy": runs}, {0.5: 6.0, 1: 5.0, 4: 4.0}).splitlines()[3:] == [
        "| Grapevine | 50 s | 2.00 | 4.000 | 4.000 | 4.00 | 0.90 | 1.2 | 2000-01-01 |",
        "| one machine | 100 s | 1.00 | 5.000 | 5.000 | 1.00 | 0.90 | 1.2 | 2000-01-01 |",
        "| hivemind 1.1.12 | not reached |  | 5.500 | 5.500 | 0.71 | 0.90 | 1.2 | 2000-01-01 |",
    ]


def test_the_summary_has_one_column_for_all_settings_of_a_contender() -> None:
    scenarios = {UNEVEN: {"torchft-uneven": run(4.5)}, HEALTHY: {"torchft": run(4.0), "grapevine": run(5.0)}}
    head, _, *rows = (line.split(" | ") for line in summary(scenarios, {0.5: 6.0, 1: 5.0, 4: 3.0}).splitlines())
    columns = [head.index(CONTENDERS[name].title) for name in ("grapevine", "torchft")]
    assert [[row[column] for column in columns] for row in rows] == [["", "1.41"], ["1.00", "2.00"]]


def test_a_run_of_grapevine_counts_only_with_the_rate_of_one_machine(tmp_path: Path) -> None:
    file = ResultFile(tmp_path / "runs.json", {})
    file.runs["trials: alone, 10 steps"] = {"trials": [[{"lr": 1.0}, 4.0], [{"lr": 2.0}, 5.0]]}
    file.runs |= {"grapevine, healthy": {"settings": {"lr": 1.0}}, "grapevine, faults": {"settings": {"lr": 2.0}}}
    assert language_model.has_run(file, "grapevine", HEALTHY, 10)
    assert not language_model.has_run(file, "grapevine", FAULTS, 10)


def test_the_slow_peers_of_torchft_keep_pace_and_the_oracle_has_their_samples() -> None:
    cluster = Cluster("", CONTENDERS["torchft-uneven"], {}, UNEVEN, 0, 1.0)
    sizes = [rate_and_batch(peer, 1.0, 0.5)[1] for peer in range(PEERS)]
    assert sizes[0] == BATCH > sizes[1]
    assert len({size * cluster.step_seconds(peer) for peer, size in enumerate(sizes)}) == 1
    assert getattr(CONTENDERS["oracle-uneven"], "variants", None) == ({"batch_size": sum(sizes)},)


@pytest.mark.slow
def test_the_legend_has_each_contender_once(tmp_path: Path) -> None:
    draw(
        {scenario: {name: run(5.0) for name in CONTENDERS} for scenario in TITLES}, 100, path := tmp_path / "losses.svg"
    )
    assert [path.read_text().count(f"<!-- {each.title} -->") for each in CONTENDERS.values()] == [1] * len(CONTENDERS)


def test_a_non_iid_shard_is_a_quarter_of_the_text(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("workloads.language.model.windows", lambda: (torch.arange(10 * PEERS), None))
    assert sorted(torch.cat(list(batches(0, 2, is_iid=False))).tolist()) == list(range(20, 30))
    assert sorted(torch.cat(list(batches(0, 2))).tolist()) != list(range(20, 30))


def test_a_run_joins_the_first_wave_that_has_room() -> None:
    names = "grapevine", "hivemind", "alone"
    clusters = [Cluster(name, CONTENDERS[name], {}, HEALTHY, 0, 1.0) for name in names]
    assert [[each.name for each in wave] for wave in waves(clusters, 0.7)] == [["grapevine", "alone"], ["hivemind"]]


@pytest.mark.slow
@pytest.mark.processes
@pytest.mark.skipif(not slow_links.is_possible(), reason="needs root and iproute2")
def test_distant_hosts_need_a_round_trip_to_refuse_a_connection() -> None:
    code = f"""
import errno, socket, time
deadline = time.monotonic() + 60
while socket.socket().connect_ex(("{slow_links.address(1)}", 7000)) != errno.ECONNREFUSED:
    assert time.monotonic() < deadline
began = time.monotonic()
assert socket.socket().connect_ex(("{slow_links.address(1)}", 7000)) == errno.ECONNREFUSED
print(time.monotonic() - began)
"""
    with slow_links.hosts(2, 10, round_trip=0.2) as (first, _):
        assert float(subprocess.check_output([*first, sys.executable, "-S", "-c", code], timeout=90)) > 0.19
