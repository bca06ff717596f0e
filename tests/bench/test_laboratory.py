"""Tests bench/laboratory.py, which compares all algorithms, and writes the table with the results to docs/reference/results.md."""

from __future__ import annotations

import importlib
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest

from grapevine.gossip.algorithms import ALGORITHMS
from grapevine.options.config import choices, validated

ROOT = Path(__file__).parents[2]


@pytest.fixture
def laboratory(monkeypatch: pytest.MonkeyPatch) -> Any:
    monkeypatch.syspath_prepend(ROOT / "bench")
    return importlib.import_module("laboratory")


def test_the_table_in_the_documentation_matches_the_results_and_has_all_algorithms() -> None:
    script = [sys.executable, "bench/laboratory.py", "--check"]
    done = subprocess.run(script, cwd=ROOT, capture_output=True, text=True, timeout=150, check=False)
    assert done.returncode == 0, done.stderr


def test_an_algorithm_without_a_row_is_an_error(laboratory: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    assert set(choices("algorithm")) == set(ALGORITHMS)
    rows = {name: row for name, row in laboratory.ROWS.items() if row["algorithm"] != "choco-sgd"}
    monkeypatch.setattr(laboratory, "ROWS", rows)
    assert laboratory.check({}) == "bench/laboratory.py has no row for choco-sgd"


def test_an_outdated_table_in_the_documentation_is_an_error(laboratory: Any) -> None:
    runs, _ = example_runs(laboratory)
    assert "does not match the results" in laboratory.check(runs)


def test_every_row_is_a_valid_config(laboratory: Any) -> None:
    for row in laboratory.ROWS:
        for partition in laboratory.PARTITIONS:
            config = validated(laboratory.settings(row, partition, 0.1))
            assert config.chunks * config.chunk_seconds == pytest.approx(laboratory.BATCH_SECONDS)


def example_runs(laboratory: Any) -> tuple[dict[str, Any], str]:
    """Return example results: three runs of two algorithms in each scenario, in the format of the result file. Also return the name of the
    partition (how the data is divided).

    In scenario number i, counted from 1, the runs of dpsgd need i, 2 i and 3 i seconds to reach the target. The runs of matcha need 1
    second. But in the first scenario only one of the three runs of matcha reaches the target, and in the second scenario only two."""
    partition = "iid"
    runs: dict[str, Any] = {}
    for row in ("dpsgd", "matcha"):
        tried = [{"lr": lr, "seconds_to_target": s, "train_loss": 0.3} for lr, s in ((0.1, 10.5), (0.2, 10), (0.4, 12))]
        runs[laboratory.sweep_key(row, partition)] = {"tried": tried}
        for index, scenario in enumerate(laboratory.SCENARIOS):
            for seed in range(3):
                seconds: float | None = (seed + 1.0) * (index + 1)
                if row == "matcha":
                    seconds = 1.0 if seed <= index else None
                runs[laboratory.run_key(row, partition, scenario, seed)] = {
                    "seconds_to_target": seconds,
                    "test_accuracy": 0.9 if row == "dpsgd" else 0.95,
                    "worst_peer_test_accuracy": 0.8 - index / 100,
                    "bytes_sent": 80e6 if row == "dpsgd" else 40e6,
                }
    return runs, partition


def test_a_table_shows_medians_and_missed_targets_and_marks_the_best_values(laboratory: Any) -> None:
    runs, partition = example_runs(laboratory)
    _, _, first, second = laboratory.table(runs, partition)
    cells = [cell.strip() for cell in first.strip("|").split("|")]
    assert cells[:5] == ["dpsgd", "0.1", "**2.0**", "4.0", "6.0"]
    mean = 2 * 362880 ** (1 / 9)  # the geometric mean of 2, 4, ... 18
    assert cells[-4:] == [f"**{mean:.1f}**", "90.0", "**72.0**", "10.0"]
    cells = [cell.strip() for cell in second.strip("|").split("|")]
    assert cells[:5] == ["matcha", "0.1", "- (1 of 3)", "**1.0 (2 of 3)**", "**1.0**"]
    assert cells[-4:] == ["-", "**95.0**", "**72.0**", "**5.0**"]


def test_the_number_of_seeds_is_reported(laboratory: Any) -> None:
    runs, partition = example_runs(laboratory)
    assert laboratory.seeds_sentence(runs) == "Medians are over 3 seeds."
    for row in ("dpsgd", "matcha"):
        del runs[laboratory.run_key(row, partition, "wan", 2)]
    others = ", ".join(scenario for scenario in laboratory.SCENARIOS if scenario != "wan")
    assert laboratory.seeds_sentence(runs) == f"Medians are over 3 seeds ({others}), 2 seeds (wan)."


def test_rows_without_runs_are_listed_below_the_table(laboratory: Any) -> None:
    runs, _ = example_runs(laboratory)
    missing = next(line for line in laboratory.all_tables(runs).splitlines() if line.startswith("Not run yet: "))
    assert "choco-sgd" in missing
    assert "matcha," not in missing


def test_the_smallest_learning_rate_within_ten_percent_of_the_best_time_is_chosen(laboratory: Any) -> None:
    runs, partition = example_runs(laboratory)
    assert laboratory.chosen_lr(runs, "dpsgd", partition) == 0.1
    tried = [
        {"lr": lr, "seconds_to_target": None, "train_loss": loss} for lr, loss in ((0.1, 0.9), (0.2, 0.7), (0.4, None))
    ]
    runs[laboratory.sweep_key("dpsgd", partition)] = {"tried": tried}
    assert laboratory.chosen_lr(runs, "dpsgd", partition) == 0.2
