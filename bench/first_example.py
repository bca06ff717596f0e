"""Measure the first example of the README: `grapevine run --local 2` against plain `python` with one and with two threads.

    python bench/first_example.py [--repeats 3] [--insert]

Nothing is emulated. A time is that of the whole command, with the start of Python, torch and the daemon.
The machine should do nothing else.
"""

from __future__ import annotations

import argparse
import os
import statistics
import subprocess
import sys
import time
from pathlib import Path

from support.results_page import insert

SCRIPT = str(Path(__file__).parents[1] / "examples" / "forecast.py")
#: For each row of the table: the threads of a process, and the arguments of Python.
WAYS = {
    "`python`, one thread": (1, [SCRIPT]),
    "`python`, two threads": (2, [SCRIPT]),
    "`grapevine run --local 2`": (1, ["-m", "grapevine", "run", "--local", "2", SCRIPT]),
}


def measure(threads: int, arguments: list[str]) -> tuple[float, float]:
    """Run the script once. Return the seconds that it took, and its validation loss."""
    environment = {**os.environ, "OMP_NUM_THREADS": str(threads)}
    began = time.monotonic()
    done = subprocess.run([sys.executable, *arguments], env=environment, capture_output=True, text=True, check=True)
    return time.monotonic() - began, float(done.stdout.partition("validation loss")[2].split()[0])


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--repeats", type=int, default=3)
    parser.add_argument("--insert", action="store_true", help="also write the table into the docs")
    given = parser.parse_args()
    repeats = [{name: measure(*way) for name, way in WAYS.items()} for _ in range(given.repeats)]
    title = f"{f'medians of {given.repeats} runs' if given.repeats > 1 else 'one run'}, {time.strftime('%Y-%m-%d')}"
    lines = [f"| {title} | whole command | from, to | validation loss |", "|---|--:|--:|--:|"]
    for name in WAYS:
        seconds, losses = zip(*(repeat[name] for repeat in repeats), strict=True)
        spread = f"{min(seconds):.0f}, {max(seconds):.0f}"
        lines.append(f"| {name} | {statistics.median(seconds):.0f} s | {spread} | {statistics.median(losses):.4f} |")
    print(table := "\n".join(lines))
    if given.insert:
        insert("first example", table)


if __name__ == "__main__":
    main()
