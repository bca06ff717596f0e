"""Tests `grapevine run` with training scripts that were not written for Grapevine, in the style of the frameworks' tutorials.

Two machines must share the work, and both must end with the weights and the logged figures of `python`. `make test-scripts` installs the
frameworks and runs these tests."""

import json
import math
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from tests import forks
from tests.ports import free_address
from tests.scripts import steady_planner
from tests.scripts.forward.imagined import SCRIPTS, habits
from tests.scripts.group_of_one import torchrun_agent
from tests.scripts.machines import Machine, Start
from tests.scripts.programs.open_end import OpenEnd

pytestmark = [pytest.mark.scripts, pytest.mark.processes, pytest.mark.slow, pytest.mark.timeout(600)]

RUN = ("run", "--metrics-port", "-1")
FRAMEWORKS = [
    "trainer_accumulation",
    pytest.param("trainer_rows", marks=pytest.mark.nightly),
    pytest.param("trl_sft", marks=pytest.mark.nightly),
    pytest.param("trl_dpo", marks=pytest.mark.nightly),
    pytest.param("sentence_embeddings", marks=pytest.mark.nightly),
    pytest.param("accelerate_loop", marks=pytest.mark.nightly),
    "lightning_module",
    pytest.param("gan", marks=pytest.mark.nightly),
    pytest.param("nano_gpt", marks=pytest.mark.nightly),
]
#: This script runs in new interpreters. So it imports its framework after Grapevine has replaced functions of torch, as it does for users.
NOT_FORKED = "trainer_accumulation"
LIMIT_SECONDS = 500.0
#: The habits run in so many groups, side by side.
NUM_GROUPS = 3
#: A machine computes at most this fraction of the samples. The first calls are whole, because they are measured.
MOST_ROWS = 0.8

Results = dict[str, dict[str, Any]]


@pytest.fixture(scope="module", autouse=True)
def frameworks() -> Iterator[None]:
    with pytest.MonkeyPatch.context() as patch, forks.preloaded(forks.FRAMEWORKS):
        patch.setenv("HF_HUB_OFFLINE", "1")
        yield


def start_in(machine: Start, folder: Path, *words: str, **variables: str) -> Machine:
    """Start a machine in a new folder."""
    folder.mkdir()
    return machine(*words, folder=folder, **variables)


def results(output: str) -> Results:
    found = [json.loads(line[7:]) for line in output.splitlines() if line.startswith("RESULT ")]
    return {each["name"]: each for each in found}


def alone_and_shared(
    machine: Start, folder: Path, script: str, pause: float, *arguments: str
) -> tuple[Results, list[Results]]:
    """Return (the results of `python`, those of two processes). pause: the seconds for each sample."""
    path = str(SCRIPTS / f"{script}.py")
    alone = start_in(machine, folder / "alone", path, *arguments, PAUSE="0").finish(seconds=LIMIT_SECONDS)
    words = *RUN, "--local", "2", "--log-dir", "logs", path, *arguments
    interpreter = (sys.executable, "-P", steady_planner.__file__) if script == NOT_FORKED else ()
    start_in(machine, folder / "shared", *interpreter, *words, PAUSE=str(pause)).finish(seconds=LIMIT_SECONDS)
    logs = [folder / "shared" / "logs" / f"peer-{number}.log" for number in range(2)]
    return results(alone), [results(log.read_text()) for log in logs]


def assert_same(found: dict[str, Any], expected: dict[str, Any], tolerance: float = 1e-4) -> None:
    distance = math.dist(found["weights"], expected["weights"]) / math.hypot(*expected["weights"])
    assert distance <= tolerance, found["name"]
    assert found["figures"] == pytest.approx(expected["figures"], rel=10 * tolerance, abs=tolerance / 10), found["name"]


@pytest.mark.parametrize("script", FRAMEWORKS)
def test_two_processes_share_the_work_and_have_the_result_of_one(script: str, machine: Start, tmp_path: Path) -> None:
    alone, (first, second) = alone_and_shared(
        machine, tmp_path, script, 0.02
    )  # sharing must pay on a busy computer too
    assert_same(first[script], alone[script])
    if second:  # it is stopped when the first process has ended
        assert_same(second[script], alone[script])
    assert first[script]["rows"] <= MOST_ROWS * alone[script]["rows"]


@pytest.mark.parametrize("script", ["trainer_accumulation", "trainer_rows", "accelerate_loop", "lightning_ddp"])
@pytest.mark.nightly
def test_frameworks_share_the_work_with_the_variables_of_torchrun(script: str, machine: Start, tmp_path: Path) -> None:
    path = str(SCRIPTS / f"{script}.py")
    with torchrun_agent() as variables:
        alone = results(start_in(machine, tmp_path / "alone", path, PAUSE="0", **variables).finish())
    shared = start_in(machine, tmp_path / "shared", *RUN, "--local", "2", "--torchrun", path, PAUSE="0.02")
    found = results(shared.finish(seconds=LIMIT_SECONDS))
    assert alone
    for name, expected in alone.items():
        assert_same(found[name], expected)
        assert found[name]["rows"] < expected["rows"]


@pytest.mark.nightly
def test_the_micro_batches_of_trainer_are_compressed(machine: Start, tmp_path: Path) -> None:
    path = str(SCRIPTS / "trainer_wide.py")
    words = *RUN, "--compress", "--join", free_address(), "--min-peers", "2", path
    started = [start_in(machine, tmp_path / name, *words, PAUSE="0.02") for name in "ab"]
    started.append(machine(path, PAUSE="0"))
    first, second, alone = (results(each.finish(seconds=LIMIT_SECONDS))["trainer_wide"] for each in started)
    assert math.dist(first["weights"], second["weights"]) == 0
    assert first["figures"]["compressed"] >= 8 > alone["figures"]["compressed"]
    assert first["figures"]["loss"] == pytest.approx(alone["figures"]["loss"], rel=0.03)
    assert first["rows"] <= MOST_ROWS * alone["rows"]


@pytest.mark.parametrize("group", range(NUM_GROUPS))
@pytest.mark.nightly
def test_each_habit_has_the_result_of_one_process(group: int, machine: Start, tmp_path: Path) -> None:
    names = [*habits.HABITS]
    chosen = {
        name: habits.HABITS[name]
        for name in names[group * len(names) // NUM_GROUPS : (group + 1) * len(names) // NUM_GROUPS]
    }
    alone, (first, second) = alone_and_shared(machine, tmp_path, "habits", 0.008, *chosen)
    assert first.keys() == chosen.keys()
    # On a busy computer the second process falls behind. The models that it drops during its fast-forward have old weights.
    is_in_step = "fast-forward" not in (tmp_path / "shared" / "logs" / "peer-1.log").read_text()
    for name, habit in chosen.items():
        if habit.tolerance is not None:
            assert_same(first[name], alone[name], habit.tolerance)
        if name in second and is_in_step:
            assert_same(second[name], first[name], habit.tolerance or 1e-6)
    shared = [name for name, habit in chosen.items() if habit.shares]
    assert sum(first[name]["rows"] for name in shared) < sum(alone[name]["rows"] for name in shared)


@pytest.mark.nightly
def test_a_machine_that_joins_a_trainer_late_has_the_result_of_one(
    machine: Start, open_end: OpenEnd, tmp_path: Path
) -> None:
    path, steps = str(SCRIPTS / "trl_sft.py"), "1000"
    words = *RUN, "--join", free_address(), "--min-peers", "1", path
    first = start_in(machine, tmp_path / "first", *words, PAUSE="0.016", STEPS=steps)
    first.wait_for("'eval_loss'")
    late = start_in(machine, tmp_path / "late", *words, PAUSE="0.016", STEPS=steps)
    late.wait_for("this peer fast-forwarded")
    late.wait_for_more("'loss'", 10)
    open_end.end()
    outputs = [each.finish() for each in (first, late)]
    alone = results(start_in(machine, tmp_path / "alone", path, PAUSE="0", STEPS=steps).finish())["trl_sft"]
    for found in (results(output)["trl_sft"] for output in outputs):
        assert_same(found, alone)
        assert found["rows"] < alone["rows"]


@pytest.mark.nightly
def test_a_killed_fine_tuning_continues_from_its_checkpoint(machine: Start, open_end: OpenEnd, tmp_path: Path) -> None:
    path, steps = str(SCRIPTS / "trl_sft.py"), "1000"
    words = *RUN, "--local", "2", "--checkpoint", "saved", "--checkpoint-every", "0", path
    killed = start_in(machine, tmp_path / "shared", *words, PAUSE="0.016", STEPS=steps)
    killed.wait_for("'eval_loss'", count=2)
    killed.kill()
    resumed = machine(*words, folder=tmp_path / "shared", PAUSE="0.016", STEPS=steps)
    resumed.wait_for("'eval_loss'", count=4)
    open_end.end()
    output = resumed.finish()
    alone = start_in(machine, tmp_path / "alone", path, PAUSE="0", STEPS=steps).finish()
    assert "this peer fast-forwarded" in output
    assert_same(results(output)["trl_sft"], results(alone)["trl_sft"])


@pytest.mark.parametrize(
    "script",
    [
        pytest.param("trl_sft", marks=pytest.mark.nightly),
        "lightning_module",
        pytest.param("gan", marks=pytest.mark.nightly),
    ],
    ids=["sft", "module", "gan"],
)
def test_with_gossip_two_processes_end_with_the_same_weights(script: str, machine: Start, tmp_path: Path) -> None:
    words = *RUN, "--local", "2", "--log-dir", "logs", "--algorithm", "dpsgd", str(SCRIPTS / f"{script}.py")
    machine(*words, PAUSE="0.005").finish(seconds=LIMIT_SECONDS)
    first, second = ((tmp_path / "logs" / f"peer-{number}.log").read_text() for number in range(2))
    assert "its loop, the script received the averaged" in first
    assert results(first)[script]["weights"] == results(second)[script]["weights"]
