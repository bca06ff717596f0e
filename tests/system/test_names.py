"""Tests that modules of the user and modules of Grapevine do not replace each other, and that programs for version 0.1 still work."""

from __future__ import annotations

import json
import subprocess
import sys
from collections.abc import Iterator
from importlib import import_module
from pathlib import Path

import pytest

from grapevine.scripts.launch.ssh.messages import GREETING
from grapevine.system import own_process
from grapevine.system.former_names import present_name
from grapevine.system.moved_modules import MOVED
from grapevine.system.user_modules import put_first
from grapevine.system.version import __version__
from grapevine.training.loading import load_task

ROOT = Path(__file__).parents[2]
#: Names that modules of Python, of Grapevine, or of version 0.1 have too.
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
    """The program of the user searches its own folder first. So such a module could be a file of the user. torch imports numpy.random as
    soon as the program makes an optimizer."""
    program = (
        "import json, numpy.random, sys, torch; before = set(sys.modules)\n"
        "import grapevine.scripts.own_loop, grapevine.scripts.gossip.hooks.gossip_loop\n"
        "import grapevine.scripts.forward.hooks.call_loop, grapevine.scripts.loader.hooks.shared_loop\n"
        "print(json.dumps(sorted((sys.modules.keys() - before) & sys.stdlib_module_names)))"
    )
    assert json.loads(python(Path.cwd(), "-c", program)) == []


@pytest.mark.slow
def test_the_names_of_version_0_1_lead_to_the_same_modules(tmp_path: Path) -> None:
    program = """
import peer.exit_codes, topology.graph
from topology import *
from topology.mixing import MixingMatrix, metropolis
from grapevine.topology import Topology
import grapevine.topology.describe
assert callable(grapevine.topology.describe) and grapevine.topology.graph is topology.graph
import grapevine.exit_codes, grapevine_topology
assert peer.exit_codes is grapevine.exit_codes is grapevine.system.exit_codes
assert topology.graph.Topology is Topology is grapevine_topology.Topology
assert peer.__version__ == grapevine.__version__ and peer.__all__ == grapevine.__all__
assert grapevine.exit_codes.__spec__.name == "grapevine.system.exit_codes" and build("ring", 3).num_peers == 3
"""
    for folder in (tmp_path, ROOT):  # the root of the repository has folders with these names
        python(folder, "-c", program)
        assert python(folder, "-m", "peer", "--version").startswith("grapevine ")


@pytest.mark.slow
def test_each_former_path_leads_to_the_present_module(tmp_path: Path) -> None:
    """This runs in another process, because the import of a former name changes `sys.meta_path` and adds attributes to packages."""
    program = """
import json, sys
from importlib import import_module
for former, present in json.loads(sys.argv[1]).items():
    package, _, name = former.rpartition(".")
    found = getattr(__import__(package, fromlist=[name]), name) if package else import_module(former)  # from PACKAGE import NAME
    module = import_module(present)
    assert module.__name__ == module.__spec__.name == present, former
    if present in ("grapevine", "grapevine_topology"):  # their other names are small modules with the same content
        assert all(getattr(found, each) is getattr(module, each) for each in module.__all__), former
    elif present == "grapevine_topology.describe":  # the package has a function with this name
        assert import_module(former) is module and callable(found), former
    else:
        assert found is import_module(former) is module, former
"""
    released = [
        line for line in Path(__file__).with_name("former_modules.txt").read_text().splitlines() if line[0] != "#"
    ]
    oldest = [name.replace("grapevine.topology", "topology").replace("grapevine", "peer") for name in released]
    names = [*MOVED, *released, *oldest]
    python(tmp_path, "-c", program, json.dumps({name: present_name(name) for name in names}))


def test_the_package_training_data_has_the_names_of_the_former_module() -> None:
    data, sampling = map(import_module, ("grapevine.training.data", "grapevine.training.data.sampling"))
    assert data.partition_dataset is sampling.partition_dataset
    assert not hasattr(data, "absent")


def test_no_row_of_the_table_hides_a_present_module() -> None:
    for home in (ROOT / "peer", ROOT / "topology"):
        for path in home.glob("grapevine*/**/*.py"):
            name = ".".join(path.relative_to(home).with_suffix("").parts).removesuffix(".__init__")
            assert present_name(name) == name or name == "grapevine.topology"


@pytest.mark.slow
def test_a_cluster_starts_in_a_folder_with_such_modules(folder: Path) -> None:
    words = ["up", "--peers", "2", "--task", "circle:Own", "--lr", "0.01", "--max-rounds", "2", "--save", "none"]
    python(folder, "-m", "grapevine", *words)


def test_the_launcher_of_an_earlier_release_learns_the_version_of_this_host() -> None:
    command = [sys.executable, "-m", "grapevine.launch.ssh.agent"]
    done = subprocess.run(command, input=b"", capture_output=True, timeout=150, check=False)
    assert f"{GREETING.strip()} {__version__}".encode() in done.stdout, done.stderr
