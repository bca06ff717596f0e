"""Tests what `grapevine up` reports and saves after validations. tests/docker/test_tutorial.py tests early stopping."""

import json
from pathlib import Path

import pytest
from torch import nn

from tests.conftest import Grapevine
from tests.daemon.tasks import Linear
from tests.tasks.validation.test_validator import Overfitting, loss_of_file

pytestmark = pytest.mark.processes

OPTIONS = ("--peers", "2", "--algorithm", "dpsgd", "--batch-size", "8", "--lr", "0.02", "--monitor", "loss")


class Failing(Linear):
    def evaluate(self, model: nn.Module) -> dict[str, float]:
        raise ArithmeticError("no metric")


def test_a_failed_validation_ends_the_run_with_the_newest_model(grapevine: Grapevine, tmp_path: Path) -> None:
    limits = (
        "--eval-every",
        "1000",
        "--eval-steps",
        "150",
        "--chunk-seconds",
        "0.005",
        "--save",
        str(tmp_path / "net"),
    )
    done = grapevine("up", "--task", f"{__name__}:Failing", *OPTIONS, *limits)
    assert done.code == 8
    assert "ArithmeticError: no metric" in done.err
    assert loss_of_file(tmp_path / "net", Linear) < 5  # 90 at the start


def test_the_final_model_competes_for_the_best_one(grapevine: Grapevine, tmp_path: Path) -> None:
    files = ("--save", str(tmp_path / "net"), "--report", str(tmp_path / "report"))
    task = f"{Overfitting.__module__}:Overfitting"
    done = grapevine("up", "--task", task, *OPTIONS, "--eval-steps", "100", "--max-rounds", "5", *files)
    assert done.code == 0
    report = json.loads((tmp_path / "report").read_text())
    assert (report["validations"], report["best"]["path"]) == ([], str(tmp_path / "net.best"))
    assert (
        report["best"]["value"] == report["test_loss"] == pytest.approx(loss_of_file(tmp_path / "net.best"), rel=1e-5)
    )
