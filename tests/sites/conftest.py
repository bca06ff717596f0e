"""Fixtures for the tests of sites. Some of their runs include an unchanged script."""

from collections.abc import Iterator

import pytest

from tests.forks import preloaded
from tests.scripts.conftest import machine

__all__ = ["frameworks", "machine"]


@pytest.fixture(scope="module")
def frameworks() -> Iterator[None]:
    """Let the fork server import Lightning and the `Trainer`, which would take each process ten seconds."""
    with preloaded(["lightning", "transformers.trainer"]):
        yield
