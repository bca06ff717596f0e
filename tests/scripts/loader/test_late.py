"""Tests `grapevine run --join` with a machine that starts late or ends early."""

import os
import re
import signal
from pathlib import Path

import pytest
import torch

from tests.ports import free_address
from tests.scripts.gossip.runs import check_same_model
from tests.scripts.gossip.test_faults import write_held_script
from tests.scripts.loader.commands import PATIENT, RUN
from tests.scripts.machines import Machine, Start
from tests.scripts.programs.open_end import OpenEnd

pytestmark = [pytest.mark.slow, pytest.mark.processes]

QUIET = (*RUN, "--metrics-port", "-1")
#: Stops early, and keeps the best model. Each evaluation takes a second.
SCRIPT = """
import copy
import sys
import time

import torch
from torch.utils.data import DataLoader, TensorDataset

torch.manual_seed(0)
x = torch.randn(1024, 20)
y = (x[:, :10].sum(1) + 3 * torch.randn(1024) > x[:, 10:].sum(1)).long()
loader = DataLoader(TensorDataset(x[:512], y[:512]), batch_size=64, shuffle=True)
test = DataLoader(TensorDataset(x[512:], y[512:]), batch_size=64)
model = torch.nn.Sequential(torch.nn.Linear(20, 64), torch.nn.ReLU(), torch.nn.Linear(64, 2))
optimizer = torch.optim.AdamW(model.parameters(), lr=3e-3)
criterion = torch.nn.CrossEntropyLoss()
best, bad = 9.0, 0
for epoch in range(100):
    model.train()
    for a, b in loader:
        time.sleep(0.002 * len(a))
        optimizer.zero_grad()
        criterion(model(a), b).backward()
        optimizer.step()
    model.eval()
    time.sleep(float(sys.argv[1]))
    with torch.no_grad():
        loss = sum(criterion(model(a), b).item() for a, b in test) / len(test)
    print(f"epoch {epoch} loss {loss:.5f}", flush=True)
    if loss < best:
        best, bad, kept = loss, 0, copy.deepcopy(model.state_dict())
    else:
        bad += 1
        if bad == 4:
            break
print(f"end {best:.5f} {sum(p.sum().item() for p in kept.values()):.5f}")
"""


@pytest.mark.nightly
def test_a_machine_that_starts_late_reaches_its_last_line(machine: Start, tmp_path: Path) -> None:
    (tmp_path / "train.py").write_text(SCRIPT)
    words = [*QUIET, "--join", free_address(), "train.py", "0.5"]
    first = machine(*words)
    first.wait_for("^epoch 1 ")
    late, best = (re.findall(r"^end (\S+)", each.finish(), re.MULTILINE)[0] for each in (machine(*words), first))
    assert float(late) == pytest.approx(float(best), abs=0.02)  # its epochs end at other steps


#: Counts its steps. Process 0 begins when the other one has made many of them alone. That one then slows down until it gets a shard.
COUNTING = """
import os
import sys
import time

import torch
from torch.utils.data import DataLoader

torch.manual_seed(0)
model = torch.nn.Linear(5, 1)
optimizer = torch.optim.SGD(model.parameters(), lr=0.001)
loader = DataLoader(torch.randn(64, 5), batch_size=16)
while sys.argv[1] == "0" and not os.path.exists(os.environ["FAR"]):
    time.sleep(0.05)
step, has_shared = 0, False
while step < 100:
    for batch in loader:
        has_shared |= len(batch) < 16
        is_waiting = sys.argv[1] == "1" and step >= 40 and not has_shared
        time.sleep(0.5 if is_waiting else 0.004 * len(batch))
        optimizer.zero_grad()
        (model(batch) - 1).square().mean().backward()
        optimizer.step()
        step += 1
        if step == 40:
            os.makedirs(os.environ["FAR"], exist_ok=True)
print("bias", model.bias.item())
torch.save(model.state_dict(), "model.pt")
"""


@pytest.mark.nightly
def test_the_only_process_that_writes_reaches_its_last_line_although_it_has_missed_steps(
    machine: Start, tmp_path: Path
) -> None:
    (tmp_path / "train.py").write_text(COUNTING)
    words = ["--local", "2", "--min-peers", "1", "--log-dir", "logs", "train.py", "{peer}"]
    machine(*QUIET, *words, FAR=str(tmp_path / "far")).finish()
    first = (tmp_path / "logs" / "peer-0.log").read_text()
    assert "skips the steps before it" in first
    assert f"bias {torch.load(tmp_path / 'model.pt')['bias'].item()}\n" in first


#: Accumulates two batches, and makes a further step for the last one. Process 1 begins late.
ACCUMULATING = """
import os
import sys
import time

import torch
from torch.utils.data import DataLoader

model = torch.nn.Linear(5, 1)
optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
loader = DataLoader(torch.randn(61 * 8, 5), batch_size=8)
while sys.argv[1] == "1" and not os.path.exists("far"):
    time.sleep(0.05)
for i, batch in enumerate(loader):
    time.sleep(0.01 * len(batch))
    model(batch).square().mean().backward()
    if i % 2 or i + 1 == len(loader):
        if i == 60:
            time.sleep(1)  # the other process ends meanwhile
            before = model.bias.item()
        optimizer.step()
        optimizer.zero_grad()
    if i == 3:
        os.makedirs(f"{os.environ['COMMON']}/ready-{sys.argv[1]}")
    while i == 16 and not os.path.exists("ready-1"):
        os.makedirs("far", exist_ok=True)
        time.sleep(0.05)
    if i == 16 and sys.argv[1] == "0":
        time.sleep(5)  # so long can a machine alone make steps without noticing another one
if sys.argv[1] == "0":
    print("has made the last step:", before != model.bias.item())
print("bias", model.bias.item())
"""


@pytest.mark.nightly
def test_a_script_that_counts_too_few_batches_does_not_end_the_training_too_early(
    machine: Start, tmp_path: Path
) -> None:
    (tmp_path / "train.py").write_text(ACCUMULATING)
    words = ["--local", "2", "--min-peers", "1", "--whole-batches", "train.py", "{peer}"]
    assert "has made the last step: True" in machine(*QUIET, *words, COMMON=str(tmp_path)).finish()


#: Two optimizers with one clipping, and a layer that is frozen at first. Process 1 begins late. Process 0 trains until it has got
#: parts of 15 batches.
TWO_OPTIMIZERS = """
import os
import sys
import time

import torch
from torch.utils.data import DataLoader

torch.manual_seed(0)
model = torch.nn.Sequential(torch.nn.Linear(5, 5), torch.nn.Tanh(), torch.nn.Linear(5, 1))
model[0].bias.requires_grad_(False)
optimizers = [torch.optim.SGD(model[i].parameters(), lr=0.01, momentum=0.9) for i in (0, 2)]
loader = DataLoader(torch.randn(160, 5), batch_size=16)
while sys.argv[1] == "1" and not os.path.exists("far"):
    time.sleep(0.05)
num_parts = 0
for epoch in range(1000):
    if sys.argv[1] == "0" and num_parts >= 15:
        os.makedirs("ended")
    if os.path.exists("ended"):
        break
    if epoch == 1:
        model.requires_grad_(True)
    if epoch == 2:
        os.makedirs("far", exist_ok=True)
    for batch in loader:
        num_parts += len(batch) < 16
        time.sleep((0.015 if os.path.exists("far") else 0.001) * len(batch))
        model.zero_grad()
        (model(batch) - 1).square().mean().backward()
        torch.nn.utils.clip_grad_norm_(model.parameters(), 0.5)
        for optimizer in optimizers:
            optimizer.step()
        print("weights", torch.nn.utils.parameters_to_vector(model.parameters()).tolist())
"""


@pytest.mark.nightly
def test_a_late_machine_with_two_optimizers_takes_part(machine: Start, tmp_path: Path) -> None:
    (tmp_path / "train.py").write_text(TWO_OPTIMIZERS)
    words = [PATIENT, *QUIET, "--join", free_address(), "train.py"]
    leader = machine(*words, "0")
    leader.wait_for("started a cluster")
    first, second = (each.finish() for each in (leader, machine(*words, "1")))
    assert re.search(r"this peer computed [5-9]\d% of the samples", first), first + second
    assert "skips the steps before it" in second
    assert "different orders" not in first + second
    assert re.findall("weights .*", first)[-1] in re.findall("weights .*", second)


#: Ends with exit code 0 when it is preempted, as Lightning does. The argument lets it exit, wait for the signal, or have a costly part.
PREEMPTED = """
import signal
import sys
import time

import torch
from torch.utils.data import DataLoader
from tests.scripts.programs import open_end

signal.signal(signal.SIGTERM, lambda *_: sys.exit(0))
torch.manual_seed(0)
model = torch.nn.Linear(5, 1)
optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
for step, batch in enumerate(DataLoader(torch.randn(30 * 8, 5), batch_size=8)):
    if step == 20 and sys.argv[1] == "exit":
        sys.exit(0)
    open_end.reach(step)
    time.sleep(0.015 * len(batch) + 2.5 * (step == 20 and sys.argv[1] == "costly"))
    optimizer.zero_grad()
    (model(batch) - 1).square().mean().backward()
    optimizer.step()
    print("step", step, flush=True)
print("bias", model.bias.item())
"""


def start_two(machine: Start, folder: Path, *arguments: str, command: tuple[str, ...] = QUIET) -> list[Machine]:
    """Start the script PREEMPTED on two machines. The first one is the leader."""
    (folder / "train.py").write_text(PREEMPTED)
    words = [*command, "--join", free_address(), "--min-peers", "2", "train.py"]
    holds = ["21" if each == "signal" else "" for each in arguments]
    first = machine(*words, arguments[0], HOLD=holds[0])
    first.wait_until_member()
    return [first, machine(*words, arguments[1], HOLD=holds[1])]


def test_the_leader_goes_on_while_the_other_machine_is_paused(
    machine: Start, open_end: OpenEnd, tmp_path: Path
) -> None:
    script = Path(write_held_script(tmp_path))
    # The paused script may still be behind at the end. Its epochs are then empty, and it never reaches the last step.
    text = script.read_text().replace(
        "    for inputs, targets in loader:", "    began = step\n    for inputs, targets in loader:"
    )
    script.write_text(text.replace("open_end.has_ended(step)", "step == began or open_end.has_ended(step)"))
    words = PATIENT, *QUIET, "--join", free_address(), "--min-peers", "2", str(script), "epochs=100000"
    (first := machine(*words)).wait_until_member()
    with (paused := machine(*words, HOLD="20")).held():
        os.killpg(paused.pid, signal.SIGSTOP)
    first.wait_for_step(40)
    os.killpg(paused.pid, signal.SIGCONT)
    paused.wait_for_step(first.step + 20)
    open_end.end()
    check_same_model([first.finish(), paused.finish()], error=0.5)


@pytest.mark.parametrize(("gone", "how"), [(0, "exit"), (1, "signal")])
def test_a_script_that_exits_does_not_end_the_training_of_the_other(
    gone: int, how: str, machine: Start, tmp_path: Path
) -> None:
    arguments = (how if number == gone else "" for number in (0, 1))
    machines = start_two(machine, tmp_path, *arguments, command=(PATIENT, *QUIET))
    if how == "signal":
        with machines[gone].held():
            os.kill(machines[gone].pid, signal.SIGTERM)
            machines[gone].finish(143)
    outputs = [each.finish(143 if how == "signal" and each is machines[gone] else 0) for each in machines]
    assert re.findall(r"^step (\d+)", outputs[1 - gone], re.MULTILINE) == [*map(str, range(30))], outputs


@pytest.mark.nightly
def test_a_step_waits_for_a_costly_part(machine: Start, tmp_path: Path) -> None:
    outputs = [each.finish() for each in start_two(machine, tmp_path, "", "costly")]
    first, second = (re.findall("bias .*", output) for output in outputs)
    assert first == second != [], outputs
    assert "were dropped" not in "".join(outputs)
