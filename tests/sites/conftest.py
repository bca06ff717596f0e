"""Fixtures for the tests of sites. Some of their runs include an unchanged script."""

from tests.scripts.conftest import machine

__all__ = ["machine"]
