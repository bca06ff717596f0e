"""Fixtures for all tests. `grapevine` runs commands in this process. The others keep the tests from changing the user's files and Python's
logging."""

import atexit
import gc
import inspect
import logging
import multiprocessing
import os
import shutil
import sys
import tempfile
import threading
from collections.abc import Callable, Generator, Iterator
from dataclasses import dataclass
from pathlib import Path
from types import SimpleNamespace

import hypothesis
import pytest

from grapevine.scripts.launch.folders.workplaces import temporary_name
from tests import forks, ports
from tests.scripts.programs.open_end import OpenEnd

# Tests and their processes run side by side. More threads would only wait for each other, and use the processor while they wait.
os.environ.setdefault("OMP_NUM_THREADS", "1")

# Hypothesis must not report slow examples as errors, because their duration depends on the machine. Tests that hang are ended by pytest.
# Only the nightly run draws new examples, so that a change does not fail because of an unrelated discovery.
hypothesis.settings.register_profile("any machine", deadline=None, derandomize=not os.environ.get("TEST_RANDOM"))
hypothesis.settings.load_profile("any machine")

forks.preload()
atexit.register(gc.unfreeze)  # otherwise Triton reports its frozen objects as leaks
# By default, a DataLoader would start a fork server without torch, which all later tests would use.
if sys.platform == "linux":
    multiprocessing.set_start_method("fork", force=True)

pytest_plugins = ["tests.durations", "tests.failures", "tests.skips"]


@pytest.hookimpl(wrapper=True)
def pytest_collection() -> Generator[None, object, object]:
    """Exclude the imported modules from garbage collection. Each full collection would pause a test for half a second, and so would each
    search for the objects of a script."""
    gc.disable()
    try:
        return (yield)
    finally:
        gc.freeze()
        gc.enable()


def _is_simulation(test: pytest.Function) -> bool:
    # A coroutine runs on the real clock, and Hypothesis reads that clock too.
    if inspect.iscoroutinefunction(test.function) or hasattr(test.function, "hypothesis"):
        return False
    is_of_folder = test.nodeid.startswith(("tests/shared_batch/", "tests/sim/", "tests/virtual/"))
    return (is_of_folder or hasattr(test.module, "run_peers")) and not test.get_closest_marker("timeout")


def pytest_itemcollected(item: pytest.Item) -> None:
    """Let the marker `nightly` imply `scripts`, and the fixture `machine` imply `processes`. Mark the simulations as `virtual`."""
    if isinstance(item, pytest.Function) and _is_simulation(item):
        item.add_marker("virtual")
    if "machine" in getattr(item, "fixturenames", ()):
        item.add_marker("processes")
    if item.get_closest_marker("nightly"):
        item.add_marker("scripts")


@pytest.fixture(scope="module", autouse=True)
def frozen_objects() -> None:
    """Do the same with the modules that earlier tests have imported."""
    gc.collect()
    gc.freeze()


@pytest.fixture(scope="module", autouse=True)
def own_variables(request: pytest.FixtureRequest) -> Iterator[None]:
    """Hide the variables of pytest and of other test modules from the inventory, which would count them as the script's."""
    from grapevine.scripts.runtime.recovery import (
        references,  # torch must not be imported before OMP_NUM_THREADS is set
    )

    all_roots, of_pytest = references._roots, {"_pytest", "pytest", "pluggy", "xdist", "execnet"}

    def is_own(root: references.Reference) -> bool:
        module, is_function, _ = root.path.partition(":")
        if module.startswith("tests."):
            return bool(is_function) or module == request.module.__name__
        return module.partition(".")[0] not in of_pytest

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(references, "_roots", lambda: [*filter(is_own, all_roots())])
        # The `__loader__` of a test module and each `request` lead to the whole session.
        patch.setattr(references, "_CLOSED", references._CLOSED | of_pytest)
        yield


@pytest.fixture(scope="session", autouse=True)
def untraced_seeds() -> None:
    """Keep `torch.manual_seed` from formatting the call stack for each kind of accelerator, which torch shows only if the accelerator fails
    later. With the deep stack of pytest, this would take 7 % of the time of the tests with peers."""
    import torch

    for backend in (torch.cuda, torch.mtia, torch.xpu):
        vars(backend)["traceback"] = SimpleNamespace(format_stack=list)


@pytest.fixture(scope="session", autouse=True)
def state_folder(tmp_path_factory: pytest.TempPathFactory) -> None:
    """Make the peers in tests store their secrets in a temporary folder, and not in the home folder of the user."""
    os.environ["XDG_STATE_HOME"] = str(tmp_path_factory.mktemp("state"))


@pytest.fixture(scope="session", autouse=True)
def deleted_private_copies(tmp_path_factory: pytest.TempPathFactory) -> Iterator[None]:
    """Delete the temporary folders of the commands that tests have killed with all their processes."""
    yield
    names = {temporary_name(Path(folder)) for folder, _, _ in os.walk(tmp_path_factory.getbasetemp())}
    for path in Path(tempfile.gettempdir()).iterdir():
        if path.name.rpartition("-")[0] in names:
            shutil.rmtree(path, ignore_errors=True)


@pytest.fixture(autouse=True)
def restored_logging() -> Iterator[None]:
    """Restore Python's logging after each test, because commands change it."""
    root, hook = logging.getLogger(), threading.excepthook
    handlers = root.handlers[:]
    root.setLevel(logging.WARNING)
    yield
    root.handlers[:] = handlers
    root.setLevel(logging.WARNING)
    logging.getLogger("grapevine.run").setLevel(logging.NOTSET)
    threading.excepthook = hook
    logging.captureWarnings(False)


@pytest.fixture(autouse=True)
def released_ports() -> Iterator[None]:
    """Release the ports that a test has reserved, after its end."""
    with ports.reserved:
        yield


@pytest.fixture
def open_end(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> OpenEnd:
    """Return the switch that ends the training of the scripts that this test starts."""
    made = OpenEnd(tmp_path / "open-end")
    monkeypatch.setenv("OPEN_END", str(made.folder))
    return made


@dataclass(frozen=True, slots=True)
class Done:
    """The result of a command. code: its exit code. out, err: what it wrote to standard output and standard error."""

    code: int
    out: str
    err: str


Grapevine = Callable[..., Done]


@pytest.fixture
def grapevine(monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]) -> Grapevine:
    """Return a function that runs the command `grapevine WORDS` in this process. Only the peers that the command starts have their own
    processes.

    This is faster than a new process for each command, which would have to import torch. tests/docs/test_readme.py tests commands in their
    own processes."""
    from grapevine.cli import main  # imported here, because half of the tests do not need it

    # A command ends its process at once if code of the task still runs, for instance an evaluation. This would end pytest.
    monkeypatch.setattr("grapevine.cli.entry.exit_at_once", sys.exit)

    def run(*words: str) -> Done:
        monkeypatch.setattr(sys, "argv", ["grapevine", *words])
        logging.getLogger().handlers.clear()
        capsys.readouterr()
        code: object = 0
        try:
            main()
        except SystemExit as end:
            code = end.code or 0
        assert isinstance(code, int)
        return Done(code, *capsys.readouterr())

    return run
