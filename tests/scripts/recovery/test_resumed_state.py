"""Real commands restore registered objects and variables, also from the checkpoints of an earlier release."""

import json
import os
import shutil
import signal
from pathlib import Path
from typing import Any

import pytest

from grapevine.scripts.checkpoints.script_checkpoints import newest_header
from tests.scripts.machines import Machine, Start, machines

pytestmark = [pytest.mark.slow, pytest.mark.processes]

SCRIPT = Path(__file__).with_name("averaging.py")
RUN = "run", "--metrics-port", "-1", "--checkpoint", "saved"


def result(process: Machine) -> Any:
    assert "restore" not in process.finish()
    return json.loads(process.printed("(?<=RESULT ).*"))


@pytest.fixture(scope="module")
def expected(tmp_path_factory: pytest.TempPathFactory) -> Any:
    with machines(tmp_path_factory.mktemp("plain")) as start:
        return pytest.approx(result(start(str(SCRIPT))), abs=1e-5)


@pytest.mark.parametrize("split", ["calls", "loader"])
@pytest.mark.parametrize("number", [3, 4])
def test_an_older_checkpoint_continues(split: str, number: int, machine: Start, tmp_path: Path, expected: Any) -> None:
    shutil.copy(SCRIPT, tmp_path)
    found = newest_header(shutil.copytree(SCRIPT.parent / f"format-{number}" / split, tmp_path / "saved"))
    assert found is not None
    assert found[0].format == number
    resumed = machine(*RUN, "--local", "1", "--split", split, *["--resume-changed"] * (number == 3), SCRIPT.name)
    assert result(resumed) == expected
    assert f"step {found[0].steps}" in resumed.output


@pytest.mark.parametrize(
    "options",
    ["--local 1", pytest.param("--local 1 --split loader", marks=pytest.mark.nightly), "--local 2 --partition own"],
)
def test_a_script_that_exits_in_its_loop_gets_its_state_back(
    options: str, machine: Start, tmp_path: Path, expected: Any
) -> None:
    shutil.copy(SCRIPT, tmp_path)
    words = *RUN, "--checkpoint-every", "0.1", *options.split(), SCRIPT.name
    machine(*words, EXIT_AT="20", PAUSE="0.1").finish()
    resumed = machine(*words)
    assert result(resumed) == expected, resumed.output
    assert "processes 2" in resumed.output


#: Each step is the last one before an evaluation.
WITH_STRINGS = """
import os, time, torch

torch.manual_seed(0)
model, loader = torch.nn.Linear(2, 1), torch.utils.data.DataLoader(torch.randn(8, 2), 8)
optimizer = torch.optim.SGD(model.parameters(), 0.01)
last, changes, verdict = "", 0, ""
for epoch in range(40):
    for x in loader:
        optimizer.zero_grad()
        model(x).square().mean().backward()
        optimizer.step()
        if epoch == 4:
            verdict = f"{model.bias.detach().untyped_storage().tolist()}"  # no replay reproduces this
    if (text := str(model.weight)) != last:
        last, changes = text, changes + 1
    if "STOP" in os.environ and epoch > 6:
        print("stop here", flush=True)
        time.sleep(1)
print("strings", changes, verdict)
"""


@pytest.mark.parametrize(
    "options", ["--split loader", pytest.param("--algorithm ring-all-reduce", marks=pytest.mark.nightly)]
)
def test_a_resumed_script_has_the_strings_of_the_run(options: str, machine: Start, tmp_path: Path) -> None:
    (tmp_path / "train.py").write_text(WITH_STRINGS)
    words = *RUN, "--local", "1", *options.split()
    stopped = machine(*words, "train.py", STOP="1")
    stopped.wait_for("stop here")
    os.kill(stopped.pid, signal.SIGTERM)
    stopped.finish(128 + signal.SIGTERM)
    resumed, whole = machine(*words, "train.py"), machine(*words, "--checkpoint", "other", "train.py")
    assert "skips the steps before it" in resumed.finish()
    assert resumed.wait_for("^strings .*\n") == whole.wait_for("^strings 40 .*\n")


#: As in a detector, the number of values in an evaluation depends on the weights, so a replay gets other scores.
WITH_BRANCHES = """
import os, sys, time, torch

class Samples(torch.utils.data.Dataset):
    level = 1.0
    def __len__(self): return int(os.environ.get("SAMPLES", 16))
    def __getitem__(self, index): return torch.ones(2) * self.level / 10

def train():
    for x in loader:
        optimizer.zero_grad()
        (model(x) - 1).square().mean().backward()
        optimizer.step()

torch.manual_seed(0)
model, loader = torch.nn.Linear(2, 1), torch.utils.data.DataLoader(Samples(), 4)
torch.nn.init.zeros_(model.bias)
optimizer, dropout = torch.optim.SGD(model.parameters(), 0.02), torch.nn.Dropout()
loader.dataset.level, low, paths = 1.0, set(), []
for epoch in range(12):
    train()
    score = model.bias.detach().expand(1000)[torch.arange(1000) < 1000 * model.bias].numpy().mean()
    if epoch > 1 and score < 0.5:
        low.add(epoch)
        paths.append(f"{epoch}.pt")
        loader.dataset.level += 1
        optimizer.param_groups[0]["lr"] *= 0.9
        dropout.p = float(os.environ.get("DROPOUT", 0.5))
    if "STOP" in os.environ and epoch > 6:
        print("stop here", low, paths, loader.dataset.level, optimizer.param_groups[0]["lr"], flush=True)
        time.sleep(1)
print("branches", low, paths, loader.dataset.level, optimizer.param_groups[0]["lr"])
print(f"bias {model.bias.item():.5f}")
"""


def stop_after_branches(machine: Start, folder: Path, options: str, **variables: str) -> tuple[tuple[str, ...], str]:
    """Stop a run. Return its command without the script, and what its branches have set."""
    (folder / "train.py").write_text(WITH_BRANCHES)
    # Without the barrier, a delayed peer would get the progress of the other one, and so skip a branch.
    peers = ("--local", "2", "--closing", "barrier") if "dpsgd" in options else ("--local", "1")
    words = *RUN, *peers, *options.split()
    stopped = machine(*words, "train.py", STOP="1", **variables)
    variables_of_run = stopped.wait_for("(?<=stop here )[{]2, 3.*\n")
    os.kill(stopped.pid, signal.SIGTERM)
    stopped.finish(128 + signal.SIGTERM)
    return words, variables_of_run


@pytest.mark.nightly
@pytest.mark.parametrize("options", ["--split loader", "--algorithm ring-all-reduce", "--algorithm dpsgd"])
def test_an_evaluation_that_cannot_be_replayed_leaves_no_trace(options: str, machine: Start, tmp_path: Path) -> None:
    words, of_run = stop_after_branches(machine, tmp_path, options)
    resumed = machine(*words, "train.py")
    assert "different number of values" in resumed.finish()
    assert f"branches {of_run}" in resumed.output
    if "dpsgd" not in options:
        assert resumed.wait_for("^bias .*\n") == machine("train.py").wait_for("^bias .*\n")


@pytest.mark.nightly
@pytest.mark.parametrize("options", ["--split loader", "--algorithm ring-all-reduce", "--algorithm dpsgd"])
def test_a_branch_that_changed_a_layer_stops_the_resume(options: str, machine: Start, tmp_path: Path) -> None:
    words, _ = stop_after_branches(machine, tmp_path, options, DROPOUT="0.1")
    assert "can't restore `dropout`" in machine(*words, "train.py", DROPOUT="0.1").finish(9)


@pytest.mark.nightly
def test_gossip_refuses_a_checkpoint_of_other_data(machine: Start, tmp_path: Path) -> None:
    words, _ = stop_after_branches(machine, tmp_path, "--algorithm dpsgd")
    assert "has 5 batches per epoch instead of 4" in machine(*words, "train.py", SAMPLES="20").finish(2)


#: It exits in a function, whose lines Grapevine does not follow.
NESTED_EXIT = """
import os, sys, time, torch

def train():
    for step, x in enumerate(torch.utils.data.DataLoader(torch.ones(40, 2), 4)):
        optimizer.zero_grad()
        model(x).mean().backward()
        optimizer.step()
        total.add_(1)
        time.sleep(0.1)
        if step == int(os.environ.get("EXIT_AT", -1)):
            sys.exit()

model, total = torch.nn.Linear(2, 1), torch.zeros(())
optimizer = torch.optim.SGD(model.parameters(), 0.01)
for epoch in range(2):
    train()
print("total", total.item())
"""


@pytest.mark.nightly
def test_gossip_applies_no_update_twice_after_an_exit_in_a_function(machine: Start, tmp_path: Path) -> None:
    (tmp_path / "train.py").write_text(NESTED_EXIT)
    words = *RUN, "--checkpoint-every", "0.1", "--local", "2", "--partition", "own", "train.py"
    machine(*words, EXIT_AT="5").finish()
    assert "can't restore `total`" in machine(*words).finish(9)
