"""Tests that scripts do not wait for a slow link. If any round waited for its vectors, the run would not end."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.script.gossip.runs import QUIET, RECORDING, TRAIN, check_same_model
from tests.script.machines import Start

pytestmark = pytest.mark.processes
MODES = (
    "dpsgd --no-mix-gradients",
    "dpsgd --partition own",
    "matcha --mix-gradients --wire-dtype int8",
    "matcha --local-steps 2 --wire-dtype bf16",
)


@pytest.mark.parametrize(
    "mode", ["dpsgd --mix-gradients", *(pytest.param(each, marks=pytest.mark.scripts) for each in MODES)]
)
def test_scripts_finish_although_one_link_delivers_no_vector(mode: str, machine: Start, tmp_path: Path) -> None:
    options = f"--local 3 --log-dir logs --round-timeout 3000 --algorithm {mode}"
    machine(
        str(Path(RECORDING).with_name("blocked_link.py")), "run", *QUIET, *options.split(), TRAIN, "site={peer}"
    ).finish()
    check_same_model([(tmp_path / "logs" / f"peer-{number}.log").read_text() for number in range(3)])
