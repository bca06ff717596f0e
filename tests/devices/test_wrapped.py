"""Tests the parts of a script for torchrun that need a device."""

import re
from pathlib import Path

import pytest

from tests.devices.test_processes import printed
from tests.scripts.machines import Start

pytestmark = [pytest.mark.slow, pytest.mark.processes]

SCRIPT = str(Path(__file__).with_name("wrapped.py"))
RUN = ("run", "--metrics-port", "-1", "--torchrun", "--local", "2")


@pytest.mark.nightly
def test_ddp_moves_the_batch_and_sync_batch_norm_is_batch_norm(machine: Start) -> None:
    alone = printed("weights", machine(SCRIPT, "plain").finish())
    whole = machine(*RUN, "--min-batch-norm", "96", SCRIPT).finish()
    assert printed("weights", whole) == pytest.approx(alone, abs=1e-4)
    shared = machine(*RUN, SCRIPT).finish()
    assert re.search(r"this peer computed \d\d%", shared), shared
    assert printed("weights", shared) == pytest.approx(alone, abs=0.05)  # each shard has its own statistics
