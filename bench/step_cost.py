"""Compares the CPU time of a task's step with that of a plain loop: ResNet-18 (28 x 28) and MiniLM (64 tokens), AdamW, batches of 16.

    python bench/step_cost.py [--only MiniLM] [further options of `grapevine peer`]

One D-PSGD peer trains with default options and one thread. Its only neighbour never starts, so the result excludes the exchange of models.
All processes of the peer count; start-up and evaluations do not.

To measure another release, put it on PYTHONPATH. It needs the packages of `make test-scripts`.
"""

from __future__ import annotations

import argparse
import os
import secrets
import shutil
import subprocess
import sys
import tempfile
import time
from pathlib import Path

from grapevine.launch.addresses import free_address

#: The number of measured steps of each task in bench/workloads/metered.py.
STEPS = {"ResNet18": 30, "MiniLM": 10}
MAX_SECONDS = 900
PEER = "-m grapevine peer --peer 0 --peers 2 --min-peers 1 --algorithm dpsgd --max-rounds 100000 --eval-samples 1 --save none"


def seconds_per_step(arguments: list[str], steps: int) -> float:
    """Run Python with these arguments until the task has measured its steps."""
    path = os.pathsep.join(filter(None, [os.environ.get("PYTHONPATH"), str(Path(sys.prefix) / "vision")]))
    env = {**os.environ, "PYTHONPATH": path, "OMP_NUM_THREADS": "1", "GRAPEVINE_SECRET": secrets.token_hex(32)}
    env |= {"METERED_ROOT": str(os.getpid()), "METERED_STEPS": str(steps)}
    with tempfile.TemporaryDirectory() as folder, Path(folder, "log").open("w") as log:
        shutil.copy(Path(__file__).parent / "workloads" / "metered.py", folder)
        result, deadline = Path(folder, "seconds"), time.monotonic() + MAX_SECONDS
        process = subprocess.Popen([sys.executable, *arguments], cwd=folder, env=env, stdout=log, stderr=log)
        try:
            while not result.exists():
                if process.poll() is not None or time.monotonic() > deadline:
                    sys.exit(f"no result from {' '.join(arguments)}:\n{Path(log.name).read_text()}")
                time.sleep(0.1)
        finally:
            process.terminate()
            process.wait(MAX_SECONDS)
        return float(result.read_text())


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--only", nargs="+", choices=list(STEPS), default=list(STEPS))
    parser.add_argument("--steps", type=int, help="replaces the task's number of measured steps")
    given, options = parser.parse_known_args()
    print("| model | Grapevine | plain loop (ratio) | plain loop, fused AdamW (ratio) |\n|---|--:|--:|--:|")
    for name in given.only:
        steps = given.steps or STEPS[name]
        addresses = ["--address", free_address(), "--address", free_address()]
        ours = seconds_per_step([*PEER.split(), *addresses, "--task", f"metered:{name}", *options], steps)
        plain = [seconds_per_step(["metered.py", name, *flag], steps) for flag in ([], ["--fused"])]
        print(f"| {name} | {ours:.3f} s |", *(f"{each:.3f} s ({ours / each:.2f}) |" for each in plain), flush=True)


if __name__ == "__main__":
    main()
