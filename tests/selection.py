"""A plugin of pytest that splits the tests into two parts by their recorded durations. `make test` runs the quick part.

Each test function has a time budget, and the quick part has as many of its cases as fit. It also has all functions without a recorded
duration, so a new test runs there until `make durations` measures it.
"""

from __future__ import annotations

import json
from collections import defaultdict
from collections.abc import Sequence
from pathlib import Path
from typing import Final

import pytest

#: The seconds for all cases of a test function in the quick part, while four workers share two cores.
BUDGET_SECONDS: Final = 1.5
#: The mean seconds per case of each function that exceeds the budget.
DURATIONS: Final = Path("tests", "durations.json")


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--part", choices=["quick", "rest"], help="run only the tests of `make test`, or only the others")
    parser.addoption("--record-durations", action="store_true", help=f"update {DURATIONS} for the tests that run")


def pytest_configure(config: pytest.Config) -> None:
    if config.getoption("record_durations") and not hasattr(config, "workerinput"):
        config.pluginmanager.register(DurationRecorder(config.rootpath))


@pytest.hookimpl(tryfirst=True)  # before -k and -m, so that they do not change the part of a case
def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    if (part := config.getoption("part")) is None:
        return
    durations = json.loads((config.rootpath / DURATIONS).read_text())
    functions = defaultdict[str, list[pytest.Item]](list)
    for item in items:
        if not (item.get_closest_marker("docker") or item.get_closest_marker("scripts")):
            functions[_function_of(item.nodeid)].append(item)
    quick = {item for name, cases in functions.items() for item in _affordable(cases, durations.get(name, 0.0))}
    quick.update(item for item in items if item.get_closest_marker("smoke"))
    selected = quick if part == "quick" else {*items} - quick
    config.hook.pytest_deselected(items=[item for item in items if item not in selected])
    items[:] = [item for item in items if item in selected]


def _function_of(node_id: str) -> str:
    return node_id.partition("[")[0]


def _affordable(cases: Sequence[pytest.Item], seconds: float) -> Sequence[pytest.Item]:
    """Return evenly spaced cases that fit into the budget, if each takes `seconds`."""
    if seconds * len(cases) <= BUDGET_SECONDS:
        return cases
    count = int(BUDGET_SECONDS / seconds)
    return [cases[number * len(cases) // count] for number in range(count)]


class DurationRecorder:
    """Measures the tests that pass, including their fixtures. Other tests keep their durations, unless they no longer exist."""

    def __init__(self, root: Path) -> None:
        self._root = root
        self._seconds = defaultdict[str, float](float)
        self._passed = defaultdict[str, list[str]](list)

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        self._seconds[report.nodeid] += report.duration
        if report.when == "call" and report.passed:
            self._passed[_function_of(report.nodeid)].append(report.nodeid)

    def pytest_sessionfinish(self) -> None:
        path = self._root / DURATIONS
        durations = {name: seconds for name, seconds in json.loads(path.read_text()).items() if self._exists(name)}
        for name, cases in self._passed.items():
            total = sum(self._seconds[case] for case in cases)
            if total > BUDGET_SECONDS or name in durations:
                durations[name] = float(f"{total / len(cases):.2g}")
        path.write_text(json.dumps(durations, indent=0, sort_keys=True) + "\n")

    def _exists(self, name: str) -> bool:
        file, *_, function = name.split("::")
        return (self._root / file).exists() and f"def {function}(" in (self._root / file).read_text()
