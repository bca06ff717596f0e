"""Tests the tables of `grapevine compare`: medians and speed-ups over several runs are compared with values that were calculated by hand.
Also tests the CSV and JSON files."""

import csv
import io
import json
import math
from pathlib import Path
from typing import Any

import pytest
from rich.console import Console

from grapevine.compare.cells import CellResult
from grapevine.compare.tables import (
    COLUMNS,
    format_number,
    median_run,
    remarks,
    results_table,
    row,
    summarise,
    write_csv,
    write_json,
)
from tests.compare.example_results import example


def example_results() -> list[CellResult]:
    """Return the results of three runs for each of two closing policies. With `barrier`, the runs need 30, 40 and 50 s to reach the target
    loss. With `first`, they need 9, 10 and 20 s."""
    return [
        *[example(closing="barrier", seed=i, seconds=s) for i, s in enumerate((50.0, 30.0, 40.0))],
        *[example(closing="first", seed=i, seconds=s) for i, s in enumerate((10.0, 20.0, 9.0))],
    ]


def printed(results: list[CellResult]) -> str:
    console = Console(file=io.StringIO(), width=140)
    console.print(results_table(results))
    return console.file.getvalue()  # type: ignore[attr-defined, no-any-return]


def test_speed_up_is_the_ratio_of_the_medians_over_seeds() -> None:
    barrier, first = summarise(example_results())
    assert (barrier.seconds, barrier.least, barrier.most, barrier.speed_up) == (40.0, 30.0, 50.0, 1.0)
    assert (first.seconds, first.least, first.most, first.speed_up, first.at_least) == (10.0, 9.0, 20.0, 4.0, False)
    assert first.rate == 100.0
    assert first.rate_gain == pytest.approx(4.0)
    assert first.share_of_ceiling == pytest.approx(0.5)


def test_the_reference_is_barrier_with_the_same_algorithm_and_scenario() -> None:
    results = [
        example(algorithm=a, scenario=s, closing=c, seconds=t)
        for s, a, c, t in (
            ("none", "dpsgd", "barrier", 10.0),
            ("none", "dpsgd", "first", 5.0),
            ("none", "matcha", "first", 5.0),
            ("one-4x", "dpsgd", "barrier", 40.0),
            ("one-4x", "dpsgd", "first", 5.0),
        )
    ]
    assert [entry.speed_up for entry in summarise(results)] == [1.0, 2.0, None, 1.0, 8.0]


def test_a_run_that_missed_the_target_counts_as_infinitely_long() -> None:
    two_of_three = [example(seed=i, seconds=s) for i, s in enumerate((10.0, None, 30.0))]
    (entry,) = summarise(two_of_three)
    assert (entry.seconds, entry.reached, entry.most) == (30.0, 2, None)
    assert "2 of 3 seeds, from 10.0" in printed(two_of_three)
    one_of_two = [example(seed=i, seconds=s) for i, s in enumerate((10.0, None))]
    assert summarise(one_of_two)[0].seconds is None
    assert "not reached" in printed(one_of_two)


def test_if_only_the_barrier_missed_the_target_the_speed_up_is_a_lower_bound() -> None:
    results = [example(closing="barrier", seconds=None), example(closing="first", seconds=10.0)]
    entry = summarise(results)[1]
    assert (entry.speed_up, entry.at_least) == (5.0, True)
    assert "> 5.00×" in printed(results)
    late = [example(closing="barrier", seconds=None), example(closing="first", seconds=60.0)]
    assert summarise(late)[1].speed_up is None


def test_missing_values_stay_none() -> None:
    nothing: dict[str, Any] = dict.fromkeys(("test_accuracy", "idle_fraction", "bytes_sent", "samples", "train_loss"))
    entry = summarise([example(seconds=None, error="peer 1 died", peers=[], curve=[], **nothing)])[0]
    assert (entry.failed, entry.test_accuracy, entry.idle_fraction, entry.speed_up) == (1, None, None, None)


def test_the_median_seed_is_the_lower_median() -> None:
    runs = [example(seed=i, seconds=s) for i, s in enumerate((30.0, None, 10.0, 20.0))]
    assert median_run(runs).cell.seed == 3


def test_markup_in_names_is_printed_unchanged() -> None:
    assert "[red]odd[/nope]" in printed([example(scenario="[red]odd[/nope]")])


def test_csv_and_json_have_the_same_row_for_each_run(tmp_path: Path) -> None:
    results = [*example_results(), example(scenario='a,"b"\nc', seconds=None, train_loss=math.nan)]
    rows = [row(result) for result in results]
    write_csv(rows, tmp_path / "results.csv")
    write_json(rows, summarise(results), tmp_path / "results.json")
    with (tmp_path / "results.csv").open(newline="") as file:
        read = list(csv.DictReader(file))
    content = json.loads((tmp_path / "results.json").read_text())
    assert len(read) == len(content["rows"]) == 7
    assert tuple(read[0]) == tuple(content["rows"][0]) == COLUMNS
    assert read == [{name: "" if v is None else str(v) for name, v in entry.items()} for entry in content["rows"]]
    assert content["rows"][-1]["train_loss"] is None
    assert len(content["summaries"]) == 3


@pytest.mark.parametrize("name", ["=1+1", "+1", "-A1", "@SUM(A1)", "\t=1", "'=1", "a\r=1", 'a,"b"\n=1', "plain"])
def test_a_name_in_the_csv_file_is_no_formula_and_can_be_read_back(name: str, tmp_path: Path) -> None:
    write_csv([{"scenario": name, "train_loss": -1.5, name: name}], tmp_path / "results.csv")
    with (tmp_path / "results.csv").open(newline="") as file:
        header, cells = csv.reader(file)
    for cell in (header[-1], cells[0], cells[-1]):
        assert cell[0] in "'ap"
        assert cell.removeprefix("'") == name
    assert cells[header.index("train_loss")] == "-1.5"


def test_the_metrics_of_the_task_are_columns_of_the_csv_file(tmp_path: Path) -> None:
    results = [example(metrics={"recall": 0.75}), example(seed=1)]
    write_csv([row(result) for result in results], tmp_path / "results.csv")
    with (tmp_path / "results.csv").open(newline="") as file:
        assert [entry["metric recall"] for entry in csv.DictReader(file)] == ["0.75", ""]


def test_numbers_have_no_exponent() -> None:
    assert [format_number(x) for x in (0.123, 9.876, 56.78, 1234.5)] == ["0.12", "9.88", "56.8", "1,234"]


def test_remarks_below_the_table() -> None:
    """The report explains two things that could mislead. First, a round is more work with some algorithms than with others. Second, with
    backup workers many gradients are computed in vain."""
    limited = {"peers": 4, "max_rounds": 15}
    both = [
        example(algorithm="async-sgd", closing="none", seconds=None, config=limited),
        example(seconds=None, config=limited),
    ]
    (remark,) = remarks(both, summarise(both))
    assert remark.startswith(
        "--max-rounds 15 is not the same amount of work for all algorithms. With async-sgd, a round is one gradient"
    )
    assert remarks(both[:1], summarise(both[:1])) == remarks(example_results(), summarise(example_results())) == []
    costs: dict[str, Any] = {"wasted_fraction": 0.25, "sample_skew": 4 / 3, "least_share": 0.0}
    backups = [example(algorithm="sync-sgd", closing="barrier", **costs)]
    (remark,) = remarks(backups, summarise(backups))
    assert remark == (
        "sync-sgd barrier in scenario none: 25.0% of all gradients were dropped. "
        "The data of a peer has 0.00 to 1.33 times the weight of an equal share."
    )
    assert {name: row(backups[0])[name] for name in costs} == costs
    assert costs.keys() <= set(COLUMNS)


def test_a_metric_of_the_task_is_a_column_without_percent_signs() -> None:
    results = [example(closing=closing, metrics={"BLEU": 2.5}) for closing in ("barrier", "first")]
    table = results_table(results)
    column = next(column for column in table.columns if column.header == "BLEU")
    assert [str(cell) for cell in column.cells if str(cell)] == ["2.5", "2.5"]


def test_a_run_without_a_target_has_not_missed_one() -> None:
    assert "no target" in printed([example(seconds=None, config={"target_loss": None})])
