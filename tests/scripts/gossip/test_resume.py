"""Tests that a resumed gossip run has the history of all its phases, and notices a changed script."""

import re
import time
from pathlib import Path

import pytest

from tests.ports import free_address
from tests.scripts.gossip.runs import QUIET, run_local
from tests.scripts.machines import PATIENCE_SECONDS, Start

pytestmark = [pytest.mark.slow, pytest.mark.processes]

SCRIPT = """
import sys, torch
from torch.utils.data import DataLoader

def main():
    torch.manual_seed(0)
    model, x = torch.nn.Linear(2, 1), torch.randn(128, 2)
    for parameters, epochs in ([model.bias], 3), (model.parameters(), int(sys.argv[1])):
        optimizer = torch.optim.SGD(parameters, 0.01)
        for epoch in range(epochs):
            total = 0.0
            for batch in DataLoader(x, 16):
                model.zero_grad()
                loss = model(batch).square().mean()
                loss.backward()
                optimizer.step()
                total += loss.item() * len(batch)
            print("epoch", epoch, total, model(x).square().mean().item())

main()
"""


@pytest.mark.parametrize("options", ["--partition own", "--algorithm dpsgd"])
@pytest.mark.nightly
def test_a_longer_run_needs_consent_and_repeats_the_history(options: str, machine: Start, tmp_path: Path) -> None:
    (tmp_path / "train.py").write_text(SCRIPT)
    run = "run", *QUIET, "--local", "2", "--closing", "barrier", "--checkpoint", "saved", *options.split()
    first = machine(*run, "train.py", "2").finish()
    assert "because it belongs to `train.py 2`" in machine(*run, "train.py", "3").finish(2)
    second = machine(*run, "--resume-changed", "train.py", "3").finish()
    before, after = (re.findall("^epoch .*", each, re.MULTILINE) for each in (first, second))
    assert len(before) == 5
    assert after[:-1] == before, second
    (tmp_path / "train.py").write_text(f"{SCRIPT}print('done')")
    assert "train.py has changed" in machine(*run, "train.py", "3").finish(2)
    assert "warning" not in second


@pytest.mark.nightly
@pytest.mark.parametrize("algorithm", ["ring-all-reduce", "dpsgd"])
def test_a_site_that_rejoins_has_the_history_of_its_checkpoint(algorithm: str, machine: Start, tmp_path: Path) -> None:
    script = SCRIPT.replace("sys, torch", "sys, time, torch").replace(
        "model.zero_grad()", "model.zero_grad(); time.sleep(0.02)"
    )
    words = f"--join {free_address()} --peers 2 --partition own --algorithm {algorithm} --checkpoint saved"
    run, sites = ("run", *QUIET, *words.split(), "--checkpoint-every", "0.1", "train.py", "0"), []
    for name in "ab":
        (folder := tmp_path / name).mkdir()
        (folder / "train.py").write_text(script.replace("bias], 3", "bias], 100_000"))
        sites.append(machine(*run, folder=folder))
        sites[-1].wait_for("grapevine: ")
    before = [sites[1].wait_for(f"^epoch {epoch} .*\n") for epoch in range(2)]
    older, newer, deadline = set(folder.rglob("*.safetensors")), set[Path](), time.monotonic() + PATIENCE_SECONDS
    while len(newer := newer | set(folder.rglob("*.safetensors")) - older) < 2:
        assert time.monotonic() < deadline
        time.sleep(0.05)
    sites[1].kill()
    sites[0].wait_for_more("^epoch", 2)
    again = machine(*run, folder=folder)
    assert [again.wait_for(f"^epoch {epoch} .*\n") for epoch in range(2)] == before, again.output
    again.wait_for("^epoch", count=sites[0].output.count("epoch") + 2)
    assert "could not be restored" not in again.output


#: Its second argument is the number of steps.
SCHEDULED = """
import sys, torch

weight = torch.nn.Parameter(torch.zeros(2))
optimizer = torch.optim.SGD([weight], 1.0)
scheduler = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.5)
for x in torch.utils.data.DataLoader(torch.ones(4 * int(sys.argv[2]), 2), 4):
    optimizer.zero_grad()
    (weight * x).mean().backward()
    optimizer.step()
    scheduler.step()
print(f"step {scheduler.last_epoch}, rate {optimizer.param_groups[0]['lr']}")
"""


def test_a_finished_run_continues_at_the_step_of_its_scheduler(machine: Start, tmp_path: Path) -> None:
    (tmp_path / "script.py").write_text(SCHEDULED)
    options = "--algorithm dpsgd --checkpoint saved"
    run_local(machine, tmp_path, 2, options, "6", script="script.py")
    assert "--resume-changed" in machine("run", "--local", "2", *options.split(), "script.py", "10").finish(2)
    for output in run_local(machine, tmp_path, 2, f"{options} --resume-changed", "10", script="script.py"):
        assert f"step 10, rate {0.5**10}" in output
