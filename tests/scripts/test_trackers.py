"""Tests the option `--track`, which sends results to an experiment tracker. The tests use the trackers' real libraries, but no network."""

import json
import os
import re
import subprocess
import sys
from importlib import import_module
from pathlib import Path

import pytest

pytestmark = [pytest.mark.nightly, pytest.mark.slow, pytest.mark.timeout(300)]


def train(folder: Path, tracker: str, **variables: str) -> str:
    words = ["up", "--peers", "2", "--max-seconds", "3", "--track", tracker, "--run", "tracked", "--save", "none"]
    done = subprocess.run(
        [sys.executable, "-m", "grapevine", *words, "--task", "tests.daemon.tasks:OwnMetric", "--lr", "0.01"],
        cwd=folder,
        env={
            **os.environ,
            "PYTHONPATH": os.pathsep.join([str(Path(__file__).parents[2]), os.environ.get("PYTHONPATH", "")]),
            **variables,
        },
        capture_output=True,
        text=True,
        timeout=240,
        check=False,
    )
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


def test_tensorboard_receives_the_loss_curve_and_the_metrics(tmp_path: Path) -> None:
    reading = import_module("tensorboard.backend.event_processing.event_accumulator")
    train(tmp_path, "tensorboard")
    found = reading.EventAccumulator(str(tmp_path / "runs" / "tracked"))
    found.Reload()
    losses = [point.value for point in found.Scalars("train loss")]
    assert losses[-1] < losses[0]
    assert found.Scalars("BLEU")[0].value == 2.5


def test_weights_and_biases_receives_the_run(tmp_path: Path) -> None:
    train(tmp_path, "wandb", WANDB_MODE="offline", WANDB_SILENT="true", WANDB_PROJECT="own-project")
    (run,) = (tmp_path / "wandb").glob("offline-run-*")
    content = next(run.glob("run-*.wandb")).read_bytes()
    assert b"BLEU" in content
    assert b"own-project" in content
    assert b"consensus distance" in content


def test_mlflow_receives_the_loss_curve_and_the_options(tmp_path: Path) -> None:
    train(tmp_path, "mlflow", MLFLOW_TRACKING_URI=str(tmp_path / "mlruns"), MLFLOW_ALLOW_FILE_STORE="true")
    (losses,) = (tmp_path / "mlruns").rglob("metrics/train loss")
    values = [float(line.split()[1]) for line in losses.read_text().splitlines()]
    assert values[-1] < values[0]
    assert (next((tmp_path / "mlruns").rglob("params/lr"))).read_text() == "0.01"


NAMES = """
import sys
from grapevine.monitoring.report.trackers import open_tracker
from grapevine.options.config import validated

names = ["recall@5", "recall_at_5", "F1 [%]", "F1 (%)", "a", "a/b", "/a", "a//b/", "..", "..a", ".", "", "_step", "é" * 300, "é" * 301]
names += ["a\\nb", "\\udc80", "=1", "a:b", "猫"]
tracker = open_tracker(validated({"track": sys.argv[1], "run": "names"}))
tracker.log({name: 1000.5 + number for number, name in enumerate(names)}, 1)
tracker.close(200)
"""


@pytest.mark.parametrize("tracker", ["tensorboard", "wandb", "mlflow"])
def test_any_name_reaches_the_tracker(tracker: str, tmp_path: Path) -> None:
    variables = {
        "WANDB_MODE": "offline",
        "MLFLOW_TRACKING_URI": str(tmp_path / "mlruns"),
        "MLFLOW_ALLOW_FILE_STORE": "true",
    }
    subprocess.run(
        [sys.executable, "-c", NAMES, tracker], cwd=tmp_path, env=os.environ | variables, timeout=240, check=True
    )
    if tracker == "tensorboard":
        reading = import_module("tensorboard.backend.event_processing.event_accumulator")
        found = reading.EventAccumulator(str(tmp_path / "runs" / "names")).Reload()
        values = [found.Scalars(tag)[0].value for tag in found.Tags()["scalars"]]
    elif tracker == "wandb":
        content = next(tmp_path.glob("wandb/offline-run-*/run-*.wandb")).read_bytes()
        values = [*{float(text) for text in re.findall(rb"\x06(10\d\d\.5)", content)}]
    else:
        (folder,) = (tmp_path / "mlruns").rglob("metrics")
        assert (folder.parent / "params" / "run").read_text() == "names", "options and metrics are in the same run"
        assert "status: 3" in (folder.parent / "meta.yaml").read_text(), "it is finished"
        values = [float(file.read_text().split()[1]) for file in folder.rglob("*") if file.is_file()]
    assert sorted(values) == [1000.5 + number for number in range(20)]


def test_a_missing_library_is_reported_in_one_sentence(tmp_path: Path) -> None:
    (tmp_path / "wandb.py").write_text("raise ModuleNotFoundError('no wandb', name='wandb')\n")
    done = subprocess.run(
        [sys.executable, "-m", "grapevine", "up", "--peers", "2", "--max-rounds", "1", "--track", "wandb"],
        cwd=tmp_path,
        env={**os.environ, "PYTHONPATH": os.pathsep.join([str(tmp_path), str(Path(__file__).parents[2])])},
        capture_output=True,
        text=True,
        timeout=120,
        check=False,
    )
    assert done.returncode == 2, json.dumps(done.stderr)
    assert "--track wandb needs the package wandb: pip install wandb" in done.stderr
