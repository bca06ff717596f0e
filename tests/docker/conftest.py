"""Fixtures for the tests with a Docker engine."""

import pytest

from tests.docker.engine import BUILD_SECONDS, IMAGE, docker, needs_engine


@pytest.fixture(scope="session")
def image() -> str:
    """Build the Docker image from the current code, and return its name. The environment variables PYTHON_IMAGE, TORCH_INDEX, WHEELS and
    PIP_INDEX_URL determine from where the build gets its base image and its packages."""
    needs_engine()
    docker(
        "compose", "build", "peer", timeout=BUILD_SECONDS, environment={"PEER_IMAGE": IMAGE, "COMPOSE_PROFILES": "cpu"}
    )
    return IMAGE
