"""Fixtures for the tests of `--split loader`."""

from collections.abc import Iterator

import pytest

from tests.scripts.loader.two_processes import Share, two_processes


@pytest.fixture(scope="module")
def share(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Share]:
    """Return a function that runs a scenario in two processes."""
    with two_processes(tmp_path_factory.mktemp("gloo") / "store") as run:
        yield run
