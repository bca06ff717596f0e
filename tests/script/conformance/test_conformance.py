"""Tests that every engine gives the variables and files of an uninterrupted run, after a resume and after a late join."""

from __future__ import annotations

import json
import shutil
import time
from pathlib import Path
from typing import Any, Final

import numpy as np
import pytest
import torch

from grapevine.checkpoints.script_checkpoints import files_in
from tests.ports import free_address
from tests.script.conformance import train
from tests.script.machines import PATIENCE_SECONDS, Machine, Start, machines
from tests.script.shared_batches.commands import PATIENT

pytestmark = pytest.mark.filterwarnings("ignore:.*torch.jit")

Results = dict[str, Any]
ENGINES: Final = {
    "default": "",
    "loader": "--split loader",
    "ring": "--algorithm ring-all-reduce --closing barrier",
    "dpsgd": "--algorithm dpsgd --closing barrier --weighting peers",
    "federated": "--partition own",
}
#: The permitted relative errors. A D-PSGD peer may continue from a model that is a few steps older or newer than its script.
TOLERANCES: Final = dict.fromkeys(ENGINES, 1e-4) | {"dpsgd": 0.05}


def results_in(folder: Path) -> Results:
    """Return the numbers in each variable and each output file, by name."""
    results: Results = {}
    for path in (folder / "out").iterdir():
        if path.name == "variables.json":
            results |= json.loads(path.read_text())
        elif path.suffix == ".jit":
            results[path.name] = torch.jit.load(path).weight.tolist()  # type: ignore[no-untyped-call]
        elif path.suffix == ".pt":
            results[path.name] = torch.load(path)["weight"].tolist()
        else:
            results[path.name] = [*map(float, path.read_text().split())]
    return results


def differences(found: Results, expected: Results, tolerance: float) -> dict[str, str]:
    wrong = {name: "unexpected" if name in found else "missing" for name in found.keys() ^ expected.keys()}
    for name in found.keys() & expected.keys():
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
    program = [PATIENT] if "--split loader --join" in options else []
    words = [*program, "run", "--metrics-port", "-1", *options.split(), "train.py"]
    return machine(*words, folder=folder, PACE=str(pace), TEST_REAL_PLANNER="1", **variables)


def wait_until_level(first: Machine, late: Machine) -> None:
    """Wait until the late peer has kept up for several steps. If the first one sped up earlier, it could finish without the other."""
    level, deadline = set[int](), time.monotonic() + PATIENCE_SECONDS
    while len(level) < 4 and late.is_running:
        ahead, behind = (each.output.count("\nstep ") for each in (first, late))
        if behind >= ahead:
            level.add(ahead)
        assert time.monotonic() < deadline, first.output + late.output
        time.sleep(0.02)


def test_the_comparison_finds_each_kind_of_damage() -> None:
    expected = {name: [1.0, 2.0] for name in ("equal", "lost", "emptied", "changed", "not finite")}
    found = {"equal": [1.0, 2.0], "emptied": [], "changed": [1.0, 2.2], "not finite": [1.0, np.nan], "added": [1.0]}
    assert differences(found, expected, 0.05).keys() == {"lost", "emptied", "changed", "not finite", "added"}


@pytest.mark.processes
@pytest.mark.parametrize("engine", ENGINES)
def test_a_resumed_run(engine: str, machine: Start, expected: Results, tmp_path: Path) -> None:
    folder, options = tmp_path / "run", f"{ENGINES[engine]} --local 2 --checkpoint saved"
    (tmp_path / "stop").touch()
    killed = start_in(folder, machine, f"{options} --checkpoint-every 0.1", tmp_path)
    killed.wait_for(f"^step {train.HOLD_STEP}$")
    deadline = time.monotonic() + PATIENCE_SECONDS
    while not (files_in(folder / "saved") or any((folder / "saved").rglob("*.safetensors"))):
        assert time.monotonic() < deadline, killed.output
        time.sleep(0.05)
    killed.kill()
    (tmp_path / "stop").unlink()
    output = start_in(folder, machine, options, tmp_path).finish()
    wrong = differences(results_in(folder), expected, TOLERANCES[engine])
    assert not wrong, f"{output}\n{wrong}"


@pytest.mark.processes
def test_a_finished_gossip_run_that_gets_more_epochs(machine: Start, expected: Results, tmp_path: Path) -> None:
    folder, options = tmp_path / "run", f"{ENGINES['ring']} --local 1 --checkpoint saved"
    start_in(folder, machine, options, tmp_path, EPOCHS="3").finish()
    output = start_in(folder, machine, options, tmp_path).finish()
    wrong = differences(results_in(folder), expected, TOLERANCES["ring"])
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
    assert not [name for name in differences(one, expected, TOLERANCES["federated"]) if name.startswith("best")], output


@pytest.mark.processes
@pytest.mark.parametrize("engine", ["default", "loader", "ring", "dpsgd"])
@pytest.mark.smoke
def test_a_late_peer(engine: str, machine: Start, expected: Results, tmp_path: Path) -> None:
    """Files are not sent between hosts. So the late peer may lack those of the epochs that it skipped, but must have no wrong ones."""
    options = f"{ENGINES[engine]} --join {free_address()}" + " --peers 2 --min-peers 1" * (engine == "dpsgd")
    (tmp_path / "slow").touch()
    first = start_in(tmp_path / "first", machine, options, tmp_path)
    first.wait_for(f"^step {train.HOLD_STEP}$")
    late = start_in(tmp_path / "late", machine, options, tmp_path / "unhindered")
    late.wait_for(f"^step {train.HOLD_STEP}$")
    wait_until_level(first, late)
    (tmp_path / "slow").unlink()
    output = first.finish() + late.finish()
    wrong = differences(results_in(tmp_path / "first"), expected, TOLERANCES[engine])
    assert not wrong, f"{output}\nfirst peer: {wrong}"
    found = results_in(tmp_path / "late")
    missed = {name for name in expected.keys() - found.keys() if name.startswith(("best.", "epoch-", "predictions-"))}
    wrong = differences(found, {name: expected[name] for name in expected.keys() - missed}, TOLERANCES[engine])
    assert not wrong, f"{output}\nlate peer: {wrong}"
    assert "best.pt" not in missed or "best.pt" in late.output
