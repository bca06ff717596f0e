"""Tests the frozen objects of a process."""

import subprocess
import sys

import pytest

PROGRAM = """
from grapevine.system.quick_imports import quick_imports

with quick_imports():
    import torch._dynamo
"""


@pytest.mark.slow
def test_a_process_with_the_compiler_ends_without_a_list_of_leaks() -> None:
    done = subprocess.run([sys.executable, "-c", PROGRAM], capture_output=True, text=True, timeout=150, check=True)
    assert done.stderr == ""
