"""Tests that a script that skips steps decides as the undisturbed run about early stopping and its best model."""

import re
import time
from pathlib import Path

import pytest

from tests.ports import free_address
from tests.scripts.loader.test_resume import QUIET, SAVING, saved_steps
from tests.scripts.machines import PATIENCE_SECONDS, Start, machines

pytestmark = [pytest.mark.slow, pytest.mark.processes]

SCRIPT = str(Path(__file__).parents[1] / "programs" / "early_stopping.py")
SUMS = str(Path(SCRIPT).with_name("training_sums.py"))


def results(output: str) -> list[str]:
    return re.findall("^result .*", output, re.MULTILINE)


@pytest.fixture(scope="module")
def plain(tmp_path_factory: pytest.TempPathFactory) -> list[str]:
    with machines(tmp_path_factory.mktemp("plain")) as machine:
        return results(machine(SCRIPT, SCORE="tensor").finish())


@pytest.mark.parametrize("score", ["tensor", "numpy", "boxes"])
@pytest.mark.nightly
def test_a_resumed_run_decides_as_before(score: str, machine: Start, tmp_path: Path, plain: list[str]) -> None:
    run, deadline = machine(*SAVING, SCRIPT, SCORE=score, GO="never"), time.monotonic() + PATIENCE_SECONDS
    while saved_steps(tmp_path) < 52:
        assert run.is_running, run.output
        assert time.monotonic() < deadline, run.output
        time.sleep(0.05)
    run.kill()
    output = machine(*SAVING, SCRIPT, SCORE=score).finish()
    assert "skips the steps before it" in output
    assert output.count("different number of values") == (score == "boxes")
    first = -2 if score == "boxes" else 0  # the last epoch is never skipped
    assert results(output)[first:] == plain[first:], output


@pytest.mark.parametrize("score", ["tensor", "boxes"])
@pytest.mark.nightly
def test_a_killed_peer_trains_on_after_a_restart(score: str, machine: Start, tmp_path: Path, plain: list[str]) -> None:
    words, ready, go = (*QUIET, "--join", free_address(), "--min-peers", "2", SCRIPT), tmp_path / "a", tmp_path / "b"
    (folder := tmp_path / "second").mkdir()
    first = machine(*words, SCORE=score, READY=str(ready), GO=str(go))
    first.wait_for("started a cluster")
    second = machine(*words, folder=folder, SCORE=score)
    second.wait_for("^step 52 ")
    second.kill()
    second = machine(*words, folder=folder, SCORE=score)
    second.wait_for("^step 2 ")
    ready.touch()
    second.wait_for(r"^step [5-7]\d has [2-8] samples\nstep \d+ has [2-8] ")  # the last skipped step has a shard too
    go.touch()
    output = second.finish()
    first.finish()
    # The step in which the peer was lost lacks its samples, so later scores can differ from plain `python`.
    start = -2 if score == "boxes" else 0
    assert results(output)[start:] == results(first.output)[start:], output
    assert (len(results(output)), results(output)[-1]) == (len(plain), plain[-1])


@pytest.mark.nightly
def test_a_resumed_run_has_the_training_sums_of_plain_python(machine: Start, tmp_path: Path) -> None:
    expected = results(machine(SUMS).finish())
    run, deadline = machine(*SAVING, SUMS, GO="never"), time.monotonic() + PATIENCE_SECONDS
    while saved_steps(tmp_path) < 54:
        assert run.is_running, run.output
        assert time.monotonic() < deadline, run.output
        time.sleep(0.05)
    run.kill()
    output = machine(*SAVING, SUMS).finish()
    assert "step 30 has 2 samples" in output
    assert results(output) == expected, output


@pytest.mark.nightly
def test_a_late_peer_that_stops_in_skipped_steps_starts_again_and_trains(machine: Start, tmp_path: Path) -> None:
    words, go = (*QUIET, "--join", free_address(), SUMS), tmp_path / "go"
    first = machine(*words, GO=str(go), SLOW="20", TARGET="0")
    first.wait_for("^step 20 ")
    late = machine(*words, WINDOW="1", TARGET="0")
    late.wait_for("keeps its own epoch count")
    first.wait_for("has [1-7] samples")
    go.touch()
    assert "starting the script again, without skipping steps" in late.finish()
    first.finish()
