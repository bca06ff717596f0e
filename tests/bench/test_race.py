"""Tests bench/race.py, which compares Grapevine with other ways to train on several machines. It stores its results in a file, and the
table in the documentation must match this file."""

import json
import math
import sys
from pathlib import Path
from typing import Any

import pytest

ROOT = Path(__file__).parents[2]


@pytest.fixture
def race(monkeypatch: pytest.MonkeyPatch) -> Any:
    monkeypatch.syspath_prepend(ROOT / "bench")
    import race

    yield race
    for name in ("race", "baselines", "result_file", "results_page"):
        sys.modules.pop(name, None)


def runs(key: str, *seconds: float | None) -> dict[str, dict[str, Any]]:
    """Return the results of several runs, in the format of the result file. key: the method, the number of machines and the scenario.
    seconds: how long each run needed to reach the target, None if it missed the target."""
    made: dict[str, dict[str, Any]] = {f"lr {key}": {"lr": 0.3, "grid": {}}}
    return made | {
        f"{key} {i}": {"seconds_to_target": s, "command_seconds": (s or 600) + 5, "test_accuracy": 0.9}
        for i, s in enumerate(seconds)
    }


def test_the_table_reports_medians_and_speed_ups_over_one_machine(race: Any) -> None:
    """The shortest time in each column is bold, also if it is that of one machine alone. A run that missed the target counts as infinitely
    long."""
    results = race.Results(
        runs("alone 1 none", 60.0, 50.0, 70.0)
        | runs("dpsgd 8 none", 30.0, 20.0, 40.0)
        | runs("dpsgd 8 one-4x", 59.0, 59.0, None)
        | runs("dpsgd 8 one-10x", None, None, 30.0)
        | runs("dpsgd 7 none", 58.0, 58.0, 58.0)
    )
    assert race.table(results, 8).splitlines()[2:] == [
        "| one machine alone, PyTorch | 60 s, 1.0x (65 s) | **60 s, 1.0x** (65 s) | **60 s, 1.0x** (65 s) |",
        "| Grapevine, `dpsgd` | **30 s, 2.0x** (35 s) | **59 s, 1.0x** (64 s) | not reached |",
        "| Grapevine, `dpsgd`, without the straggler | – | **58 s, 1.0x** (63 s) | **58 s, 1.0x** (63 s) |",
    ]
    assert "| dpsgd | 8 | one-4x | 0.3 | 2 of 3 runs | 90.0% |" in race.details(results, 8)


def test_each_entry_uses_the_right_learning_rate(race: Any) -> None:
    """For each entry, `tuned_as` names the entry whose learning rate it uses. With dpsgd, the best learning rate depends on whether one
    machine is slow. So each scenario has its own rate. Blocking methods always use the best rate for equal machines. Methods that share the
    batches make the steps of one machine, with its rate."""
    entries = race.entries(race.NAMES, 8)
    tuned = {entry.key: entry.tuned_as.key for entry in entries}
    assert tuned["dpsgd 8 one-10x"] == "dpsgd 8 one-10x"
    assert tuned["ddp 8 one-10x"] == "ddp 8 none"
    assert tuned["whole-batches 7 none"] == "ddp 7 none"
    assert tuned["relay 8 one-4x"] == tuned["shared-batch 8 one-4x"] == tuned["ddp-shared 8 none"] == "alone 1 none"


def test_the_best_learning_rate_has_the_lowest_median_time(race: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    def seconds(entry: object, lr: float, seed: int, limit: float, a: object) -> float:
        taken = {0.2: 50.0, 0.3: 30.0, 0.5: (20.0, 40.0, math.inf)[seed]}.get(lr, math.inf)
        return taken if taken <= limit else math.inf

    monkeypatch.setattr(race, "virtual_seconds", seconds)
    monkeypatch.setattr(race.logging, "disable", lambda level: None)  # other tests need the log
    found = race.tune(race.Entry("ddp", 8, "none"), type("Arguments", (), {"seeds": 3}))
    assert found["lr"] == 0.3
    assert found["grid"]["0.3"] == 30.0


def test_the_documentation_has_the_table_of_the_result_file(race: Any) -> None:
    kept = json.loads((ROOT / "bench" / "results" / "race.json").read_text())
    results = race.Results(kept["runs"])
    if results.seconds(race.Entry("alone", 1, "none")) is None:
        pytest.skip("nothing is measured yet")
    peers = kept["settings"]["peers"]
    assert race.table(results, peers) in (ROOT / "docs" / "reference" / "results.md").read_text()
