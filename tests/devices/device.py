"""Chooses the device for all tests in this folder: the fake one, or with TEST_DEVICE=accelerator the one that torch finds."""

import os
import time
from typing import Final

import torch

from tests.devices import fake

IS_FAKE: Final = os.environ.get("TEST_DEVICE", fake.NAME) == fake.NAME
_NAME: Final = fake.NAME


def device_type() -> str | None:
    """Return the type of the device, without changing this process. None: torch finds no accelerator."""
    if IS_FAKE:
        return fake.NAME
    found = torch.accelerator.current_accelerator()
    return found.type if found is not None and torch.accelerator.device_count() else None


def open_device() -> torch.device:
    """Return the device. Only a process that a test has started may call this, before its first backward pass."""
    return fake.install() if IS_FAKE else torch.device(str(device_type()), 0)


def work(seconds: float) -> None:
    """Let the present computation take so much longer."""
    if IS_FAKE:
        torch.get_device_module(_NAME).work(
            seconds
        )  # through torch, or a trial takes the clock for state of the script
    else:
        time.sleep(seconds)
