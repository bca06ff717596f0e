"""Tests `grapevine.fit` in a real notebook kernel, in a plain script, and with bad input."""

import os
import re
import subprocess
import sys
import threading
import time
from collections.abc import Iterator
from importlib import import_module
from pathlib import Path
from typing import Any

import pytest
import torch

import grapevine
from tests.training.counting import Counting

SECONDS = 300
DATA_CELL = """
import torch, grapevine
from torch import nn

x = torch.randn(256, 4, generator=torch.Generator().manual_seed(0))
y = (x.sum(dim=1) > 0).long()

class Points(torch.utils.data.Dataset):
    def __len__(self):
        return len(x)

    def __getitem__(self, i):
        return x[i], y[i]

class Net(nn.Sequential):
    pass

def state():
    import logging, os, random, signal, sys, numpy
    signals = [signal.getsignal(each) for each in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP)]
    generators = torch.get_rng_state().tolist(), random.getstate(), numpy.random.get_state()[1].tolist()
    logs = [*logging.root.handlers], logging.root.level
    children = open(f"/proc/self/task/{os.getpid()}/children").read() if os.path.exists(f"/proc/self/task/{os.getpid()}/children") else ""
    return signals, generators, logs, children, torch.get_num_threads(), os.getcwd(), {**os.environ}, [*sys.path]
"""
TASK_CELL = """
class Job(grapevine.Task):
    hidden: "int" = grapevine.option(4)
    loader = {}

    def model(self):
        return Net(nn.Linear(4, self.hidden), nn.BatchNorm1d(self.hidden), nn.Linear(self.hidden, 2))

    def train_data(self):
        return Points()

    def test_data(self):
        return Points()

    def loss(self, outputs, targets):
        return nn.functional.cross_entropy(outputs, targets)
"""
CHECK = """
assert type(model) is Net and not model.training
assert abs(nn.functional.cross_entropy(model(x), y).item() - report["train_loss"]) < 1e-5
"""


class Notebook:
    """Runs cells in a kernel of ipykernel."""

    def __init__(self, manager: Any, client: Any) -> None:
        self._manager, self._client = manager, client

    def run(self, cell: str, interrupt_at: str | None = None) -> str:
        """Return the output of a cell and its error, if any. Interrupt the kernel once when the output matches this pattern."""
        output, interrupts = "", [interrupt_at] if interrupt_at else []

        def on_message(message: dict[str, Any]) -> None:
            nonlocal output
            output += message["content"].get("text", "")
            if interrupts and re.search(interrupts[0], output):
                interrupts.clear()
                self._manager.interrupt_kernel()

        reply = self._client.execute_interactive(cell, output_hook=on_message, timeout=SECONDS, stop_on_error=False)
        content = reply["content"]
        return output + (f"raised {content['ename']}: {content['evalue']}" if content["status"] == "error" else "")


@pytest.fixture
def notebook(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Notebook]:
    for name in ("IPYTHONDIR", "JUPYTER_DATA_DIR", "JUPYTER_RUNTIME_DIR"):
        monkeypatch.setenv(name, str(tmp_path / "jupyter"))
    start = import_module("jupyter_client.manager").start_new_kernel  # only the extra `dev` has it
    manager, client = start(startup_timeout=SECONDS, kernel_name="python3", cwd=tmp_path)
    try:
        made = Notebook(manager, client)
        assert made.run(DATA_CELL) == ""
        yield made
    finally:
        client.stop_channels()
        manager.shutdown_kernel(now=True)


@pytest.mark.slow
@pytest.mark.processes
@pytest.mark.timeout(2 * SECONDS)
def test_a_notebook_trains_a_task_from_its_cells_and_again_after_an_edit(notebook: Notebook) -> None:
    notebook.run(TASK_CELL.replace("nn.functional.cross_entropy(outputs, targets)", "outputs.no_loss"))
    failed = notebook.run("before = state(); grapevine.fit(Job, peers=2, max_epochs=2)")
    assert "raised FitError: loss() of task 'Job' fails" in failed
    assert "(Cell In[2], line 15)" in failed

    notebook.run(
        TASK_CELL.replace("loader = {}", "def saved_state(self, model): return {'one': model[1].running_mean}")
    )
    output = notebook.run("model, report = grapevine.fit(Job, peers=2, hidden=7, save='file')", r" s  round +[1-9]")
    assert "raised" not in output
    assert "wall time" in output
    assert "\x1b" not in output
    notebook.run("from safetensors.torch import load_file")
    assert notebook.run("assert type(model) is Net and load_file('file')['one'].equal(model[1].running_mean)") == ""
    assert (
        notebook.run("print(report['stop_reason'], model[0].out_features, state() == before)") == "interrupted 7 True\n"
    )


@pytest.mark.nightly
@pytest.mark.processes
@pytest.mark.timeout(SECONDS)
def test_a_script_needs_no_main_guard_even_with_loader_workers(tmp_path: Path) -> None:
    task = TASK_CELL.replace("loader = {}", "loader = {'num_workers': 1, 'multiprocessing_context': 'forkserver'}")
    options = "peers=2, max_epochs=2, monitor='loss', save='model.safetensors'"
    call = f"print('top'); before = state()\nmodel, report = grapevine.fit(Job, {options})\nassert state() == before"
    more = "assert report['samples'] == 512\nopen(report['best']['path']).close()"
    (tmp_path / "train.py").write_text(DATA_CELL + task + call + CHECK + more)
    done = subprocess.run([sys.executable, "train.py"], cwd=tmp_path, capture_output=True, text=True, timeout=SECONDS)
    assert done.returncode == 0, done.stderr
    assert done.stdout.splitlines().count("top") == 1


@pytest.mark.nightly
@pytest.mark.processes
@pytest.mark.timeout(2 * SECONDS)
def test_a_file_is_imported_again_after_an_edit(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    for width in (3, 12):
        Path("edited.py").write_text(DATA_CELL + TASK_CELL.replace("self.hidden", str(width)))
        model, _ = grapevine.fit("edited.py", peers=1, max_rounds=2)
        assert next(model.parameters()).shape == torch.Size([width, 4])
    Path("edited.py").write_text(DATA_CELL + TASK_CELL + "grapevine.fit('edited.py')")
    with pytest.raises(grapevine.FitError, match="runs again when a peer imports the task"):
        grapevine.fit("edited.py")


@pytest.mark.nightly
@pytest.mark.processes
@pytest.mark.timeout(2 * SECONDS)
def test_the_run_saves_its_model_and_ends_when_the_caller_is_killed(tmp_path: Path) -> None:
    program = "import grapevine; grapevine.fit('digits', peers=1, save='kept')"
    environment = {**os.environ, "TMPDIR": str(tmp_path)}
    with subprocess.Popen(
        [sys.executable, "-c", program], cwd=tmp_path, env=environment, stdout=subprocess.PIPE
    ) as caller:
        assert caller.stdout is not None
        rounds = (line.split()[3] for line in caller.stdout if b" s  round " in line)
        assert any(int(each) > 0 for each in rounds)
        caller.kill()
    deadline = time.monotonic() + SECONDS
    while any(tmp_path.glob("grapevine-fit-*")) and time.monotonic() < deadline:
        time.sleep(0.1)
    assert not any(tmp_path.glob("grapevine-fit-*"))
    assert (tmp_path / "kept").stat().st_size


@pytest.mark.slow
@pytest.mark.processes
def test_an_invalid_option_raises_an_error() -> None:
    with pytest.raises(grapevine.FitError, match="--peers: input should be greater") as caught:
        grapevine.fit("digits", peers=0)
    assert (caught.value.exit_code, caught.value.report) == (2, None)


def test_a_task_that_can_not_reach_the_peers_is_refused() -> None:
    lock = threading.Lock()

    class Locked(Counting):
        def model(self) -> torch.nn.Module:
            with lock:
                return super().model()

    with pytest.raises(grapevine.FitError, match=r"Locked, or a global variable that it uses, can't be copied.*lock"):
        grapevine.fit(Locked)
    with pytest.raises(TypeError, match="pass the class"):
        grapevine.fit(Locked())  # type: ignore[arg-type]
