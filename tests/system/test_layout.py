"""Tests that tasks need nothing from scripts/, and that a script loads only its own engine."""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

import grapevine
import grapevine_topology

pytestmark = pytest.mark.slow

#: Each case runs in a fork, so that torch is imported once. At the end, a file of the user shadows a module that the engine needs.
ENGINES = """
import os, sys
from pathlib import Path
from unittest.mock import Mock
from grapevine.options.request import ClusterRequest
from grapevine.scripts import cluster, script_process
from grapevine.scripts.channel.messages import Joined

MODULES = {"forward-package": "forward", "forward-hooks": "forward.hooks.hooks", "loader": "loader", "gossip": "gossip"}

def show():
    print(*(name for name, module in MODULES.items() if f"grapevine.scripts.{module}" in sys.modules), flush=True)

cluster.connect_or_inherit = lambda *_: Mock()
cluster.EngineConnection._join = lambda _: Joined(0, 0, 0, "", "")
for options in (
    {"options": {"algorithm": "dpsgd"}},
    {"split": "loader", "seed": 0},
    {"split": "loader"},
    {"split": "loader", "seed": 0, "options": {"checkpoint": "saved"}},
    {"seed": 0},
):
    if not os.fork():
        cluster.Cluster("", 0, ClusterRequest([], **options)).activate()
        show()
        cluster._active.split_loader()
        show()
        os._exit(0)
    assert os.wait()[1] == 0

Path("dataclasses.py").touch()
Path("train.py").write_text("import " + cluster.LOADER_ENGINE)
script_process.run(["train.py"], is_module=False)
"""


def test_a_script_loads_only_its_engine_and_can_switch_to_loader_sharding(tmp_path: Path) -> None:
    command = [sys.executable, "-P", "-c", ENGINES]
    done = subprocess.run(command, cwd=tmp_path, stdout=subprocess.PIPE, text=True, timeout=300, check=True)
    assert done.stdout.splitlines() == [
        *["gossip"] * 2,
        *["loader"] * 2,
        *["forward-package loader"] * 4,  # to agree on directory listings, but without the hooks of the default engine
        "forward-package forward-hooks",
        "forward-package forward-hooks loader",
    ]


@pytest.mark.processes
def test_a_task_trains_without_the_code_for_scripts(tmp_path: Path) -> None:
    shutil.copytree(Path(grapevine.__file__).parent, tmp_path / "grapevine", ignore=shutil.ignore_patterns("scripts"))
    path = os.pathsep.join(map(str, (tmp_path, Path(grapevine_topology.__file__).parents[1])))
    program = """
import importlib.util, grapevine.cli.entry, grapevine.cli.simulate, grapevine.cli.standalone
assert importlib.util.find_spec("grapevine.scripts") is None
grapevine.cli.entry.main()
"""
    words = ["up", "--peers", "2", "--max-rounds", "2", "--metrics-port", "-1", "--save", "model.safetensors"]
    environment = {**os.environ, "PYTHONPATH": path}
    subprocess.run([sys.executable, "-c", program, *words], cwd=tmp_path, env=environment, timeout=300, check=True)
    assert (tmp_path / "model.safetensors").exists()
