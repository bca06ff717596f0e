"""Tests that `make test` and `make test-rest` together run each test once."""

from __future__ import annotations

import json
import os
import re
import subprocess
import sys
from pathlib import Path

import pytest

from tests.selection import BUDGET_SECONDS, DURATIONS

pytestmark = pytest.mark.slow

TESTS = """
import pytest

def test_new(): ...

def test_long(): ...

def test_skipped(): pytest.skip()

@pytest.mark.smoke
def test_smoke(): ...

@pytest.mark.docker
def test_image(): ...

@pytest.mark.parametrize("case", range(4))
def test_cases(case): ...
"""
RECORDED = {"long": 99, "skipped": 99, "smoke": 99, "deleted": 99, "cases": BUDGET_SECONDS / 2}


@pytest.fixture
def project(tmp_path: Path) -> Path:
    (tmp_path / "test_all.py").write_text(TESTS)
    (tmp_path / DURATIONS).parent.mkdir()
    (tmp_path / DURATIONS).write_text(json.dumps({f"test_all.py::test_{key}": each for key, each in RECORDED.items()}))
    return tmp_path


def passed(project: Path, *options: str) -> list[str]:
    variables = os.environ | {"PYTHONPATH": str(Path(__file__).parents[2]), "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}
    words = [sys.executable, "-m", "pytest", "-p", "tests.selection", "-rp", *options]
    output = subprocess.check_output(words, cwd=project, env=variables, text=True, timeout=120)
    return re.findall(r"^PASSED \S*::test_(\S+)", output, re.MULTILINE)


def test_each_test_is_in_one_part(project: Path) -> None:
    assert passed(project, "--part", "quick") == ["new", "smoke", "cases[0]", "cases[2]"]
    assert passed(project, "--part", "rest") == ["long", "image", "cases[1]", "cases[3]"]


def test_only_tests_that_pass_get_new_durations(project: Path) -> None:
    assert passed(project, "--record-durations", "-k", "test_long or test_skipped") == ["long"]
    durations = {key.rpartition("_")[2]: each for key, each in json.loads((project / DURATIONS).read_text()).items()}
    assert durations.pop("long") < 99
    assert durations == {"skipped": 99, "smoke": 99, "cases": BUDGET_SECONDS / 2}
