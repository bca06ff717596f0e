"""Tests which modules the fork server imports. This is the process from which all peers are forked, so that they do not need to import
these modules themselves."""

import subprocess
import sys
from multiprocessing import forkserver

import pytest

from grapevine.launch.forking.forkserver import OPTIMIZER_MODULE, context
from grapevine.options.config import validated
from tests import forks


@pytest.mark.parametrize(
    ("options", "makes_optimizers"),
    [({}, False), ({"optimizer": "adam"}, True), ({"task": "tests.daemon.tasks:Linear"}, True)],
    ids=["plain SGD", "adam", "a task that may have its own optimizer"],
)
def test_modules_for_optimizers_are_imported_only_if_peers_need_them(
    options: dict[str, object], makes_optimizers: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("grapevine.launch.forking.forkserver.PRELOAD", forks.USUAL)
    monkeypatch.setattr(forkserver, "ensure_running", lambda: None)  # later tests would use this server
    monkeypatch.setattr(forkserver._forkserver, "_preload_modules", [])
    context(validated(options))
    modules = forkserver._forkserver._preload_modules  # type: ignore[attr-defined]
    assert (OPTIMIZER_MODULE in modules) is makes_optimizers
    assert modules[0] == "grapevine.launch.forking.pause_gc", "the collector would slow down the earlier imports"
    assert modules[-1] == "grapevine.launch.forking.freeze_gc", "modules that are imported later would not be frozen"


ABANDONS = """
import os, sys
from multiprocessing import forkserver
forkserver.set_forkserver_preload(sys.argv[1:])
status, request = forkserver.connect_to_new_process([])
os.close(request)
forkserver.read_signed(status)  # the pid
print(forkserver.read_signed(status))
"""


@pytest.mark.slow
@pytest.mark.parametrize("is_loaded", [False, True])
def test_a_start_that_the_launcher_abandons_prints_no_traceback(is_loaded: bool) -> None:
    modules = [name for name in forks.USUAL if is_loaded and name.endswith("abandoned_starts")]
    done = subprocess.run(
        [sys.executable, "-c", ABANDONS, *modules], capture_output=True, text=True, timeout=120, check=True
    )
    assert (done.stdout, "Traceback" in done.stderr) == ("1\n", not is_loaded)
