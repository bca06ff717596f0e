"""Tests what the web page of a machine shows when its script has ended."""

import json
import os
import signal
from pathlib import Path
from urllib.request import urlopen

import pytest

from tests.ports import free_address
from tests.scripts.loader.commands import JOIN, RUN
from tests.scripts.machines import PATIENCE_SECONDS, Start

#: A loop that makes some steps, and then runs the statement from a named pipe. With arguments, it joins the cluster itself.
SCRIPT = """
import contextlib, sys, torch

model = torch.nn.Linear(2, 1)
optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
joined = join(model, optimizer, sys.argv[1], metrics_port=int(sys.argv[2])) if sys.argv[1:] else None
with joined or contextlib.nullcontext():
    for step in range(5):
        optimizer.zero_grad()
        model(torch.randn(8, 2)).square().mean().backward()
        optimizer.step()
    print("trained", flush=True)
    exec(open("statement").read())
"""


@pytest.mark.nightly
@pytest.mark.processes
@pytest.mark.parametrize(
    ("way", "end", "how", "code"),
    [
        ("run", "pass", "finished", 0),
        ("run", "1 / 0", "failed", 1),
        ("run", signal.SIGTERM, "stopped", 143),
        ("join", "1 / 0", "failed", 1),
        ("join", "raise KeyboardInterrupt", "stopped", 1),
    ],
)
def test_the_page_says_how_a_script_has_ended(
    way: str, end: str | signal.Signals, how: str, code: int, machine: Start, tmp_path: Path
) -> None:
    (tmp_path / "train.py").write_text(JOIN + SCRIPT)
    page = free_address()
    port = page.rpartition(":")[2]
    words = {
        "run": [*RUN, "--metrics-port", port, "train.py"],
        "join": ["train.py", free_address(), port],
    }
    os.mkfifo(tmp_path / "statement")
    (command := machine(*words[way])).wait_for("^trained$")
    with urlopen(f"http://{page}/events", timeout=PATIENCE_SECONDS) as events:
        if isinstance(end, str):
            (tmp_path / "statement").write_text(end)
        else:
            os.kill(command.pid, end)
        last = events.read().decode().rpartition("event: end\ndata: ")[2]
    command.finish(code)
    assert json.loads(last)["end"]["how"] == how
