"""A script that fast-forwards decides as with `python`, and one that lacks the result of its training does not exit with 0."""

import json
import os
import re
import signal
from pathlib import Path
from typing import Final

import pytest

from grapevine.channel.variables import STEPS
from grapevine.checkpoints.snapshot import pack_tree, unpack_tree
from grapevine.scripts.checkpoints import script_checkpoints as files
from grapevine.scripts.forward.daemon.log_files import LogWriter, read_records
from grapevine.scripts.forward.protocol.encoding import decode
from grapevine.system.exit_codes import ExitCode
from tests.ports import free_address
from tests.scripts.machines import Start

pytestmark = [pytest.mark.slow, pytest.mark.processes]

#: Its validation has results of 2 MB. With STALL, it makes slow steps, and ends itself when it has a checkpoint of epoch 5 or later.
DECIDING: Final = """
import glob, json, os, sys, time
import torch
from torch import nn

class Wide(nn.Linear):
    def forward(self, x):
        time.sleep(float(os.environ.get("PAUSE", 0)))
        return super().forward(x)

torch.manual_seed(0)
model, held_out, get = Wide(2, 2048), torch.randn(256, 2), os.environ.get
optimizer = torch.optim.SGD(model.parameters(), 30.0)
plateau = torch.optim.lr_scheduler.ReduceLROnPlateau(optimizer, patience=1)
average = [each.detach().clone() for each in model.parameters()]
record, figures = {"best": torch.tensor(1e9), "misses": 0}, []
while get("BEGIN") and not os.path.exists(get("BEGIN")):
    time.sleep(0.05)
for epoch in range(int(get("EPOCHS", 12))):
    for _ in range(2):
        optimizer.zero_grad()
        model(torch.randn(1, 2)).square().mean().backward()
        optimizer.step()
        for mean, each in zip(average, model.parameters()):
            mean.lerp_(each.detach(), 0.1)
        if get("STALL") and epoch >= 5:
            time.sleep(1)
            if any(name >= "saved/script-000000000011" for name in glob.glob("saved/*.ckpt")):
                sys.exit(77)
    figures += [average[0].norm().item(), model.weight.norm().item()]
    with torch.no_grad():
        result = model(held_out)
    if get("NUMPY"):
        result.numpy()
    result.numpy().tofile("predictions.bin")
    if get("VERBOSE"):
        print(result.max().item())
    loss = result.square().mean()
    plateau.step(loss)
    print("epoch", epoch)
    figures += [*result.std(1).numpy()[:2].tolist(), optimizer.param_groups[0]["lr"]]
    record = {"best": loss, "misses": 0} if loss < record["best"] else {**record, "misses": record["misses"] + 1}
    if record["misses"] == 3 or torch.allclose(result, torch.zeros(())):
        break
    if epoch == int(get("TEST_AT", 1)):
        with torch.no_grad():
            model(held_out)
torch.save(model.state_dict(), "model.pt")
if get("RESET"):
    nn.init.zeros_(model.weight)
print("figures", json.dumps([*figures, float(record["best"]), epoch]))
while get("BEGIN") and not os.path.exists("../end"):
    time.sleep(0.05)
"""
QUIET: Final = ("run", "--metrics-port", "-1")
RESUME: Final = (*QUIET, "--checkpoint", "saved", "--checkpoint-every", "0.1")


@pytest.fixture(autouse=True)
def script(tmp_path: Path) -> None:
    (tmp_path / "train.py").write_text(DECIDING)


def assert_as_alone(machine: Start, output: str) -> None:
    own, alone = (json.loads(re.findall("figures (.*)", each)[0]) for each in (output, machine("train.py").finish()))
    assert alone[-1] == 11
    assert own == pytest.approx(alone, rel=1e-4), output


def saved(folder: Path) -> dict[Path, bytes]:
    return {each: each.read_bytes() for each in (folder / "saved").glob("*.ckpt")}


def test_a_resumed_script_decides_as_without_the_interruption(machine: Start, tmp_path: Path) -> None:
    assert "checkpoint keeps" not in machine(*RESUME, "train.py", STALL="1").finish(77)
    before = saved(tmp_path)
    assert "ended after 4 steps" in machine(*RESUME, "train.py", EPOCHS="2").finish(ExitCode.CONFIG)
    assert "ran other forward passes" in machine(*RESUME, "train.py", TEST_AT="9").finish(ExitCode.INCOMPLETE)
    assert saved(tmp_path) == before
    output = machine(*RESUME, "train.py", VERBOSE="1").finish()
    assert "loaded the weights from its checkpoint" in output
    assert output.count("reads a value that is not in the log") == 1
    assert (tmp_path / "model.pt").exists()
    assert_as_alone(machine, output)


def test_a_read_that_is_too_large_for_the_log_stops_the_script(machine: Start, tmp_path: Path) -> None:
    output = machine(*RESUME, "train.py", STALL="1", NUMPY="1").finish(77)
    assert len(re.findall(r"train.py:\d+ reads more values from tensors than a checkpoint keeps", output)) == 1
    before = saved(tmp_path)
    output = machine(*RESUME, "train.py", NUMPY="1").finish(ExitCode.INCOMPLETE)
    assert re.search(r"train.py:\d+ reads a value .* add --resume-changed", output), output
    assert saved(tmp_path) == before
    assert_as_alone(machine, machine(*RESUME, "--resume-changed", "train.py", NUMPY="1").finish())


def test_zeros_decide_nothing_with_a_checkpoint_without_reads(machine: Start, tmp_path: Path) -> None:
    machine(*RESUME, "train.py", STALL="1").finish(77)
    found = files.read(files.files_in(tmp_path / "saved")[0])
    state = {name: value for name, value in unpack_tree(bytes(found.state)).items() if name != "has reads"}
    records = read_records(tmp_path / "saved", found.header.parts)
    kept = [each for each in records if getattr(decode(each.brief), "name", "") != "reads"]
    LogWriter(tmp_path / "saved").write(found.header._replace(parts=()), [kept], [], pack_tree(state).numpy().data)
    assert "The checkpoint is unchanged" in machine(*RESUME, "train.py").finish(ExitCode.INCOMPLETE)


@pytest.mark.parametrize("reset", ["", "1"], ids=["with the final weights", "without them"])
@pytest.mark.nightly
def test_a_machine_that_begins_after_the_end_of_the_other(reset: str, machine: Start, tmp_path: Path) -> None:
    words, started = [*QUIET, "--join", free_address(), "../train.py"], []
    for name in ("first", "late"):
        (tmp_path / name).mkdir()
        started.append(machine(*words, folder=tmp_path / name, BEGIN=f"{tmp_path}/{name}.go", PAUSE="0.1", RESET=reset))
        started[-1].wait_for("as peer")
    (tmp_path / "first.go").touch()
    started[0].wait_for("^figures")
    (tmp_path / "late.go").touch()
    started[1].wait_for("^epoch 5")
    (tmp_path / "end").touch()
    output = started[1].finish(ExitCode.INCOMPLETE if reset else 0)
    started[0].finish()
    assert (
        "ended before it received the current weights" if reset else "this peer fast-forwarded to step 24"
    ) in output
    assert_as_alone(machine, output)


POLITE: Final = """
import signal, time, torch
from tests.scripts.programs import open_end

stops, step = [], 0
signal.signal(signal.SIGTERM, lambda *_: stops.append(1))
model = torch.nn.Linear(2, 1)
optimizer = torch.optim.SGD(model.parameters(), 0.01)
try:
    while not stops:
        model(torch.ones(4, 2)).mean().backward()
        optimizer.step()
        open_end.reach(step := step + 1)
        time.sleep(0.05)
except KeyboardInterrupt:
    pass
torch.save(model.state_dict(), "model.pt")
"""


@pytest.mark.parametrize(
    ("options", "sign"), [("", signal.SIGINT), ("", signal.SIGTERM), ("--local 2 --algorithm dpsgd", signal.SIGTERM)]
)
def test_a_stopped_script_saves_its_model_but_does_not_succeed(
    options: str, sign: signal.Signals, machine: Start, tmp_path: Path
) -> None:
    (tmp_path / "train.py").write_text(POLITE)
    running = machine(*QUIET, *options.split(), "train.py", HOLD="5")
    with running.held():
        os.kill(running.pid, sign)
    assert f"was stopped by {sign.name}" in running.finish(128 + sign)
    assert (tmp_path / "model.pt").exists()


def test_the_launcher_of_hosts_gets_the_steps_of_a_script_without_an_optimizer(machine: Start, tmp_path: Path) -> None:
    lines = "import torch\nmodel = torch.nn.Linear(2, 1)\nfor _ in range(7): model(torch.ones(4, 2)).sum().backward()"
    (tmp_path / "train.py").write_text(lines)
    machine(*QUIET, "train.py", **{STEPS: str(tmp_path / "steps")}).finish()
    assert int.from_bytes((tmp_path / "steps").read_bytes()) == 7
