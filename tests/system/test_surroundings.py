"""Tests that commands work in poor surroundings: without a home folder and standard input, with a proxy for web pages, in a folder whose
name is no plain word, and with the simplest language settings."""

import os
import socket
import subprocess
import sys
from collections.abc import Iterator, Mapping
from pathlib import Path

import pytest

HOME = Path(__file__).parents[2]
#: A script of 30 steps.
SCRIPT = """
import torch
print("süß", __file__)
model = torch.nn.Linear(2, 1)
optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
for _ in range(30):
    optimizer.zero_grad()
    model(torch.randn(8, 2)).square().mean().backward()
    optimizer.step()
torch.save(model.state_dict(), "модель.pt")
"""


@pytest.fixture
def environment(tmp_path: Path) -> Iterator[Mapping[str, str]]:
    kept = {name: value for name, value in os.environ.items() if name in ("PATH", "OMP_NUM_THREADS")}
    (tmp_path / "temporary").mkdir()
    with socket.socket() as proxy:
        proxy.bind(("127.0.0.1", 0))  # it accepts no connections
        address = f"http://127.0.0.1:{proxy.getsockname()[1]}"
        yield {
            **kept,
            **dict.fromkeys(("http_proxy", "https_proxy", "all_proxy"), address),
            "HOME": "/proc/no home",  # nobody can create this folder
            "LC_ALL": "C",
            "PYTHONPATH": str(HOME),
            "TMPDIR": str(tmp_path / "temporary"),
        }


@pytest.mark.slow
@pytest.mark.processes
@pytest.mark.parametrize(
    "words",
    [
        ("up", "--peers", "2", "--max-rounds", "3", "--report", "Bericht über 'alles'.json"),
        pytest.param(("run", "--local", "2", "mein skript.py"), marks=pytest.mark.nightly),
    ],
    ids=lambda words: words[0],
)
def test_a_run_ends_well(words: tuple[str, ...], environment: Mapping[str, str], tmp_path: Path) -> None:
    folder = tmp_path / "Jürgen's модели"
    folder.mkdir()
    (folder / "mein skript.py").write_text(SCRIPT, "utf-8")
    command = ["sh", "-c", 'exec "$@" <&-', "sh", sys.executable, "-m", "grapevine", *words]
    done = subprocess.run(command, cwd=folder, env=environment, capture_output=True, text=True, timeout=150)
    assert done.returncode == 0, done.stderr
    assert "Traceback" not in done.stderr
    assert (folder / (words[-1] if words[0] == "up" else "модель.pt")).exists()
    left = [path.name for path in (tmp_path / "temporary").glob("grapevine-*")]
    assert left == [f"grapevine-{os.getuid()}"], "only the private file of the user stays"
