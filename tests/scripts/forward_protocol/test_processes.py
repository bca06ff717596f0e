"""Real processes with a gradient that is too large for the log: faults and late machines leave the result of `python`."""

import json
import os
import re
import signal
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Final

import pytest

from tests.ports import free_address
from tests.scripts.machines import Machine, Start, machines
from tests.scripts.programs.open_end import OpenEnd

pytestmark = [pytest.mark.slow, pytest.mark.processes]

#: The gradient has 1 MB. The model takes some time for each sample, as on an accelerator. Without a number of steps, the test
#: ends the training, after an evaluation. A machine with STALL stops after step 11 until that file exists.
SCRIPT: Final = """
import copy, json, os, sys, time
import torch
from torch import nn
from tests.scripts.programs import open_end

class Slow(nn.Tanh):
    def forward(self, x):
        time.sleep(float(os.environ.get("PAUSE", 0.005)) * len(x))
        global rows
        rows += len(x)
        return super().forward(x)

torch.manual_seed(0)
model = nn.Sequential(nn.Linear(16, 500), Slow(), nn.Linear(500, 500), nn.Tanh(), nn.Linear(500, 1))
average = copy.deepcopy(model).requires_grad_(False)
optimizer = torch.optim.AdamW(model.parameters(), 1e-3, eps=1e-4)
scheduler = torch.optim.lr_scheduler.StepLR(optimizer, 7, 0.8)
test, history, best = torch.randn(24, 16), [], None
for step in range(int(sys.argv[1])) if sys.argv[1:] else open_end.steps(5):
    while step == 12 and not os.path.exists(os.environ.get("STALL", ".")):
        time.sleep(0.05)
    x = torch.randn(24, 16)
    optimizer.zero_grad()
    rows = 0
    (model(x) - x[:, :1].sin()).square().mean().backward()
    has_shard = 0 < rows < len(x)
    optimizer.step()
    scheduler.step()
    with torch.no_grad():
        for mean, weight in zip(average.parameters(), model.parameters()):
            mean.lerp_(weight, 0.05)
        if step % 5 == 4:
            history.append((model(test) - test[:, :1].sin()).square().mean().item())
            if step < 10 and history[-1] == min(history):
                best = copy.deepcopy(model.state_dict())
    print("step", step, time.time(), "shard" if has_shard else "")
    open_end.mark("shard" if has_shard else "whole", step)
    open_end.reach(step + 1)
samples = [each.flatten()[-3:].tolist() for state in (model.state_dict(), average.state_dict(), best) for each in state.values()]
print("result", json.dumps(history + sum(samples, [])))
"""
RUN: Final = ("run", "--metrics-port", "-1", "--full-precision")


@pytest.fixture
def machine(tmp_path: Path) -> Iterator[Start]:
    (tmp_path / "train.py").write_text(SCRIPT)
    with machines(tmp_path) as start:
        yield start


def assert_as_python(machine: Start, outputs: Sequence[str], *arguments: str) -> None:
    def result(output: str) -> list[float]:
        return [*json.loads(re.findall("^result (.*)", output, re.MULTILINE)[0])]

    expected = result(machine("train.py", *arguments, PAUSE="0").finish())
    for output in outputs:
        assert result(output) == pytest.approx(expected, abs=2e-5), output
        assert not re.search("Traceback|has different", output), output


def test_a_kill_and_a_pause_leave_the_result(machine: Start, open_end: OpenEnd) -> None:
    """The others go on during the pause, and the paused machine computes shards again afterwards."""
    words, started = [*RUN, "--join", free_address(), "--min-peers", "4", "train.py"], list[Machine]()
    for hold in ("20", "", "40", ""):
        started.append(machine(*words, HOLD=hold))
        started[-1].wait_until_member()
    killed, steady, paused, other = started
    with killed.held():
        killed.kill()
    with paused.held():
        os.killpg(paused.pid, signal.SIGSTOP)
    steady.wait_for_marks("step", 30)
    os.killpg(paused.pid, signal.SIGCONT)
    paused.wait_for_marks("shard", 15)
    open_end.end()
    assert_as_python(machine, [each.finish() for each in (steady, paused, other)])


@pytest.mark.nightly
def test_late_machines_get_the_optimizer_the_average_and_the_best_model(
    machine: Start, open_end: OpenEnd, tmp_path: Path
) -> None:
    """One catches up and takes part. The other one is still behind when the others end."""
    words = [*RUN, "--join", free_address(), "train.py"]
    first = machine(*words)
    first.wait_until_ahead("^step ")
    late, stalled = machine(*words), machine(*words, STALL="ended")
    late.wait_for("this peer fast-forwarded")
    late.wait_for_more("shard$", 15)
    stalled.wait_for("^step 11 ")
    open_end.end()
    for each in (first, late):
        each.wait_for("^result ")
    (tmp_path / "ended").touch()
    outputs = [each.finish() for each in (first, late, stalled)]
    assert_as_python(machine, outputs)
    num_steps = len(re.findall("^step ", outputs[0], re.MULTILINE))
    assert f"this peer fast-forwarded to step {num_steps} and" in outputs[2], outputs[2]


def test_the_processes_of_one_machine_add_up_large_gradients(machine: Start, open_end: OpenEnd) -> None:
    run = machine(*RUN, "--local", "3", "train.py")
    run.wait_for_marks("shard", 30)
    open_end.end()
    assert_as_python(machine, [run.finish()])
