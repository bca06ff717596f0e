"""Tests `grapevine run` with real processes."""

import asyncio
import os
import re
import signal
import socket
import subprocess
import sys
from pathlib import Path

import pytest

from grapevine.options.request import ClusterRequest
from tests.ports import free_address
from tests.scripts.launch.test_finding import find
from tests.scripts.loader.commands import PATIENT, RUN
from tests.scripts.machines import PATIENCE_SECONDS, Machine, Start
from tests.transport.proxy import Proxy

HOME = Path(__file__).parents[3]
#: An ordinary training script. A step takes some time for each sample, as on an accelerator.
SCRIPT = """
import sys
import time

import torch
from torch.utils.data import DataLoader, TensorDataset

torch.manual_seed(0)
x = torch.randn(1024, 20)
y = (x[:, :10].sum(1) > x[:, 10:].sum(1)).long()
loader = DataLoader(TensorDataset(x[:768], y[:768]), batch_size=64, shuffle=True)
model = torch.nn.Sequential(torch.nn.Linear(20, 32), torch.nn.ReLU(), torch.nn.Linear(32, 2))
optimizer = torch.optim.AdamW(model.parameters(), lr=3e-3)
schedule = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, 48)
steps = samples = 0
for epoch in range(4):
    began = time.monotonic()
    for a, b in loader:
        time.sleep(float(sys.argv[2]) * len(a))
        loss = torch.nn.functional.cross_entropy(model(a), b)
        optimizer.zero_grad()
        loss.backward()
        optimizer.step()
        schedule.step()
        steps, samples = steps + 1, samples + len(a)
seconds = time.monotonic() - began
torch.save(model.state_dict(), sys.argv[1])
with torch.no_grad():
    loss = torch.nn.functional.cross_entropy(model(x[768:]), y[768:]).item()
print(f"{steps} steps, loss {loss:.5f}, {samples} samples, last epoch {seconds:.2f} s")
"""

#: A script that somebody writes to try the tool. It ends before the machines share anything.
SHORT = """
import os
from pathlib import Path

import torch

os.makedirs("results")
model = torch.nn.Linear(8, 1)
optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
model(torch.ones(4, 8)).square().mean().backward()
optimizer.step()
with open("results/log.csv", "a") as log:
    log.write(" ".join({"cat", "dog", "bird", "fish", "cow"}) + "\\n")
"""

#: A script that saves its model when the user presses ctrl-C. This takes a second.
INTERRUPTED = """
import time

import torch

model = torch.nn.Linear(8, 1)
optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
try:
    while True:
        model(torch.ones(4, 8)).square().mean().backward()
        optimizer.step()
        print("step", flush=True)
        time.sleep(0.05)
except KeyboardInterrupt:
    time.sleep(1)
    print("saved", flush=True)
    raise
"""

#: The command `grapevine`, which hangs if it waits for a peer that has not joined.
SLOW_TO_LEAVE = """
import runpy
from grapevine.scripts.launch.local import processes
processes.LEAVE_SECONDS *= 1000
runpy.run_module("grapevine", run_name="__main__")
"""

#: A script that never ends.
ENDLESS = """
import time
import torch
model = torch.nn.Linear(2, 1)
optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
while True:
    optimizer.zero_grad()
    model(torch.randn(8, 2)).square().mean().backward()
    optimizer.step()
    time.sleep(0.02)
"""


def start_two(machine: Start, folder: Path, script: str, *words: str) -> Machine:
    """Start two copies of a script."""
    (folder / "train.py").write_text(script)
    return machine(*RUN, "--local", "2", "--metrics-port", "-1", *words, "train.py")


def run(folder: Path, **variables: str) -> tuple[str, str]:
    """Run two copies of the script, and return what it has printed, and the lines of Grapevine."""
    command = [sys.executable, "-P", PATIENT, *RUN, "--local", "2", "train.py", "model.pt", "0.004"]
    environment = {**os.environ, "PYTHONPATH": str(HOME), **variables}
    done = subprocess.run(command, cwd=folder, env=environment, capture_output=True, text=True, timeout=150)
    assert done.returncode == 0, done.stderr
    return done.stdout, done.stderr


def numbers(text: str) -> list[float]:
    return [float(number) for number in re.findall(r"\d+\.?\d*", text)]


@pytest.mark.slow
def test_two_copies_share_the_batches_and_reach_the_same_loss(machine: Start, tmp_path: Path) -> None:
    """The two copies also show that nothing is needed that only Linux has."""
    (tmp_path / "train.py").write_text(SCRIPT)
    alone = machine("train.py", "model.pt", "0").finish()
    shared, notices = run(tmp_path, PYTHONPATH=f"{HOME / 'tests/system/other_system'}{os.pathsep}{HOME}")
    steps, loss, samples, _ = numbers(alone)
    shared_steps, shared_loss, shared_samples, _ = numbers(shared)
    assert shared_steps == steps == 48
    assert shared_loss == pytest.approx(loss, abs=1e-4), notices
    assert shared_samples < 0.85 * samples  # half of them, except before the second copy is ready


@pytest.mark.slow
def test_a_script_with_an_optimizer_that_is_refused_continues_alone(machine: Start, tmp_path: Path) -> None:
    script = "import torch; torch.optim.LBFGS(torch.nn.Linear(2, 1).double().parameters()); print('last line')"
    (tmp_path / "train.py").write_text(script)
    output = machine(*RUN, "--metrics-port", "-1", "train.py").finish()
    assert "the loop continues without the cluster" in output
    assert "last line" in output.splitlines()


@pytest.mark.nightly
def test_two_copies_can_write_to_the_same_new_folder(machine: Start, tmp_path: Path) -> None:
    start_two(machine, tmp_path, SHORT, "--log-dir", "logs").finish()
    assert len((tmp_path / "results" / "log.csv").read_text().splitlines()) == 1


@pytest.mark.nightly
@pytest.mark.parametrize("is_terminal", [True, False])
def test_ctrl_c_reaches_each_copy_once(is_terminal: bool, machine: Start, tmp_path: Path) -> None:
    """A terminal sends the signal to all processes, and other programs only to the first one."""
    (command := start_two(machine, tmp_path, INTERRUPTED)).wait_for("^step$")
    (os.killpg if is_terminal else os.kill)(command.pid, signal.SIGINT)
    output = command.finish(130)
    assert re.search(r"^saved\ngrapevine: interrupted\ngrapevine: \d+ steps? in", output, re.MULTILINE), output
    assert "Traceback" not in output


@pytest.mark.nightly
@pytest.mark.processes
def test_ctrl_c_ends_all_copies_if_the_shell_has_ignored_it(tmp_path: Path) -> None:
    """Development environments, containers and `kill -INT` send the signal to one process. Shells ignore it for commands with `&`."""
    (tmp_path / "train.py").write_text(ENDLESS)
    command = ["sh", "-c", "trap '' INT; exec \"$@\"", "sh", sys.executable, "-m", "grapevine", *RUN, "--local", "2"]
    environment = {**os.environ, "PYTHONPATH": str(HOME)}
    with subprocess.Popen(
        [*command, "train.py"], cwd=tmp_path, env=environment, stderr=subprocess.PIPE, text=True, start_new_session=True
    ) as launcher:
        try:
            assert launcher.stderr is not None
            assert any("as peer" in line for line in launcher.stderr)
            launcher.send_signal(signal.SIGINT)
            _, errors = launcher.communicate(timeout=PATIENCE_SECONDS)
        finally:
            launcher.terminate()
    assert launcher.returncode == 130
    assert "ended with exit code" not in errors


@pytest.mark.nightly
@pytest.mark.processes
def test_a_machine_that_waits_for_the_first_one_ends_at_once(machine: Start, tmp_path: Path) -> None:
    (tmp_path / "train.py").write_text(ENDLESS)
    (tmp_path / "command.py").write_text(SLOW_TO_LEAVE)
    with socket.socket() as other:
        other.bind(("127.0.0.1", 0))
        waiting = machine("command.py", *RUN, "--join", f"127.0.0.1:{other.getsockname()[1]}", "train.py")
        waiting.wait_for("Another program on this host uses port")
        os.kill(waiting.pid, signal.SIGTERM)
        waiting.finish(128 + signal.SIGTERM)


@pytest.mark.nightly
@pytest.mark.processes
async def test_machines_meet_at_the_address_of_a_router(machine: Start, tmp_path: Path) -> None:
    """A router passes the connections to its own port on to the first machine, which listens at another port."""
    (tmp_path / "train.py").write_text(ENDLESS)
    here = free_address()
    router = Proxy(here)
    words = [*RUN, "--metrics-port", "-1", "--join", await router.start()]
    running = []
    try:
        for options, notice in ((["--listen", here], "can join at"), ([], "joined one other peer")):
            running.append(machine(*words, *options, "train.py"))
            await asyncio.to_thread(running[-1].wait_for, notice)
    finally:
        for each in running:
            each.kill()
        await router.stop()


@pytest.mark.nightly
async def test_machines_that_start_at_the_same_time_get_different_slots(machine: Start, tmp_path: Path) -> None:
    address = free_address()
    start_two(machine, tmp_path, ENDLESS, "--join", address).wait_for("connected to one other peer")
    slots = await asyncio.gather(*(find(ClusterRequest([address])) for _ in range(3)))
    assert sorted(slot.number for slot in slots) == [2, 3, 4]
