"""Tests `grapevine run --local-steps` with real processes."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.session.test_run import started

#: The loss is linear, so the gradient does not depend on the model. The mean of the machines' models is then the model of one machine.
SCRIPT = """
import time

import torch
from torch.utils.data import DataLoader

x = torch.randn(14 * 16, 5, generator=torch.Generator().manual_seed(0))
weights = torch.nn.Parameter(torch.zeros(5))
optimizer = torch.optim.SGD([weights], lr=1.0)
for step, batch in enumerate(DataLoader(x, batch_size=16), 1):
    time.sleep(0.01 * len(batch))
    optimizer.zero_grad()
    (batch @ weights).mean().backward()
    optimizer.step()
    if torch.allclose(weights, -x[: 16 * step].sum(0) / 16, atol=1e-5):
        print("as alone after step", step)
"""


@pytest.mark.slow
def test_the_machines_continue_with_the_mean_of_their_models_after_their_local_steps(tmp_path: Path) -> None:
    """The machines make the first two steps with whole batches."""
    with started(tmp_path, SCRIPT, "--local-steps", "4", "--min-peers", "2") as process:
        output, _ = process.communicate(timeout=120)
    assert process.returncode == 0, output
    steps = [int(line.split()[-1]) for line in output.splitlines() if line.startswith("as alone")]
    assert steps == [1, 2, 6, 10, 14], output
