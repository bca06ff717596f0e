"""Tests that a held signal reaches the script although its daemon never answers, and under `grapevine.join`."""

import asyncio
import multiprocessing
import signal
from pathlib import Path

import pytest

from grapevine.checkpoints.checkpoints import files_of
from grapevine.checkpoints.snapshot import read
from grapevine.sites.daemon.stop_requests import Saver, StopRequests
from tests.ports import free_address
from tests.scripts.machines import Start
from tests.virtual.trainer import in_virtual_time

SCRIPT = """
import ctypes, multiprocessing, os, signal, sys, threading, time
from grapevine.scripts.runtime import held_signals

case, (request, daemon) = sys.argv[1], multiprocessing.Pipe()
held_signals.connect = lambda *_: request
held_signals.CHECKPOINT_AT_STOP_SECONDS = 1000 if case in ("twice", "untrained") else 0.1
held_signals.SAME_SIGNAL_SECONDS = 0.01
held_signals.HeldSignals("", lambda: case != "untrained").activate()
assert signal.getsignal(signal.SIGTERM) is signal.SIG_DFL
if case in ("handler", "later"):
    daemon.send_bytes(b"1000" if case == "handler" else b"0.6")
if case == "handler":
    assert signal.signal(signal.SIGTERM, lambda *_: sys.exit(5)) is signal.SIG_DFL
if case == "twice":
    signal.signal(signal.SIGINT, lambda *_: sys.exit(6))
    signal.raise_signal(signal.SIGINT)
    print("held", flush=True)
    time.sleep(0.02)
    signal.raise_signal(signal.SIGINT)
elif case == "native":
    threading.Timer(0.5, os.kill, (os.getpid(), signal.SIGTERM)).start()
    mutex = ctypes.create_string_buffer(128)
    [*map(ctypes.CDLL(None).pthread_mutex_lock, [mutex, mutex])]  # a deadlock
else:
    signal.raise_signal(signal.SIGTERM)
while True:
    time.sleep(0.1)
"""


@pytest.mark.processes
@pytest.mark.parametrize(
    ("case", "code", "text"),
    [
        ("handler", 5, "was not ready"),
        ("later", -signal.SIGTERM, "was not ready within 1 s"),
        ("native", 128 + signal.SIGTERM, "was not ready"),
        ("twice", 6, "held"),
        ("untrained", -signal.SIGTERM, ""),
    ],
)
def test_the_script_stops_without_its_checkpoint(
    case: str, code: int, text: str, machine: Start, tmp_path: Path
) -> None:
    (tmp_path / "held.py").write_text(SCRIPT)
    assert text in machine("held.py", case, folder=tmp_path).finish(code)


JOINED = """
import os, signal, sys, time, torch, grapevine

model = torch.nn.Linear(1, 1)
optimizer = torch.optim.SGD(model.parameters(), 0.001)
options = dict(algorithm="ring-all-reduce", peers=2, min_peers=1, checkpoint="saved", metrics_port=-1)
with grapevine.join(model, optimizer, sys.argv[1], **options) as cluster:
    for step, x in enumerate(torch.utils.data.DataLoader(torch.ones(8000, 1), 4)):
        if step == 5:
            cluster.daemon.terminate()
            signal.raise_signal(signal.SIGTERM)
        optimizer.zero_grad()
        model(x).sum().backward()
        optimizer.step()
        time.sleep(0.05)
"""


@pytest.mark.processes
def test_a_joined_loop_saves_although_its_daemon_gets_the_signal_too(machine: Start, tmp_path: Path) -> None:
    (tmp_path / "joined.py").write_text(JOINED)
    machine("joined.py", free_address(), folder=tmp_path).finish(-signal.SIGTERM)
    assert max(read(file).position for file in files_of(tmp_path / "saved", 0)) >= 5


@pytest.mark.parametrize(("usual", "is_saved"), [(1.0, False), (60.0, True)])
@in_virtual_time
async def test_the_daemon_waits_longer_for_the_checkpoint_after_a_long_step(usual: float, is_saved: bool) -> None:
    saved = asyncio.Event()

    async def save() -> None:
        await asyncio.sleep(90)
        saved.set()

    stops, (script, daemon) = StopRequests(), multiprocessing.Pipe()
    stops.savers[0] = Saver(save, lambda: usual)
    with script:
        stops.add(daemon)
        assert not is_saved or script.recv_bytes() == b"120.0"
        await asyncio.sleep(100)
    assert daemon.closed
    assert saved.is_set() == is_saved
