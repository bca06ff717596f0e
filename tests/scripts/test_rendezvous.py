"""A local run begins as soon as its peers are connected."""

from pathlib import Path

import pytest

from tests.scripts.machines import Start

pytestmark = [pytest.mark.slow, pytest.mark.processes]

WITHOUT_TIMERS = """
from grapevine.scripts.daemon import eager_joining
from grapevine.daemon import joining
from grapevine.__main__ import main

joining.LINK_SECONDS = joining.INTRODUCE_SECONDS = eager_joining.INTRODUCE_SECONDS = 3600.0
main()
"""
ONE_STEP = """
import torch

model = torch.nn.Linear(2, 1)
optimizer = torch.optim.SGD(model.parameters(), 0.1)
model(torch.ones(4, 2)).sum().backward()
optimizer.step()
"""


@pytest.mark.nightly
def test_a_local_run_waits_for_no_timer(machine: Start, tmp_path: Path) -> None:
    (tmp_path / "command.py").write_text(WITHOUT_TIMERS)
    (tmp_path / "train.py").write_text(ONE_STEP)
    output = machine("command.py", "run", "--local", "2", "train.py").finish()
    assert "started a cluster" in output
