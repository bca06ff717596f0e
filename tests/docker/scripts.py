"""What the tests of scripts in Compose and Kubernetes share: the script, and the commands of the guide."""

import os
import re
import subprocess
import sys
from pathlib import Path

import torch

from tests.docker.engine import ROOT, docker, wait_until
from tests.scripts.programs import open_end

#: The folder of the fixture `open_end` must be mounted at /open-end. The script is a single file, so it contains that module.
SCRIPT = f"""{Path(open_end.__file__).read_text()}
import sys, time
import torch

class Slow(torch.nn.Linear):
    def forward(self, x):
        time.sleep(0 if "ALONE" in os.environ else 0.03 * len(x))
        return super().forward(x)

os.environ.setdefault("OPEN_END", "/open-end")
print("arguments", sys.argv[1:])
torch.manual_seed(0)
model = Slow(4, 1)
optimizer = torch.optim.SGD(model.parameters(), 0.001)
for step in steps():
    x = torch.randn(16, 4)
    optimizer.zero_grad()
    (model(x) - x[:, :1]).square().mean().backward()
    optimizer.step()
    print("step", step)
torch.save(model.state_dict(), "model.pt")
"""


def commands(containing: str) -> str:
    """Return the block of shell commands in the guide that contains a text."""
    pages = "".join((ROOT / "docs" / page).read_text() for page in ("scripts/start-a-cluster.md", "guides/restarts.md"))
    blocks: list[str] = re.findall(r"```sh\n(.+?)```", pages, re.DOTALL)
    (found,) = [each for each in blocks if containing in each]
    return found


def output(container: str) -> str:
    words = ["docker", "logs", container]
    return subprocess.run(words, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True, check=False).stdout


def wait_for(container: str, pattern: str, count: int = 1) -> None:
    """Wait until the output of a container has so many matches of a pattern."""

    def has_matched() -> bool:
        text = output(container)
        assert len(re.findall(pattern, text)) >= count, text[-2000:]
        return True

    wait_until(has_matched, 400, f"{container} prints {pattern!r}")


def exit_code(container: str) -> int:
    return int(docker("wait", container, timeout=400))


def assert_as_alone(model: Path, folder: Path) -> None:
    """Compare a model with that of `python`. folder: an empty one for this run."""
    folder.mkdir()
    subprocess.run(
        [sys.executable, "-c", SCRIPT],
        cwd=folder,
        env={**os.environ, "ALONE": "1"},
        check=True,
        stdout=subprocess.DEVNULL,
    )
    torch.testing.assert_close(torch.load(model), torch.load(folder / "model.pt"))
