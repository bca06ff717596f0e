"""Tests `grapevine compare --tune-lr` and `--alone`, and that all parts of a report show the same time to the target."""

import json
import math
import re
from collections.abc import Callable, Sequence
from dataclasses import replace
from pathlib import Path

import pytest

from grapevine.compare import plots
from grapevine.compare.baseline import train_alone
from grapevine.compare.cells import ALONE, Cell, CellResult, matrix
from grapevine.compare.report_page import headline
from grapevine.compare.run import config_of, run_cells
from grapevine.compare.tables import remarks, summarise
from grapevine.compare.tuning import MAX_RATES, at_best_rates, run_and_tune, unfinished_searches
from grapevine.options.config import validated
from grapevine.sim.simulate import simulate
from tests.compare.example_results import example
from tests.compare.test_tables import printed
from tests.conftest import Grapevine


def tuned(outcome: Callable[[Cell, float], CellResult]) -> list[CellResult]:
    """Tune two methods from the rate 1. `outcome` returns the result of a run at a rate."""

    def run(cells: Sequence[Cell]) -> list[CellResult]:
        return [replace(outcome(cell, cell.lr or 0.0), cell=cell) for cell in cells]

    return run_and_tune(matrix(["none"], ["dpsgd"], ["barrier", "first"], 3, lr=1.0), run)


def test_each_method_gets_its_own_rate_inside_the_grid() -> None:
    best = {"barrier": 4.0, "first": 0.5}
    trials = tuned(lambda cell, lr: example(seconds=1 + abs(math.log(lr / best[cell.closing]))))
    assert [run.cell.lr for run in at_best_rates(trials)] == [4.0] * 3 + [0.5] * 3
    assert {run.cell.lr for run in trials if run.cell.closing == "first"} == {0.25, 0.5, 1, 2}
    assert len({run.cell.key for run in trials}) == len(trials) == 24
    assert unfinished_searches(trials) == []


def test_the_search_leaves_rates_at_which_most_seeds_diverge() -> None:
    def outcome(cell: Cell, lr: float) -> CellResult:
        return example(seconds=None, train_loss=math.nan) if lr > 0.25 and cell.seed else example(seconds=1 / lr)

    assert {run.cell.lr for run in at_best_rates(tuned(outcome))} == {0.25}


@pytest.mark.parametrize("good", [0.25, 8.0])
def test_the_search_does_not_stop_at_the_best_of_several_untrained_models(good: float) -> None:
    trials = tuned(lambda cell, lr: example(seconds=5.0 if lr == good else None, train_loss=1.99 if lr == 2 else 2.0))
    assert {run.cell.lr for run in at_best_rates(trials)} == {good}


def test_a_search_that_ends_at_the_edge_is_reported() -> None:
    trials = tuned(lambda cell, lr: example(seconds=None, train_loss=1 / lr))
    assert len(trials) == 6 * MAX_RATES
    assert "start again from --lr 128" in unfinished_searches(trials)[0]


@pytest.mark.parametrize(("times", "text"), [((7.0,), "7.00 s"), ((7.0, 9.0), "8.00 s")])
def test_headline_table_and_plot_show_one_time(times: tuple[float, ...], text: str) -> None:
    runs = [example(seed=i, seconds=10.0, seconds_to_target=seconds) for i, seconds in enumerate(times)]
    figure = plots.DRAW["loss-seconds"]("none", [plots._method(runs, 0)])
    assert figure is not None
    assert [label.get_text() for label in figure.axes[1].texts] == [f"dpsgd first, {text}"]
    assert figure.axes[0].dataLim.x1 == pytest.approx(max(times))
    assert text in headline(runs)
    assert text in printed(runs)


@pytest.mark.slow
def test_the_baseline_is_plain_sgd_at_the_speed_of_the_fastest_peer(tmp_path: Path) -> None:
    options = {"peers": 2, "max_rounds": 5, "chunk_seconds": 10, "eval_every": 400}
    base = validated({**options, "straggler": ("1=2x",), "partition": "sorted", "topology": "star"})
    cell = Cell("one-4x", ALONE, "none", 0)
    (real,) = run_cells([cell], base, tmp_path, simulated=False, on_result=lambda result: None)
    synchronous = simulate(validated({"peers": 2, "max_rounds": 5}))
    for report in (real.report, train_alone(config_of(cell, base), simulated=True)):
        assert (report["wall_seconds"], report["samples"]) == (5 * 8 * 10 * 2, 5 * 16)
        assert report["train_loss"] == pytest.approx(synchronous["train_loss"], rel=1e-5)


def test_a_baseline_that_diverges_ends_without_a_limit() -> None:
    config = config_of(Cell("none", ALONE, "none", 0), validated({"lr": 1e30, "target_loss": 0.1}))
    assert "lower --lr" in train_alone(config, simulated=True)["error"]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("limit", "expected"),
    [
        ({"max_samples": 96}, []),
        ({"max_rounds": 2}, ["one machine in scenario one-4x stopped at --max-rounds"]),
        ({"max_seconds": 0.2, "max_samples": 9600, "max_rounds": 100}, []),
    ],
)
def test_a_limit_that_disadvantages_a_method_is_reported(limit: dict[str, float], expected: list[str]) -> None:
    results = []
    for cell in matrix(["one-4x"], ["dpsgd", ALONE], ["barrier", "first"], 1):
        config = config_of(cell, validated({"peers": 2, "task": "tests.daemon.tasks:Linear", **limit}))
        report = train_alone(config, simulated=True) if cell.algorithm == ALONE else simulate(config)
        results.append(CellResult(cell, report, {}))
    assert [remark.partition(",")[0] for remark in remarks(results, summarise(results))] == expected


def test_tuning_needs_a_limit_beside_the_target(grapevine: Grapevine, tmp_path: Path) -> None:
    done = grapevine("compare", "--tune-lr", "--target-loss", "0.1", "--out", str(tmp_path))
    assert done.code == 2
    assert "--max-samples" in done.err


@pytest.mark.nightly
def test_the_experiment_of_the_guide_runs_and_resumes(
    grapevine: Grapevine, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """To save time, it trains the digits with two peers, one algorithm and one seed, and draws no plots."""
    monkeypatch.setattr("grapevine.compare.report_page.write_plots", lambda *_: [])
    guide = (Path(__file__).parents[2] / "docs/guides/paper.md").read_text().replace("\\\n", "")
    (command,) = re.findall(r"^grapevine (.*fashion-mnist --scenario.*)", guide, re.MULTILINE)
    command += " --task digits --peers 2 --algorithms matcha --seeds 1 --target-loss 2.1 --max-rounds 30"
    words = [*command.split(), "--out", str(tmp_path)]
    done = grapevine(*words)
    assert done.code == 0, done.err
    results = (tmp_path / "results.json").read_text()
    _, first, alone = json.loads(results)["summaries"][:3]
    assert first["speed_up_alone"] == alone["seconds"] / first["seconds"]
    rates = [row["lr"] for row in json.loads(results)["rows"] if row["algorithm"] == ALONE]
    assert min(rates) < alone["tuned_lr"] < max(rates)
    lost, *kept = (tmp_path / "cells").iterdir()
    lost.unlink()
    written = [path.stat().st_mtime_ns for path in kept]
    assert grapevine(*words, "--resume").code == 0
    assert (tmp_path / "results.json").read_text() == results
    assert [path.stat().st_mtime_ns for path in kept] == written
