"""Tests what the metrics, `/state` and the status show of real scripts that are late, paused, different or cut off."""

import json
import os
import signal
import socket
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any, Final
from urllib.request import urlopen

import pytest
from prometheus_client.parser import text_string_to_metric_families

from tests.ports import free_address
from tests.scripts.machines import PATIENCE_SECONDS, Machine, Start

pytestmark = [pytest.mark.slow, pytest.mark.processes]

#: The argument scales the data. While there is a file "hold", a machine with the variable HOLDS stands still in its next shard.
SCRIPT: Final = """
import os, sys, time, torch
from torch import nn
from tqdm import trange

class Slow(nn.Tanh):
    def forward(self, x):
        while 5 < len(x) < 16 and "HOLDS" in os.environ and os.path.exists("hold"):
            time.sleep(0.05)
        time.sleep(0.008 * len(x))
        return super().forward(x)

torch.manual_seed(0)
model = nn.Sequential(nn.Linear(4, 8), Slow(), nn.Linear(8, 1))
optimizer = torch.optim.SGD(model.parameters(), 0.01)
for step in trange(100_000, file=open(os.devnull, "w")):
    optimizer.zero_grad()
    model(float(sys.argv[1]) * torch.randn(16, 4)).square().mean().backward()
    optimizer.step()
"""


class Watched:
    """A machine with a page. Each reading of its metrics checks that no counter has fallen."""

    def __init__(self, machine: Machine) -> None:
        self.machine = machine
        self.page = machine.wait_for(r"http://\S+")
        self._counters: dict[str, float] = {}

    def metrics(self) -> dict[str, float]:
        """Return the values by their names, without the prefix. The values of further labels follow after spaces."""
        with urlopen(f"{self.page}metrics", timeout=PATIENCE_SECONDS) as response:
            families = list(text_string_to_metric_families(response.read().decode()))
        found = {}
        for kind, sample in ((family.type, sample) for family in families for sample in family.samples):
            labels = (value for label, value in sorted(sample.labels.items()) if label not in ("run", "peer"))
            found[name := " ".join([sample.name.removeprefix("grapevine_"), *labels])] = sample.value
            if kind == "counter":
                assert sample.value >= self._counters.get(name, 0.0), name
                self._counters[name] = sample.value
        return found

    def state(self) -> Any:
        with urlopen(f"{self.page}state", timeout=PATIENCE_SECONDS) as response:
            return json.load(response)

    def wait_until(self, condition: Callable[[dict[str, float]], object]) -> dict[str, float]:
        end = time.monotonic() + PATIENCE_SECONDS
        while not condition(found := self.metrics()):
            assert time.monotonic() < end, ({name: x for name, x in found.items() if x}, self.machine.output)
            time.sleep(0.2)
        return found

    def wait_for_state(self, state: str) -> dict[str, float]:
        return self.wait_until(lambda found: found.get(f"script_state {state}"))


@pytest.mark.nightly
def test_a_machine_is_late_and_then_lost(machine: Start, tmp_path: Path) -> None:
    (tmp_path / "train.py").write_text(SCRIPT)
    words = ["run", "--join", free_address(), "train.py", "1"]
    first = Watched(machine(*words))
    second = Watched(machine(*words, HOLDS="1"))
    found = first.wait_until(lambda found: 0 < found["script_part_ratio"] < 1 and "script_remaining_seconds" in found)
    assert found[f"script_info cpu {socket.gethostname().partition('.')[0]}"] == 1
    assert 0 < found["script_progress_ratio"] < 1

    (tmp_path / "hold").touch()
    first.wait_until(lambda found: found["script_recomputed_rows_total 1"] > 0)
    second.wait_for_state("fast_forwarding")
    far = (
        first.metrics()["script_progress_ratio"] + 40 / 100_000
    )  # a machine that is only a little behind skips no call
    first.wait_until(lambda found: found["script_progress_ratio"] > far)
    (tmp_path / "hold").unlink()
    second.wait_until(lambda found: 0 < found["script_part_ratio"] < 1)
    second.wait_until(
        lambda found: all(found[f"script_seconds_total {part}"] for part in ("start", "shards", "fast_forward"))
    )
    first.wait_until(lambda found: found["script_seconds_total waiting"])
    state = first.state()
    assert state["computed_again"]["1"] > 0
    assert (state["script"]["counter"], state["script"]["state"]) == ("tqdm bar", "training")
    assert first.metrics()["rounds_alone"] == 0

    os.killpg(second.machine.pid, signal.SIGKILL)
    first.wait_until(lambda found: found["script_state cut_off"] and found["rounds_alone"] >= 5)


def test_a_machine_that_differs_is_named_on_the_page_of_another_one(machine: Start, tmp_path: Path) -> None:
    (tmp_path / "train.py").write_text(SCRIPT)
    words = ["run", "--join", free_address(), "--min-peers", "2", "train.py"]
    first, second = (Watched(machine(*words, scale)) for scale in ("1", "3"))
    second.wait_for_state("differs")
    first.wait_until(lambda _: any("has different data" in event["text"] for event in first.state()["events"]))
    assert first.state()["peers"][1]["script"]["state"] == "differs"
    assert first.wait_for_state("training")["rounds_alone"] == 0


@pytest.mark.nightly
def test_a_script_that_splits_its_loader_has_a_device_and_a_progress(machine: Start, tmp_path: Path) -> None:
    (tmp_path / "train.py").write_text(SCRIPT)
    watched = Watched(machine("run", "--split", "loader", "train.py", "1"))
    found = watched.wait_until(lambda found: found.get("script_state training") and "script_remaining_seconds" in found)
    assert any(name.startswith("script_info cpu") for name in found)
