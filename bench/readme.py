"""Run the examples of the README verbatim, each beside its baseline. The host should be otherwise idle.

    python bench/readme.py [--insert]

It needs the Debian package dataset-fashion-mnist.
"""

from __future__ import annotations

import argparse
import os
import re
import subprocess
import sys
import tempfile
import time
from pathlib import Path

from support.results_page import insert
from support.runs import MAX_SECONDS, ROOT


def lines_with(pattern: str) -> str:
    """Return the lines of the README that contain this pattern."""
    if lines := re.findall(f".*{pattern}.*", (ROOT / "README.md").read_text()):
        return "\n".join(lines)
    raise SystemExit(f"the README has no command with {pattern}")


FORECAST, DPSGD, MATCHA = "examples/forecast.py", lines_with(" up .* dpsgd"), lines_with(" up .* matcha")
LOSS, ACCURACY, TARGET = r"validation loss \S+", r"accuracy on all classes \S+", r"target loss +[\d.]+ s"
#: For each row of the table: its commands, and the pattern of its result in their output.
ROWS = {
    "forecast.py, `python` with one thread": (f"OMP_NUM_THREADS=1 python {FORECAST}", LOSS),
    "forecast.py, `python` with two threads": (f"OMP_NUM_THREADS=2 python {FORECAST}", LOSS),
    "forecast.py, `--local 2`": (f"grapevine run --local 2 {FORECAST}", LOSS),
    "forecast.py, two peers, one is killed": (lines_with(f"--join .*{FORECAST}"), LOSS),
    "sites.py, the largest site alone": ("python examples/sites.py --site 0", ACCURACY),
    "`dpsgd --closing barrier`": (f"{DPSGD} --closing barrier", TARGET),
    "`dpsgd`": (DPSGD, TARGET),
    "`matcha --closing barrier`": (f"{MATCHA} --closing barrier", TARGET),
    "`matcha`": (MATCHA, TARGET),
}


def measure(commands: str, pattern: str) -> str:
    """Return the cells with the seconds of the commands, and with their result."""
    environment = {**os.environ, "PATH": f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}"}
    with tempfile.TemporaryDirectory() as folder:
        Path(folder, "examples").symlink_to(ROOT / "examples")
        began = time.monotonic()
        output = subprocess.check_output(
            ["sh", "-c", commands], cwd=folder, env=environment, text=True, timeout=MAX_SECONDS
        )
        return f"{time.monotonic() - began:.0f} s | {' '.join(re.findall(pattern, output)[-1].split())}"


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--insert", action="store_true", help="also write the table into the docs")
    given = parser.parse_args()
    lines = [f"| one run each, {time.strftime('%Y-%m-%d')} | whole command | result |", "|---|--:|---|"]
    lines += [f"| {name} | {measure(*row)} |" for name, row in ROWS.items()]
    print(table := "\n".join(lines))
    if given.insert:
        insert("readme", table)


if __name__ == "__main__":
    main()
