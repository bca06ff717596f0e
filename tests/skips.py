"""A plugin of pytest. With TEST_SKIPS=fail, which .ci/run sets, a skipped test fails, so that a missing program can't hide it."""

import os
from collections.abc import Generator
from typing import Final

import pytest

#: The reasons that no installation can remove. Tests with the marker `docker` may be skipped too, because they need a running engine.
ALLOWED: Final = (
    "this machine has a GPU",
    "this machine has no GPU",
    "this machine has no x86-64 processor",
    "there is no IPv6 loopback here",
)


@pytest.hookimpl(wrapper=True, tryfirst=True)
def pytest_runtest_makereport(item: pytest.Item) -> Generator[None, pytest.TestReport, pytest.TestReport]:
    report = yield
    return report if item.get_closest_marker("docker") else _checked(report)


@pytest.hookimpl(wrapper=True)
def pytest_make_collect_report() -> Generator[None, pytest.CollectReport, pytest.CollectReport]:
    return _checked((yield))


def _checked[Report: (pytest.TestReport, pytest.CollectReport)](report: Report) -> Report:
    if os.environ.get("TEST_SKIPS") == "fail" and report.skipped and isinstance(report.longrepr, tuple):
        reason = report.longrepr[2]
        if not reason.endswith(ALLOWED):
            report.outcome = "failed"
            report.longrepr = f"{reason}\nTEST_SKIPS=fail does not allow this; add what the test needs to .ci/install"
    return report
