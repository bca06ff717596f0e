"""Selects the cases of a parametrized test that CI runs for each commit."""

from collections.abc import Iterable
from typing import Any

import pytest


def nightly_except(values: Iterable[Any], *kept: Any) -> list[Any]:
    """Return the values of one parameter, of which all but the `kept` ones have the marker `nightly`."""
    values = [*values]
    assert kept, "CI must keep a case of each test"
    assert all(each in values for each in kept), kept
    return [each if each in kept else pytest.param(each, marks=pytest.mark.nightly) for each in values]
