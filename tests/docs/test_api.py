"""Tests the public names of `grapevine`, their docstrings and examples, and the generated API reference."""

import inspect
import re
import runpy
import subprocess
import sys
import textwrap
from pathlib import Path
from typing import Any

import pytest

import grapevine
from grapevine.training.model.replica import Replica
from tests.ports import free_address

GENERATOR = runpy.run_path(str(Path(__file__).parents[2] / "bench" / "pages" / "api_page.py"))


def example(name: str) -> str:
    (code,) = re.findall(r"```python\n(.+?)```", getattr(grapevine, name).__doc__, re.DOTALL)
    return textwrap.dedent(code)


@pytest.mark.slow
def test_the_reference_is_current() -> None:
    assert GENERATOR["PAGE"].read_text() == GENERATOR["reference"](), "run `make api`"


def test_the_reference_has_all_public_names_and_no_internal_members() -> None:
    page = GENERATOR["PAGE"].read_text()
    assert {"__version__", *re.findall(r"### `grapevine\.(\w+)`", page)} == set(grapevine.__all__)
    assert "Cluster.close" in page
    assert "Cluster.activate" not in page


def test_every_argument_is_documented() -> None:
    methods = [each for each in vars(grapevine.Task).values() if inspect.isfunction(each) and each.__name__[0] != "_"]
    functions: list[Any] = [
        grapevine.fit,
        grapevine.join,
        grapevine.part,
        grapevine.Cluster.step,
        grapevine.Gossip.mean,
        grapevine.Gossip.close,
        grapevine.Cluster.close,
        *methods,
    ]
    for function in functions:
        documented = re.findall(r"^- `\**([a-z_]+)`:", GENERATOR["markdown"](inspect.getdoc(function)), re.MULTILINE)
        assert documented == [name for name in inspect.signature(function).parameters if name != "self"]


def test_the_package_lists_its_names_without_importing_torch() -> None:
    program = "import sys, grapevine; print('Task' in dir(grapevine), 'torch' in sys.modules)"
    assert subprocess.check_output([sys.executable, "-c", program], text=True) == "True False\n"


def test_the_example_task_is_valid() -> None:
    names: dict[str, Any] = {}
    exec(example("Task"), names)
    Replica(names["Signs"]()).check()


@pytest.mark.nightly
@pytest.mark.slow
@pytest.mark.processes
def test_the_examples_for_training_loops_run(tmp_path: Path) -> None:
    program = "\n".join(map(example, ("join", "part", "clock", "register_state", "Cluster", "ClusterError", "Gossip")))
    (tmp_path / "train.py").write_text(re.sub(r"127\.0\.0\.1:7000", lambda _: free_address(), program))
    output = subprocess.check_output([sys.executable, "train.py"], cwd=tmp_path, text=True, timeout=150)
    assert "peer 0: 20 steps" in output
    assert "can't join (exit code 2): --preset" in output
    assert (tmp_path / "model.pt").exists()
