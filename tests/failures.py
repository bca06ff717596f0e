"""A plugin of pytest that appends each failure to the file TEST_FAILURES at once. .ci/run prints the file at the end of its log."""

import os
from pathlib import Path
from typing import Final

import pytest

MAX_LINES: Final = 20
MAX_COLUMNS: Final = 300


def pytest_configure(config: pytest.Config) -> None:
    if (path := os.environ.get("TEST_FAILURES")) and not hasattr(config, "workerinput"):
        config.pluginmanager.register(FailureFile(Path(path)))


class FailureFile:
    def __init__(self, path: Path) -> None:
        self._path = path

    def pytest_runtest_logreport(self, report: pytest.TestReport | pytest.CollectReport) -> None:
        if report.failed:
            with self._path.open("a") as file:
                file.write(f"\nFAILED {report.nodeid}\n")
                file.writelines(f"  {line[:MAX_COLUMNS]}\n" for line in report.longreprtext.splitlines()[-MAX_LINES:])

    pytest_collectreport = pytest_runtest_logreport
