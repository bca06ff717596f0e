"""Tests that resumed, late and local processes load little data, and still have the result of `python`."""

import re
import sys
import time
from collections import Counter
from pathlib import Path

import pytest

from grapevine.scripts.checkpoints.script_checkpoints import newest_header
from tests.ports import free_address
from tests.scripts.machines import PATIENCE_SECONDS, Start
from tests.scripts.programs.open_end import OpenEnd

pytestmark = [pytest.mark.slow, pytest.mark.processes]

SCRIPT = str(Path(__file__).parents[2] / "programs" / "slow_loaders.py")
CHECKPOINTS = "run", "--checkpoint", "saved", "--checkpoint-every", "0.3"
SKIPPABLE = "Augmented", "WithWorkers", "OwnGenerator", "Stream", "StreamWithWorkers"


@pytest.fixture(autouse=True)
def loads(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    monkeypatch.setenv("LOADS", "/dev/null")
    return tmp_path / "loads"


def assert_as_python(machine: Start, output: str, *sources: str) -> None:
    found, expected = (
        [*map(float, re.findall("^result (.*)", each, re.MULTILINE)[0].split())]
        for each in (output, machine(SCRIPT, *sources).finish())
    )
    assert found == pytest.approx(expected, abs=1e-4), output


def train_until_checkpoint(machine: Start, folder: Path, steps: int, *sources: str) -> None:
    """Kill a run some steps after a checkpoint, so that a resumed one trains on real batches."""
    first = machine(*CHECKPOINTS, SCRIPT, *sources)
    deadline = time.monotonic() + PATIENCE_SECONDS
    while (newest := newest_header(folder / "saved")) is None or newest[0].steps < steps:
        assert first.is_running, first.output
        assert time.monotonic() < deadline, first.output
        time.sleep(0.05)
    first.kill()


def resume(machine: Start, open_end: OpenEnd, *words: str, **variables: str) -> str:
    """Return the output of a resumed run that makes more than an epoch of new steps."""
    last = max(int(each.name) for each in open_end.folder.iterdir())
    (open_end.folder / str(last + 40)).symlink_to("end")
    return machine(*words, **variables).finish()


def num_skipped(output: str, loads: Path) -> dict[str, int]:
    steps = len(set(re.findall(r"^step \d+", output, re.MULTILINE)))
    return {name: steps - number for name, number in Counter(loads.read_text().split()).items()}


def test_a_resume_skips_the_batches_that_it_can(machine: Start, open_end: OpenEnd, loads: Path) -> None:
    sources = *SKIPPABLE, "Counting"
    train_until_checkpoint(machine, loads.parent, 100, *sources)
    output = resume(machine, open_end, *CHECKPOINTS, SCRIPT, *sources, LOADS=str(loads))
    assert_as_python(machine, output, *sources)
    skipped = num_skipped(output, loads)
    assert skipped.pop("Counting") == 0
    assert min(skipped.values()) > 40, skipped
    assert "loads the batches of Counting, because loading a batch changes dataset.seen. This adds about" in output
    assert "again" not in output


@pytest.mark.parametrize(
    ("source", "reason"),
    [
        ("HiddenState", "state that Grapevine can't restore"),
        pytest.param("cached", "keeps its batches", marks=pytest.mark.nightly),
        pytest.param("validated", "LinAlgError with placeholder batches", marks=pytest.mark.nightly),
    ],
)
@pytest.mark.nightly
def test_a_script_that_needs_its_batches_starts_again(
    machine: Start, open_end: OpenEnd, loads: Path, source: str, reason: str
) -> None:
    train_until_checkpoint(machine, loads.parent, 40, source)
    output = resume(machine, open_end, sys.executable, "-m", "grapevine", *CHECKPOINTS, SCRIPT, source)
    assert_as_python(machine, output, source)
    assert reason in output
    assert output.count("starting the script again") == 1
    assert "Traceback" not in output


def test_reload_data_skips_nothing(machine: Start, open_end: OpenEnd, loads: Path) -> None:
    train_until_checkpoint(machine, loads.parent, 40, "Augmented")
    output = resume(machine, open_end, *CHECKPOINTS, "--reload-data", SCRIPT, "Augmented", LOADS=str(loads))
    assert "weights from its checkpoint" in output
    assert num_skipped(output, loads) == {"Augmented": 0}


@pytest.mark.nightly
def test_a_late_peer_skips_batches(machine: Start, open_end: OpenEnd, loads: Path) -> None:
    sources = "Augmented", "WithWorkers"
    words = "run", "--join", free_address(), SCRIPT, *sources
    (first := machine(*words, SLOW_FROM="100")).wait_for("^step 100$")
    (late := machine(*words, LOADS=str(loads))).wait_for("loaded the weights from another peer")
    late.wait_for_more("^step", 10)
    open_end.end()
    first.finish()
    assert_as_python(machine, late.finish(), *sources)
    assert min(num_skipped(late.output, loads).values()) > 40
    assert "again" not in late.output


@pytest.mark.smoke
def test_local_processes_share_their_batches(machine: Start, open_end: OpenEnd, loads: Path) -> None:
    sources = "WithWorkers", "OwnGenerator"
    (run := machine("run", "--local", "2", SCRIPT, *sources, PAUSE="0.01", LOADS=str(loads))).wait_for("^step 45$")
    open_end.end()
    assert_as_python(machine, run.finish(), *sources)
    assert "different" not in run.output
    steps = run.output.count("\nstep ")
    assert max(Counter(loads.read_text().split()).values()) < 1.8 * steps
