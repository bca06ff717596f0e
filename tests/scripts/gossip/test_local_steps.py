"""Tests `grapevine run --local-steps` without another option of gossip, with real processes."""

from pathlib import Path

import pytest

from tests.ports import free_address
from tests.scripts.gossip.runs import QUIET, TRAIN, check_same_model, printed, run_local
from tests.scripts.machines import Start

pytestmark = pytest.mark.processes

#: The loss is linear, so the gradient does not depend on the model, and all samples are equal. So any parts give the same displacement.
SCRIPT = """
import time

import torch
from torch.utils.data import DataLoader

weight = torch.nn.Parameter(torch.zeros(()))
optimizer = torch.optim.SGD([weight], lr=1.0)
for batch in DataLoader(torch.ones(12 * 16), batch_size=16):
    time.sleep(0.02)
    optimizer.zero_grad()
    (-batch * weight).mean().backward()
    optimizer.step()
print("weight", weight.item())
"""


def test_the_machines_make_a_common_step_with_momentum_after_their_local_steps(machine: Start, tmp_path: Path) -> None:
    """Three displacements of 4 with Nesterov momentum 0.5 give the steps 6, 7 and 7.5."""
    (tmp_path / "train.py").write_text(SCRIPT)
    outputs = run_local(machine, tmp_path, 2, "--local-steps 4", script="train.py")
    assert [printed("weight", each) for each in outputs] == [20.5, 20.5]


def test_a_machine_whose_partner_does_not_come_has_the_result_of_python(machine: Start, tmp_path: Path) -> None:
    (tmp_path / "train.py").write_text(SCRIPT)
    options = "--local-steps 4 --min-peers 2 --start-timeout 1"
    output = machine("run", *QUIET, "--join", free_address(), *options.split(), "train.py").finish()
    assert printed("weight", output) == 12


@pytest.mark.nightly
def test_machines_can_join_without_a_number_of_peers(machine: Start, tmp_path: Path) -> None:
    words = ["run", *QUIET, "--join", free_address(), "--local-steps", "2", "--split", "loader", TRAIN, "epochs=100000"]
    first = machine(*words, END=str(tmp_path / "end"))
    first.wait_for("^step 20 ")
    late = machine(*words, END=str(tmp_path / "end"))
    late.wait_for("the run is at step")
    first.wait_for(r"samples \d$")
    (tmp_path / "end").touch()
    check_same_model([first.finish(), late.finish()], error=0.5)
