"""Tests that a script with a time limit gets this time for new steps in each job."""

import pickle
import re
from pathlib import Path
from unittest.mock import Mock

import pytest

from grapevine.scripts.runtime.recovery.job_start import JobStart
from grapevine.scripts.runtime.recovery.skip_clock import SkipClock
from tests.scripts.machines import Start

#: A replayed step takes as long as a real one.
SCRIPT = """
import sys, time, torch
from torch.utils.data import DataLoader

torch.manual_seed(0)
model = torch.nn.Linear(2, 1)
optimizer = torch.optim.SGD(model.parameters(), 0.01)
start = time.monotonic()
for step, batch in enumerate(DataLoader(torch.randn(8000, 2), 8)):
    optimizer.zero_grad()
    model(batch).square().mean().backward()
    optimizer.step()
    time.sleep(0.1)
    elapsed = time.monotonic() - start
    print("step", step, elapsed, float(start))
    if elapsed > 2 and step >= 19:
        break
sys.exit(int(sys.argv[1]))
"""


@pytest.mark.slow
@pytest.mark.processes
@pytest.mark.parametrize(("options", "code"), [("", 3), ("--split loader", 0), ("--algorithm ring-all-reduce", 0)])
@pytest.mark.nightly
def test_replayed_steps_do_not_count(options: str, code: int, machine: Start, tmp_path: Path) -> None:
    (tmp_path / "train.py").write_text(SCRIPT)
    run = f"run --metrics-port -1 --local 1 --checkpoint saved --checkpoint-every 0.1 {options} train.py {code}".split()
    machine(*run).finish(code)
    output = machine(*run).finish(code)
    num_replayed = int(re.findall(r"(?:at|of) step (\d+)", output)[0])
    starts = [*map(float, re.findall(r"^step \S+ \S+ (\S+)", output, re.MULTILINE))]
    assert starts[-1] - starts[0] >= 0.1 * (num_replayed - 4), output


@pytest.mark.nightly
@pytest.mark.scripts
def test_skipped_steps_do_not_count_for_lightning(monkeypatch: pytest.MonkeyPatch) -> None:
    timer = pytest.importorskip("lightning.pytorch.callbacks").Timer({"hours": 1})
    with (clock := SkipClock(lambda: True)).active():
        timer.on_train_start(None, None)
        clock.has_trained = True
        monkeypatch.setattr(SkipClock, "earlier_seconds", 3600.0)
        assert timer.time_remaining() > 3600


def test_a_start_and_its_deadline_move_but_later_sums_do_not() -> None:
    clock = Mock(earlier_seconds=0.0, has_trained=False)
    start = JobStart(100.0, clock)
    deadline = start + 10
    clock.has_trained = True
    next_validation = deadline + 5
    assert deadline < 111.0
    clock.earlier_seconds = 9.0
    assert (111.0 - start, deadline > 111.0, deadline - start, next_validation) == (2, True, 10, 115)
    assert type(pickle.loads(pickle.dumps(start))) is float


@pytest.mark.scripts
def test_a_start_can_be_saved_as_yaml() -> None:
    yaml = pytest.importorskip("yaml")
    start = JobStart(100.0, Mock(earlier_seconds=9.0))
    assert yaml.safe_dump([start]) == yaml.dump([start]) == "- 109.0\n"
