"""Fixtures for the tests on a device."""

from tests.script.conftest import machine

__all__ = ["machine"]
