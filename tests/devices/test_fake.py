"""Tests the fake device itself."""

from __future__ import annotations

from pathlib import Path

from tests.script.machines import Start


def test_the_fake_device_behaves_like_a_gpu(machine: Start) -> None:
    program = Path(__file__).with_name("fake_checks.py")
    assert machine(str(program)).finish().count("passed check_") == program.read_text().count("def check_")
