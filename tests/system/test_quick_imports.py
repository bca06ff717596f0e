"""Tests the imports at the start of a process, and its frozen objects."""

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


@pytest.mark.parametrize(
    ("module", "library"),
    [("options.request", "pydantic"), ("security.keyring", "cryptography"), ("channel.shared_memory", "torch")],
)
def test_no_annotation_completes_a_lazy_import(module: str, library: str) -> None:
    program = f"import sys, grapevine.{module}; print(*sys.modules)"
    assert library not in subprocess.check_output([sys.executable, "-c", program], text=True, timeout=150).split()
