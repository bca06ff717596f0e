"""`grapevine run --checkpoint` and `grapevine export` with real processes."""

import json
import re
import shutil
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Final

import pytest
import torch
from safetensors.torch import load_file
from typer.testing import CliRunner

from grapevine.cli.app import app
from grapevine.scripts.checkpoints.script_checkpoints import files_in, newest_header
from grapevine.system.exit_codes import ExitCode
from tests.ports import free_address
from tests.scripts.machines import Start, machines
from tests.scripts.programs.open_end import OpenEnd

pytestmark = [pytest.mark.slow, pytest.mark.processes]

#: It sets no seed unless it gets one, keeps its best model in a file, and loads that at the end.
SCRIPT: Final = """
import json, os, sys, time
import torch
from torch import nn
from layers import Slow
from tests.scripts.programs import open_end

if "SEED" in os.environ:
    torch.manual_seed(int(os.environ["SEED"]))
model = nn.Sequential(nn.Linear(4, 8), Slow(), nn.Linear(8, 1))
optimizer = torch.optim.AdamW(model.parameters(), float(os.environ.get("LR", 0.01)))
scheduler = torch.optim.lr_scheduler.StepLR(optimizer, 7, 0.8)
losses = []
for step in range(40):
    open_end.reach(step)
    x = torch.randn(16, 4) + float(os.environ.get("SHIFT", 0))
    optimizer.zero_grad()
    loss = (model(x) - x[:, :1].sin()).square().mean()
    loss.backward()
    optimizer.step()
    scheduler.step()
    losses.append(loss.item())
    if step == 2:
        torch.save(model.state_dict(), "best.pt")
torch.save(model.state_dict(), "last.pt")
weights = torch.cat([each.flatten() for each in model.parameters()]).tolist()
if "LOAD_BEST" in os.environ:
    model.load_state_dict(torch.load("best.pt"))
print("result", json.dumps(losses + weights + model(x).flatten().tolist()))
"""
LAYERS: Final = """
import os, time, torch
from torch import nn

class Slow(nn.Tanh):
    def forward(self, x):
        time.sleep(float(os.environ.get("PAUSE", 0.003)) * len(x))
        if not torch._C._len_torch_dispatch_stack():  # outside a trial
            print("computes")
        return super().forward(x)
"""
RUN: Final = ("run", "--metrics-port", "-1", "--checkpoint", "saved", "--checkpoint-every", "0.1")


@pytest.fixture
def machine(tmp_path: Path) -> Iterator[Start]:
    (tmp_path / "train.py").write_text(SCRIPT)
    (tmp_path / "layers.py").write_text(LAYERS)
    with machines(tmp_path) as start:
        yield start


def result(output: str) -> list[float]:
    return [*json.loads(re.findall("^result (.*)", output, re.MULTILINE)[0])]


def resumed_at(output: str) -> int:
    return int(re.findall(r"fast-forwarded to step (\d+) and loaded the weights from its checkpoint", output)[0])


def test_other_machines_continue_with_the_result_of_python(machine: Start, tmp_path: Path) -> None:
    variables = {"SEED": "1", "LOAD_BEST": "1"}
    killed = machine(*RUN, "--local", "2", "train.py", HOLD="30", **variables)
    with killed.held():
        killed.wait_until(lambda: len(files_in(tmp_path / "saved")) >= 2, "two checkpoints")
        killed.kill()
    exported = CliRunner().invoke(app, ["export", str(tmp_path / "saved"), "--save", str(tmp_path / "model")])
    assert "not the final weights" in exported.output
    newest, older = files_in(tmp_path / "saved")[:2]  # the kill can come before a third one is deleted
    newest.write_bytes(newest.read_bytes()[:-100])
    output = machine(*RUN, "--local", "3", "train.py", **variables).finish()
    assert f"{newest} is truncated or damaged" in output
    assert resumed_at(output) == int(older.stem.removeprefix("script-")) > 3
    assert "not written" not in output
    assert output.index("computes") > output.index("this peer fast-forwarded")
    last = torch.load(tmp_path / "last.pt")
    assert result(output) == pytest.approx(result(machine("train.py", PAUSE="0", **variables).finish()), abs=1e-5)
    torch.testing.assert_close(last, torch.load(tmp_path / "last.pt"))


@pytest.mark.nightly
def test_a_script_without_a_seed_continues_only_if_it_is_unchanged(machine: Start, tmp_path: Path) -> None:
    whole = machine(*RUN, "train.py").finish()
    exported = CliRunner().invoke(app, ["export", str(tmp_path / "saved"), "--save", str(tmp_path / "model")])
    assert "step 40: 4 tensors\n" in exported.output
    torch.testing.assert_close(load_file(tmp_path / "model"), dict(torch.load(tmp_path / "last.pt")))
    (tmp_path / "saved").rename(tmp_path / "moved")
    run = (*RUN, "--checkpoint", "moved")
    before = {each: each.read_bytes() for each in (tmp_path / "moved").glob("[!.]*")}
    assert "it belongs to `train.py`" in machine(*run, "train.py", "--more").finish(2)
    assert "has different optimizer options" in machine(*run, "train.py", LR="0.02").finish(ExitCode.REFUSED)
    assert "a different first batch" in machine(*run, "train.py", SHIFT="1").finish(ExitCode.REFUSED)
    (tmp_path / "layers.py").write_text(LAYERS + "# a comment")
    assert "layers.py has changed" in machine(*run, "train.py").finish(2)
    assert before == {each: each.read_bytes() for each in (tmp_path / "moved").glob("[!.]*")}
    again = machine(*run, "--resume-changed", "train.py").finish()
    assert resumed_at(again) > 20
    assert result(again) == result(whole)


def test_a_folder_that_becomes_unusable_costs_only_the_checkpoints(machine: Start, tmp_path: Path) -> None:
    (tmp_path / "train.py").write_text(
        SCRIPT.replace("    if step == 2:", "    if step == 0:\n        os.rename('saved', 'gone')\n    if step == 2:")
    )
    output = machine(*RUN, "train.py").finish()
    assert output.count("warning: no checkpoint of step") == 1
    assert result(output)


@pytest.mark.parametrize("split", ["calls", "loader"])
def test_export_gets_the_weights_of_a_running_script(
    machine: Start, tmp_path: Path, split: str, open_end: OpenEnd
) -> None:
    (tmp_path / "count.py").write_text(
        "import time, torch\nfrom tests.scripts.programs import open_end\n"
        "model = torch.nn.Linear(1, 1, bias=False)\ntorch.nn.init.zeros_(model.weight)\n"
        "optimizer = torch.optim.SGD(model.parameters(), 1.0)\n"
        "for step in open_end.steps():\n"
        "    optimizer.zero_grad(); (-model(torch.ones(4, 1)).mean()).backward(); optimizer.step()\n"
        "    open_end.reach(step + 1); time.sleep(0.02)\n"
    )
    address = free_address()
    running = machine("run", "--metrics-port", "-1", "--join", address, "--split", split, "count.py")
    running.wait_for_step(10)
    output = machine(sys.executable, "-m", "grapevine", "export", address, "--save", "model").finish()
    open_end.end()
    running.finish()
    assert load_file(tmp_path / "model")["weight"].item() == int(re.findall(r"step (\d+)", output)[0]) >= 10


def test_a_checkpoint_of_format_1_continues(machine: Start, tmp_path: Path) -> None:
    """If this fails, increase FORMAT, and keep reading format 1."""
    shutil.copytree(Path(__file__).with_name("format-1"), tmp_path / "saved")
    found = newest_header(tmp_path / "saved")
    assert found is not None
    output = machine(*RUN, "--resume-changed", "train.py", SEED="1", PAUSE="0").finish()
    assert resumed_at(output) == found[0].steps
    assert result(output) == pytest.approx(result(machine("train.py", SEED="1", PAUSE="0").finish()), abs=1e-5)
