"""Real processes with a gradient that is too large for the log: faults and late machines leave the result of `python`."""

from __future__ import annotations

import json
import os
import re
import signal
import sys
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Final

import pytest

from tests.ports import free_address
from tests.script.machines import Machine, Start, machines
from tests.script.scripts.open_end import OpenEnd

pytestmark = [pytest.mark.slow, pytest.mark.processes]

#: The gradient has 1 MB. The model takes some time for each sample, as on an accelerator. Without a number of steps, the test
#: ends the training, after an evaluation. A machine with STALL stops after step 11 until that file exists.
SCRIPT: Final = """
import copy, json, os, sys, time
import torch
from torch import nn
from tests.script.scripts import open_end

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
samples = [each.flatten()[-3:].tolist() for state in (model.state_dict(), average.state_dict(), best) for each in state.values()]
print("result", json.dumps(history + sum(samples, [])))
"""
#: Precedes SCRIPT. When an additional peer has taken the last permit of a direct all-reduce, and before it announces that, it runs FAULT.
DIRECT_FAULT: Final = """
import os, signal, time
from grapevine.channel.board import SharedBoard
from grapevine.protocols.shared_calls import direct

def exchange(self, report, request_close, original=direct.Participant.exchange):
    global is_armed
    is_armed = self.rank == 2 and report.size and self.index > 1
    time.sleep(0.03 if is_armed else 0)
    report = report._replace(obstacle="" if "FAULT" in os.environ else " recovered")
    if reports := original(self, report, request_close):
        print("direct", len(reports), *(each.obstacle for each in reports.values()))
    return reports

def send(self, rank, data, original=SharedBoard.send):
    if is_armed and "FAULT" in os.environ:
        exec(os.environ.pop("FAULT"))
    original(self, rank, data)

direct.Participant.exchange, SharedBoard.send = exchange, send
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


def own_share(output: str) -> int:
    """Return the percentage of the samples that the summary names."""
    return int(re.findall(r"this peer computed (\d+)%", output)[0])


def test_a_kill_and_a_pause_leave_the_result(machine: Start, open_end: OpenEnd) -> None:
    """The others go on during the pause, and the paused machine computes shards again afterwards."""
    words, started = [*RUN, "--join", free_address(), "--min-peers", "4", "train.py"], list[Machine]()
    for _ in range(4):
        started.append(machine(*words))
        started[-1].wait_for("as peer")
    killed, steady, paused, other = started
    steady.wait_for("^step 20 ")
    killed.kill()
    steady.wait_for_more("^step ", 20)
    os.killpg(paused.pid, signal.SIGSTOP)
    steady.wait_for_more("^step ", 30)
    os.killpg(paused.pid, signal.SIGCONT)
    paused.wait_for_more("shard$", 15)
    open_end.end()
    outputs = [each.finish() for each in (steady, paused, other)]
    assert_as_python(machine, outputs)
    assert own_share(outputs[0]) < 70, outputs[0]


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


def test_the_processes_of_one_machine_add_up_large_gradients(machine: Start) -> None:
    output = machine(*RUN, "--local", "3", "train.py", "40").finish()
    assert_as_python(machine, [output], "40")
    assert own_share(output) < 70, output


@pytest.mark.nightly
@pytest.mark.skipif(sys.platform != "linux", reason="a board needs Linux")
@pytest.mark.parametrize(
    ("fault", "afterwards"),
    [("os.kill(os.getpid(), signal.SIGKILL)", "2"), ("time.sleep(2)", "3 +recovered")],
    ids=["kill", "pause"],
)
def test_direct_exchanges_resume_after_a_fault_within_one(
    machine: Start, open_end: OpenEnd, tmp_path: Path, fault: str, afterwards: str
) -> None:
    (tmp_path / "direct.py").write_text(DIRECT_FAULT + SCRIPT)
    run = machine(*RUN, "--local", "3", "direct.py", FAULT=fault)
    run.wait_for_more(f"^direct {afterwards}", 10)
    open_end.end()
    assert_as_python(machine, [run.finish()])
