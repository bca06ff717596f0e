"""Tests that every engine gives the variables and files of an uninterrupted run, after a resume and after a late join."""

import json
import os
import re
import shutil
import signal
import time
from pathlib import Path
from typing import Any, Final

import numpy as np
import pytest
import torch
from safetensors.torch import load_file

from grapevine.scripts.checkpoints.script_checkpoints import files_in
from tests.ports import free_address
from tests.scripts.conformance import train
from tests.scripts.loader.commands import PATIENT
from tests.scripts.machines import PATIENCE_SECONDS, Machine, Start, machines

Results = dict[str, Any]
ENGINES: Final = {
    "default": "",
    "loader": "--split loader",
    "ring": "--algorithm ring-all-reduce --closing barrier --split loader",
    "dpsgd": "--algorithm dpsgd --closing barrier --weighting peers --split loader",
    "federated": "--partition own",
}
HOLD: Final = str(train.HOLD_STEP)
#: The permitted relative errors. A D-PSGD peer may continue from a model that is a few steps older or newer than its script.
TOLERANCES: Final = dict.fromkeys(ENGINES, 1e-4) | {"dpsgd": 0.05}


def results_in(folder: Path) -> Results:
    """Return the numbers in each variable and each output file, by name."""
    results: Results = {}
    for path in (folder / "out").iterdir():
        if path.name == "variables.json":
            results |= json.loads(path.read_text())
        elif path.suffix == ".safetensors":
            results[path.name] = load_file(path)["weight"].tolist()
        elif path.suffix == ".pt":
            results[path.name] = torch.load(path)["weight"].tolist()
        else:
            results[path.name] = [*map(float, path.read_text().split())]
    return results


def differences(found: Results, expected: Results, engine: str) -> dict[str, str]:
    wrong = {name: "unexpected" if name in found else "missing" for name in found.keys() ^ expected.keys()}
    tolerance = TOLERANCES[engine]
    # The peers of D-PSGD choose their shards without an agreement.
    for name in found.keys() & expected.keys() - ({"samples seen"} if engine == "dpsgd" else set()):
        one, other = np.array(found[name]), np.array(expected[name])
        if one.shape != other.shape:
            wrong[name] = f"shape {one.shape} instead of {other.shape}"
        elif not (error := np.linalg.norm(one - other) / np.linalg.norm(other)) <= tolerance:
            wrong[name] = f"off by {error:.2%}"
    return wrong


@pytest.fixture(scope="module")
def expected(tmp_path_factory: pytest.TempPathFactory) -> Results:
    with machines(folder := tmp_path_factory.mktemp("plain")) as start:
        start(train.__file__).finish()
    results = results_in(folder)
    assert (int(np.argmin(results["validation history"])), results["steps"]) == (1, 80)
    return results


def start_in(folder: Path, machine: Start, options: str, pace: Path, **variables: str) -> Machine:
    if not folder.exists():
        folder.mkdir()
        shutil.copy(train.__file__, folder)
    # An idle peer of loader sharding gets only the final model, and the load of the computer decides which peer is idle.
    program = [PATIENT] if options.startswith("--split loader") else []
    words = [*program, "run", "--metrics-port", "-1", *options.split(), "train.py"]
    return machine(*words, folder=folder, PACE=str(pace), TEST_REAL_PLANNER="1", **variables)


def wait_until_level(first: Machine, late: Machine) -> None:
    """Wait until the late peer has kept up for several steps. If the first one sped up earlier, it could finish without the other."""
    level, deadline = set[int](), time.monotonic() + PATIENCE_SECONDS
    while len(level) < 4 and late.is_running:
        ahead, behind = first.step, late.step
        if behind >= ahead:
            level.add(ahead)
        assert time.monotonic() < deadline, first.output + late.output
        time.sleep(0.02)


def test_the_comparison_finds_each_kind_of_damage() -> None:
    expected = {name: [1.0, 2.0] for name in ("equal", "lost", "emptied", "changed", "not finite")}
    found = {"equal": [1.0, 2.0], "emptied": [], "changed": [1.0, 2.2], "not finite": [1.0, np.nan], "added": [1.0]}
    assert differences(found, expected, "dpsgd").keys() == {"lost", "emptied", "changed", "not finite", "added"}


@pytest.mark.processes
@pytest.mark.parametrize("engine", ENGINES)
def test_a_resumed_run(engine: str, machine: Start, expected: Results, tmp_path: Path) -> None:
    folder, options = tmp_path / "run", f"{ENGINES[engine]} --local 2 --checkpoint saved"
    killed = start_in(folder, machine, f"{options} --checkpoint-every 0.1", tmp_path, HOLD=HOLD)
    with killed.held():
        saved = folder / "saved"
        killed.wait_until(lambda: any(files_in(saved)) or any(saved.rglob("*.safetensors")), "a checkpoint")
        killed.kill()
    output = start_in(folder, machine, options, tmp_path).finish()
    wrong = differences(results_in(folder), expected, engine)
    assert not wrong, f"{output}\n{wrong}"


@pytest.mark.processes
@pytest.mark.parametrize(
    ("engine", "sign"),
    [
        ("default", signal.SIGTERM),
        ("loader", signal.SIGINT),
        ("ring", signal.SIGTERM),
        pytest.param("dpsgd", signal.SIGINT, marks=pytest.mark.nightly),
        pytest.param("federated", signal.SIGUSR1, marks=pytest.mark.nightly),
    ],
)
def test_a_stopped_run(engine: str, sign: signal.Signals, machine: Start, expected: Results, tmp_path: Path) -> None:
    """The signal also reaches the loader's workers, as from a terminal or Slurm."""
    folder, options = tmp_path / "run", f"{ENGINES[engine]} --local 2 --checkpoint saved --checkpoint-every 1000"
    (tmp_path / "slow").touch()
    stopped = start_in(folder, machine, options, tmp_path, WORKERS="1", HOLD=HOLD)
    with stopped.held():
        os.killpg(stopped.pid, sign)
        stopped.wait_for("stopping after a checkpoint")
    assert not re.search("Traceback|was not ready", first := stopped.finish(128 + sign)), first
    (tmp_path / "slow").unlink()
    output = start_in(folder, machine, options, tmp_path).finish()
    resumed_at = re.search(r"grapevine: .*(?:forwarded to|checkpoint.*|the run is at) step (\d+)", output)
    assert resumed_at, first + output
    assert int(resumed_at[1]) >= train.HOLD_STEP, first + output
    wrong = differences(results_in(folder), expected, engine)
    assert not wrong, f"{first}{output}\n{wrong}"


@pytest.mark.processes
def test_a_finished_gossip_run_that_gets_more_epochs(machine: Start, expected: Results, tmp_path: Path) -> None:
    folder, options = tmp_path / "run", f"{ENGINES['ring']} --local 1 --checkpoint saved"
    start_in(folder, machine, options, tmp_path, EPOCHS="3").finish()
    output = start_in(folder, machine, options, tmp_path).finish()
    wrong = differences(results_in(folder), expected, "ring")
    assert not wrong, f"{output}\n{wrong}"


@pytest.mark.nightly
@pytest.mark.processes
def test_a_late_site(machine: Start, expected: Results, tmp_path: Path) -> None:
    """A site sends no variables. So the late one gets the model, and names what it lacks."""
    options = f"{ENGINES['federated']} --join {free_address()} --peers 2 --min-peers 1"
    (tmp_path / "slow").touch()
    first = start_in(tmp_path / "first", machine, options, tmp_path, EPOCHS="7")
    first.wait_for(f"^step {train.HOLD_STEP}$")
    late = start_in(tmp_path / "late", machine, options, tmp_path / "unhindered", EPOCHS="7")
    late.wait_for("can't restore `")
    (tmp_path / "slow").unlink()
    output = first.finish() + late.finish()
    one, other = results_in(tmp_path / "first"), results_in(tmp_path / "late")
    assert other["weights"] == one["weights"], output
    assert not [name for name in differences(one, expected, "federated") if name.startswith("best")], output


@pytest.mark.processes
@pytest.mark.parametrize("engine", ["default", "loader", "ring", "dpsgd"])
def test_a_late_peer(engine: str, machine: Start, expected: Results, tmp_path: Path) -> None:
    """Files are not sent between hosts. So the late peer may lack those of the epochs that it skipped, but must have no wrong ones."""
    options = f"{ENGINES[engine]} --join {free_address()}" + " --peers 2 --min-peers 1" * (engine == "dpsgd")
    (tmp_path / "slow").touch()
    first = start_in(tmp_path / "first", machine, options, tmp_path, HOLD=HOLD)
    with first.held():
        late = start_in(tmp_path / "late", machine, options, tmp_path / "unhindered", HOLD="0")
        with late.held():
            pass  # its process has started
        if engine != "dpsgd":  # there, a peer can join only while the other one makes steps
            late.wait_until_member()
    wait_until_level(first, late)
    (tmp_path / "slow").unlink()
    output = first.finish() + late.finish()
    wrong = differences(results_in(tmp_path / "first"), expected, engine)
    assert not wrong, f"{output}\nfirst peer: {wrong}"
    found = results_in(tmp_path / "late")
    missed = {name for name in expected.keys() - found.keys() if name.startswith(("best.", "epoch-", "predictions-"))}
    wrong = differences(found, {name: expected[name] for name in expected.keys() - missed}, engine)
    assert not wrong, f"{output}\nlate peer: {wrong}"
    assert "best.pt" not in missed or "best.pt" in late.output
