"""Tests what the web page of a machine shows when its script has ended."""

from __future__ import annotations

import json
import signal
import subprocess
import sys
from pathlib import Path
from urllib.request import urlopen

import pytest

from tests.ports import free_address
from tests.script.shared_batches.commands import JOIN, RUN

#: A loop that makes some steps, and then runs the statement in its standard input. With arguments, it joins the cluster itself.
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
    exec(input())
"""


@pytest.mark.scripts
@pytest.mark.processes
@pytest.mark.parametrize(
    ("way", "end", "how"),
    [
        ("run", "pass", "finished"),
        ("run", "1 / 0", "failed"),
        ("run", signal.SIGTERM, "stopped"),
        ("join", "1 / 0", "failed"),
        ("join", "raise KeyboardInterrupt", "stopped"),
    ],
)
def test_the_page_says_how_a_script_has_ended(way: str, end: str | signal.Signals, how: str, tmp_path: Path) -> None:
    (tmp_path / "train.py").write_text(JOIN + SCRIPT)
    page = free_address()
    port = page.rpartition(":")[2]
    words = {
        "run": ["-m", "grapevine", *RUN, "--metrics-port", port, "train.py"],
        "join": ["train.py", free_address(), port],
    }
    with subprocess.Popen(
        [sys.executable, *words[way]], cwd=tmp_path, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True
    ) as process:
        assert process.stdout is not None
        assert process.stdout.readline() == "trained\n"
        with urlopen(f"http://{page}/events", timeout=30) as events:
            if isinstance(end, str):
                print(end, file=process.stdin, flush=True)
            else:
                process.send_signal(end)
            last = events.read().decode().rpartition("event: end\ndata: ")[2]
    assert json.loads(last)["end"]["how"] == how
