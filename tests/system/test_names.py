"""Tests that modules of the user and modules of Grapevine do not replace each other."""

import json
import subprocess
import sys
from collections.abc import Iterator
from importlib import import_module
from pathlib import Path

import pytest

from grapevine.system import own_process
from grapevine.system.user_modules import put_first
from grapevine.training.loading import load_task

#: Names that modules of Python or of Grapevine have too.
NAMES = ("peer", "topology", "statistics", "secrets", "queue", "signal", "random", "config")
TASK = f"""
import {", ".join(NAMES)}
from grapevine.training.tasks.digits import DigitsMLP
class Own(DigitsMLP):
    found = [{", ".join(f"{name}.owner" for name in NAMES)}]
"""


@pytest.fixture
def folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Path]:
    """The current folder, in which the user has modules with these names."""
    for name in NAMES:
        (tmp_path / f"{name}.py").write_text("owner = 'user'\n")
    (tmp_path / "logging").mkdir()  # a folder with files, not a package
    (tmp_path / "circle.py").write_text(TASK)
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(sys, "path", sys.path[:])
    loaded = dict(sys.modules)
    yield tmp_path
    for name in sys.modules.keys() - loaded.keys():
        del sys.modules[name]
    sys.modules.update(loaded)


def python(folder: Path, *words: str) -> str:
    done = subprocess.run(
        [sys.executable, *words], cwd=folder, capture_output=True, text=True, timeout=150, check=False
    )
    assert done.returncode == 0, done.stderr
    return done.stdout


def test_a_script_imports_the_modules_beside_it(folder: Path) -> None:
    put_first(str(folder))
    assert [import_module(name).owner for name in NAMES] == ["user"] * len(NAMES)
    assert import_module("logging").getLogger


def test_a_task_imports_the_modules_beside_it_and_grapevine_those_of_python(folder: Path) -> None:
    task = load_task("circle:Own")
    assert task.found == ["user"] * len(NAMES)  # type: ignore[attr-defined]
    assert import_module("statistics").median([1, 2, 3]) == 2
    assert import_module("queue").Queue


def test_the_search_for_a_task_is_repeated_only_in_another_folder(
    folder: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    first = type(load_task("circle:Own"))
    with monkeypatch.context() as patch:
        patch.setattr("grapevine.training.loading.searched_first", lambda _: pytest.fail("a second search"))
        assert type(load_task("circle:Own")) is first
    (other := folder / "other").mkdir()
    monkeypatch.chdir(other)
    (other / "circle.py").write_text(
        "import grapevine.training.tasks.digits as digits\nclass Own(digits.DigitsMLP): name = 'other'\n"
    )
    assert load_task("circle:Own").name == "other"
    assert load_task("circle:Own").name == "other", "also when both folders are in sys.path"


@pytest.mark.slow
def test_processes_of_grapevine_ignore_the_modules_in_the_current_folder(folder: Path) -> None:
    for command in (own_process.command("grapevine", "--version")[1:], ["-m", "grapevine", "--version"]):
        assert python(folder, *command).startswith("grapevine ")


@pytest.mark.slow
def test_a_joined_program_imports_no_other_modules_of_python_than_torch_and_numpy_do() -> None:
    """The program of the user searches its own folder first. So such a module could be a file of the user. torch imports numpy.random
    and fractions as soon as the program makes an optimizer. The only exception is zoneinfo, which pydantic needs."""
    program = (
        "import fractions, json, numpy.random, sys, torch, zoneinfo; before = set(sys.modules)\n"
        "import grapevine.scripts.own_loop, grapevine.scripts.gossip.hooks.gossip_loop\n"
        "import grapevine.scripts.forward.hooks.call_loop, grapevine.scripts.loader.hooks.shared_loop\n"
        "grapevine.Gossip\n"
        "print(json.dumps(sorted((sys.modules.keys() - before) & sys.stdlib_module_names)))"
    )
    assert json.loads(python(Path.cwd(), "-c", program)) == []


@pytest.mark.slow
def test_a_cluster_starts_in_a_folder_with_such_modules(folder: Path) -> None:
    words = ["up", "--peers", "2", "--task", "circle:Own", "--lr", "0.01", "--max-rounds", "2", "--save", "none"]
    python(folder, "-m", "grapevine", *words)
