"""`up` and `fit` do the slow parts of their start side by side."""

import gc
import os
import subprocess
import sys
import time
from pathlib import Path

import pytest
import torch
from torch import Tensor

from tests.tasks.launch.tasks import PATIENCE_SECONDS, Signs
from tests.tasks.launch.test_up import DONE_WITHIN, start_command

pytestmark = [pytest.mark.processes, pytest.mark.slow]
#: Prints the modules that the program has imported when it starts the fork server.
UNTIL_FORK_SERVER = """
import multiprocessing.forkserver, os, sys
multiprocessing.forkserver.ensure_running = lambda: (print(*sys.modules, flush=True), os._exit(0))
"""
UP = "from grapevine.__main__ import main; sys.argv[1:] = 'up', '--task', 'digits'; main()"
FIT = "from grapevine.cli import fit_process as f; f._train(f.Request('digits', {}), f.Path(), f.Outcome())"


@pytest.mark.skipif(sys.platform != "linux", reason="other systems have no fork server")
@pytest.mark.parametrize("program", [UP, FIT], ids=["up", "fit"])
def test_the_fork_server_starts_before_the_launcher_imports_torch(program: str, tmp_path: Path) -> None:
    words = [sys.executable, "-c", UNTIL_FORK_SERVER + program]
    modules = set(subprocess.check_output(words, cwd=tmp_path, text=True, timeout=DONE_WITHIN).split())
    assert "grapevine.cli.app" in modules
    assert not modules & {"torch", "grpc"}


class Awaiting(Signs):
    """Records when it loads and computes. Its checks do not end before a second peer has loaded it."""

    def __init__(self) -> None:
        self._record("load")

    def _record(self, event: str) -> set[str]:
        """Return the processes that have recorded an event."""
        with (path := Path(os.environ["EVENTS"])).open("a") as file:
            file.write(f"{os.getpid()} {event} {gc.isenabled()}\n")
        return {line.split()[0] for line in path.read_text().splitlines()}

    def loss(self, outputs: Tensor, targets: Tensor) -> Tensor:
        deadline, is_rehearsal = time.monotonic() + PATIENCE_SECONDS, len(targets) == 32 and not torch.is_grad_enabled()
        while len(self._record("loss")) < 2 and is_rehearsal:
            assert time.monotonic() < deadline, "the second peer waits for the checks of the first"
            time.sleep(0.05)
        return super().loss(outputs, targets)


def test_the_other_peers_start_after_the_first_has_loaded_the_task_and_before_it_has_checked_it(tmp_path: Path) -> None:
    words = f"up --task {__name__}:Awaiting --peers 2 --batch-size 32 --max-rounds 1 --eval-samples 32 --save none"
    with start_command(*words.split(), EVENTS=str(tmp_path / "events")) as process:
        out, err = process.communicate(timeout=DONE_WITHIN)
    assert process.returncode == 0, out + err
    pids, events, collects = zip(*map(str.split, (tmp_path / "events").read_text().splitlines()), strict=True)
    second = next(number for number, pid in enumerate(pids) if pid != pids[0])
    assert "loss" in events[:second], "the first peer must be alone while it may download the files for a pass"
    assert set(collects) == {"True"}, "the fork server has left the garbage collection off"
