"""Tests the report and the summary of a run. They must also be right if peers stop answering, or if the run fails."""

import json
import re
from collections.abc import Mapping
from dataclasses import replace
from pathlib import Path
from types import MappingProxyType
from typing import Any, ClassVar

import pytest
import torch
from rich.console import Console
from torch import Tensor

from grapevine.members.validation import Validation
from grapevine.monitoring.report.observation import Observation
from grapevine.monitoring.report.report import SIZES, Run, make_report, write_report
from grapevine.monitoring.terminal.live import advice, summary
from grapevine.options.config import validated
from grapevine.system.exit_codes import ExitCode
from grapevine.system.output import OutputFile
from grapevine.tasks.launch.launcher import Launcher
from grapevine.tasks.launch.up import _final_error

DOCUMENTED = (Path(__file__).parents[3] / "docs" / "reference" / "report.md").read_text()
SUMMARY = {
    "peer": 1,
    "seconds": 2.0,
    "round": 7,
    "rounds": 7,
    "chunks": 40,
    "samples": 80,
    "weight": 10.0,
    "samples_started": 80,
    "samples_dropped": 0,
    "rounds_dropped": 0,
    "samples_redone": 0,
    "samples_nonfinite": 0,
    "train_loss": 0.5,
    "seconds_computing": 1.5,
    "seconds_idle": 0.5,
    "max_staleness": 1,
    "rounds_by_reason": {"quota": 7},
    "edges_lost": {"link_down": 1},
    "bytes_sent": 1000,
    "samples_of_workers": {},
}


class SumOfModel:
    """Takes the place of the object that evaluates models. The loss of a model is simply the sum of its elements. error: an exception that
    each evaluation raises, as if the code of the task had failed."""

    def __init__(self, error: Exception | None = None) -> None:
        self._error = error

    sizes: ClassVar = dict.fromkeys(SIZES, 96)

    def loss(self, vector: Tensor, cancelled: object = None) -> float:
        if self._error is not None:
            raise self._error
        return float(vector.sum())

    def test(self, vector: Tensor, cancelled: object = None) -> tuple[float, float | None]:
        return self.loss(vector) + 1, self.loss(vector) / 100

    def metrics(self, vector: Tensor, cancelled: object = None) -> dict[str, float]:
        return {}


def test_a_run_without_any_summary_is_an_error() -> None:
    fatal = _final_error(Launcher(validated({})))
    assert fatal is not None
    assert (fatal.code, fatal.message) == (ExitCode.LOST, "no peer reported how it ended")


def run(
    error: str | None,
    summaries: list[dict[str, Any]],
    models: dict[int, Tensor],
    lost: Mapping[int, str] = MappingProxyType({}),
) -> Run:
    curve = [Observation(0.1, 1.0, 2.0, 0.0, 10)]
    return Run(validated({}), error, None, 3.0, 1.0, error or "as asked", curve, summaries, models, lost)


def summary_text(report: dict[str, Any]) -> str:
    console = Console(record=True, width=100, quiet=True)
    with console.capture() as captured:
        console.quiet = False
        console.print(summary(report, None))
    return captured.get()


def test_a_failed_run_without_summaries_has_a_valid_report(tmp_path: Path) -> None:
    evaluator: Any = SumOfModel()
    report = make_report(run("peer 2 died", [], {0: torch.ones(2), 2: 3 * torch.ones(2)}), evaluator)
    with OutputFile("--report", tmp_path / "r.json") as file:
        write_report(report, file)
    read = json.loads((tmp_path / "r.json").read_text())
    assert (read["error"], read["peers"], read["train_loss"], read["consensus_distance"]) == (
        "peer 2 died",
        [],
        4.0,
        2**0.5,
    )
    assert [read[name] for name in ("rounds", "samples", "idle_fraction", "bytes_sent", "max_staleness")] == [None] * 5
    assert len(read["curve"]) == 1
    for name in read:
        assert f"`{name}`" in DOCUMENTED, name
    text = summary_text(report)
    assert "4.0000" in text
    assert "samples" not in text


@pytest.mark.parametrize(
    ("number", "expected"),
    [
        (0, []),
        (1, ["peers lost 1 of 8 peer 0: killed by signal 9"]),
        (3, ["peers lost 3 of 8 peer 0: killed by signal 9", "peer 1: the task failed", "peer 2: killed by signal 9"]),
        (
            4,
            [
                "peers lost 4 of 8 peer 0: killed by signal 9",
                "peer 1: the task failed",
                "peer 2: killed by signal 9",
                "and 1 other",
            ],
        ),
        (
            5,
            [
                "peers lost 5 of 8 peer 0: killed by signal 9",
                "peer 1: the task failed",
                "peer 2: killed by signal 9",
                "and 2 others",
            ],
        ),
    ],
)
def test_the_summary_lists_lost_peers_with_the_reasons(number: int, expected: list[str]) -> None:
    evaluator: Any = SumOfModel()
    reasons = {peer: "peer 1: the task failed" if peer == 1 else "killed by signal 9" for peer in range(number)}
    report = make_report(run(None, [SUMMARY], {1: torch.ones(2)}, reasons), evaluator)
    assert report["peers_lost"] == number
    assert report["lost"] == {str(peer): reason for peer, reason in reasons.items()}
    lines = [" ".join(line.strip("│ \n").split()) for line in summary_text(report).splitlines()]
    assert [line for line in lines if re.search(r"lost|^peer \d|^and", line)] == expected


def test_a_run_that_fails_before_the_first_evaluation_has_a_report_and_a_summary() -> None:
    evaluator: Any = SumOfModel()
    report = make_report(run("all is lost", [], {}), evaluator)
    assert (report["train_loss"], report["test_accuracy"], report["consensus_distance"]) == (None, None, None)
    assert "wall time" in summary_text(report)


def test_a_peer_that_missed_the_last_evaluation_has_no_loss_in_the_report() -> None:
    evaluator: Any = SumOfModel()
    report = make_report(run(None, [SUMMARY, {**SUMMARY, "peer": 0}], {0: torch.ones(2)}), evaluator)
    silent, evaluated = report["peers"]
    assert [silent[name] for name in ("train_loss", "test_accuracy", "consensus_distance")] == [None] * 3
    assert (evaluated["train_loss"], evaluated["consensus_distance"]) == (2.0, 0.0)
    assert (report["train_loss"], report["samples"], report["rounds"], report["error"]) == (2.0, 160, 7, None)
    assert (report["rounds_by_reason"], report["edges_lost"]) == ({"quota": 14}, {"link_down": 2})
    assert "160" in summary_text(report)


def test_if_the_final_evaluation_fails_only_a_failed_run_has_a_report_without_losses() -> None:
    evaluator: Any = SumOfModel(ArithmeticError("no flux"))
    report = make_report(run("the task failed", [SUMMARY], {1: torch.ones(2)}), evaluator)
    assert (report["train_loss"], report["samples"]) == (None, 80)
    with pytest.raises(ArithmeticError):
        make_report(run(None, [SUMMARY], {1: torch.ones(2)}), evaluator)


def report_of_equal_peers(**values: Any) -> dict[str, Any]:
    """Return the report of four peers of D-PSGD, whose final model has a test loss of 3. `values` are fields of `Run`."""
    evaluator: Any = SumOfModel()
    ended = run(None, [{**SUMMARY, "peer": peer, "samples": 80 + peer} for peer in range(4)], {0: torch.ones(2)})
    config = validated({"peers": 4, "algorithm": "dpsgd", "batch_size": 16, "quarantine": False})
    return make_report(replace(ended, config=config, **values), evaluator)


def test_the_summary_leads_with_the_best_model_and_has_no_counters_of_a_healthy_run() -> None:
    best = {"monitor": "loss", "value": 0.55, "round": 3, "samples": 30}
    report = report_of_equal_peers(validations=[Validation(1, 0, "mean", 3, 30, 1.0, 0.55, 0.8)])
    text = summary_text(report | {"best": best})
    rows = [" ".join(line.strip("│ ").split()) for line in text.splitlines()[1:]]
    assert rows[:2] == [
        "best model 0.5500 test loss in round 3; accuracy 80.0%",
        "test loss 3.0000 the final model, whole test set",
    ]
    assert not re.search("staleness|closed|data share|contributed", text)


@pytest.mark.parametrize(
    ("values", "row"),
    [
        ({"max_staleness": 20}, "staleness +20"),
        (
            {"rounds_by_reason": {"quota": 9, "timeout": 2}},
            "stalled rounds +2 .*closed 2 because there was no progress",
        ),
        ({"least_share": 0.3}, "min data share +30%"),
    ],
)
def test_the_summary_has_a_counter_that_shows_a_problem(values: dict[str, Any], row: str) -> None:
    assert re.search(row, summary_text(report_of_equal_peers() | values))


def test_a_run_that_overfits_gets_no_advice_to_raise_the_rate() -> None:
    seen = Validation(1, 0, "mean", 3, 30, 1.0, 2.5, None)
    for harmless in (seen._replace(loss=3.5), seen._replace(counts=False)):
        assert "--scale-lr" in advice(report_of_equal_peers(validations=[harmless]))[0]
    assert not advice(report_of_equal_peers(validations=[seen]))
    assert not advice(report_of_equal_peers(stop_reason="stopped early: loss has not improved for 3 epochs"))
