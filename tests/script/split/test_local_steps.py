"""Tests `grapevine run --local-steps` with real processes."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.ports import free_address
from tests.script.machines import Start

#: The loss is linear, so the gradient does not depend on the model. The mean change of the machines' models is then that of one machine.
SCRIPT = """
import time

import torch
from torch.utils.data import DataLoader

x = torch.randn(16 * 16, 5, generator=torch.Generator().manual_seed(0))
weights = torch.nn.Parameter(torch.zeros(5))
optimizer = torch.optim.SGD([weights], lr=1.0)
expected, change, velocity = torch.zeros(5), 0, 0
for step, batch in enumerate(DataLoader(x, batch_size=16), 1):
    time.sleep(0.01 * len(batch))
    optimizer.zero_grad()
    (batch @ weights).mean().backward()
    optimizer.step()
    change -= x[16 * step - 16 : 16 * step].mean(0)
    if step <= 2:
        expected, change = expected + change, 0
    elif step % 4 == 2:
        velocity = 0.5 * velocity + change
        expected, change = expected + change + 0.5 * velocity, 0
    if torch.allclose(weights, expected, atol=1e-5):
        print("as expected after step", step)
"""


@pytest.mark.slow
def test_the_machines_make_a_common_step_with_momentum_after_their_local_steps(machine: Start, tmp_path: Path) -> None:
    """The machines make the first two steps with whole batches."""
    (tmp_path / "train.py").write_text(SCRIPT)
    output = machine("run", "--local", "2", "--local-steps", "4", "--min-peers", "2", "train.py").finish()
    steps = [int(line.split()[-1]) for line in output.splitlines() if line.startswith("as expected")]
    assert steps == [1, 2, 6, 10, 14], output
    assert "the last 2 steps came after the last exchange" in output


LARGE = """
import time

import torch
from torch.utils.data import DataLoader

torch.manual_seed(0)
model = torch.nn.Linear(1000, 1000)
optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
for batch in DataLoader(torch.randn(80, 1000), batch_size=8):
    time.sleep(0.02 * len(batch))
    optimizer.zero_grad()
    model(batch).square().mean().backward()
    optimizer.step()
"""


@pytest.mark.slow
@pytest.mark.parametrize("options", [[], ["--full-precision"]], ids=str)
def test_8_bits_are_announced_and_can_be_forbidden(options: list[str], machine: Start, tmp_path: Path) -> None:
    (tmp_path / "train.py").write_text(LARGE)
    words = ["run", "--join", free_address(), "--min-peers", "2", "--local-steps", "2", *options, "train.py"]
    for each in [machine(*words), machine(*words)]:
        output = each.finish()
        assert output.count("8 bits for each value") == (not options), output
        assert "computed 100%" not in output
