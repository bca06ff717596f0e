"""Fixtures for the tests on a device."""

import pytest
import torch

from tests.devices.device import device_type
from tests.scripts.conftest import machine

__all__ = ["machine"]


@pytest.fixture(scope="session", autouse=True)
def has_device() -> None:
    if device_type() is None:
        pytest.exit(
            f"torch {torch.__version__} finds no accelerator; install its build for your GPU, and the driver", 1
        )
