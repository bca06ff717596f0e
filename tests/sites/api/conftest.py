"""Fixtures for the tests of `grapevine.Gossip`."""

from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.sites.api.groups import StartGroup, groups


@pytest.fixture
def group(tmp_path: Path) -> Iterator[StartGroup]:
    with groups(tmp_path) as start:
        yield start
