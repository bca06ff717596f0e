"""Runs the programs with short checks, each in a process of its own."""

from pathlib import Path

import pytest

from tests.devices.device import IS_FAKE
from tests.scripts.machines import Start


@pytest.mark.parametrize(
    "name",
    [
        "state_checks.py",
        "task_forward_checks.py",
        *(["fake_checks.py", "rounding_checks.py", "task_pass_checks.py"] if IS_FAKE else []),
        *(["task_round_checks.py", "task_gossip_checks.py", "task_memory_checks.py"] if IS_FAKE else []),
        *(["task_algorithm_checks.py", "mixing_checks.py", "choice_checks.py"] if IS_FAKE else []),
    ],
)
def test_all_checks_pass(name: str, machine: Start) -> None:
    program = Path(__file__).with_name(name)
    assert machine(str(program)).finish().count("passed check_") == program.read_text().count("def check_")
