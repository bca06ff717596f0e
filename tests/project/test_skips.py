"""Tests that CI notices a test that it can't run."""

import os
import re
import subprocess
import sys
from pathlib import Path

import pytest

TESTS = """
import pytest

@pytest.mark.skipif(True, reason="needs slurmd")
def test_program(): ...

def test_package(): pytest.importorskip("missing_package")

def test_gpu(): pytest.skip("this machine has no GPU")

@pytest.mark.docker
def test_engine(): pytest.skip("no engine")
"""


@pytest.mark.slow
@pytest.mark.parametrize(("value", "failing"), [("", set()), ("fail", {"program", "package", "module"})])
def test_a_skip_for_missing_software_fails_only_in_ci(
    value: str, failing: set[str], tmp_path: Path, pytestconfig: pytest.Config
) -> None:
    assert pytestconfig.pluginmanager.has_plugin("tests.skips")
    (tmp_path / "test_all.py").write_text(TESTS)
    (tmp_path / "test_module.py").write_text("import pytest\npytest.importorskip('missing_package')\n")
    variables = {"TEST_SKIPS": value, "PYTHONPATH": str(pytestconfig.rootpath), "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}
    (failures := tmp_path / "failures").touch()
    variables["TEST_FAILURES"] = str(failures)
    words = [
        sys.executable,
        "-m",
        "pytest",
        "-p",
        "tests.skips",
        "-p",
        "tests.failures",
        "--continue-on-collection-errors",
    ]
    done = subprocess.run(words, cwd=tmp_path, env=os.environ | variables, capture_output=True, text=True, check=False)
    assert set(re.findall(r"^(?:FAILED|ERROR) \S*test_(\w+)", done.stdout, re.MULTILINE)) == failing, done.stdout
    assert set(re.findall(r"^FAILED \S*test_(\w+)", failures.read_text(), re.MULTILINE)) == failing
    assert ("needs slurmd" in failures.read_text()) == bool(failing)
    assert done.returncode == bool(failing)
