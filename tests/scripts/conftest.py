"""Fixtures for the tests of scripts."""

from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.scripts.machines import Start, machines


@pytest.fixture
def machine(tmp_path: Path) -> Iterator[Start]:
    """Return a function that starts a `Machine`, by default in the folder of the test."""
    with machines(tmp_path) as start:
        yield start
