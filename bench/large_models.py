"""Measure the cost of a large model on this host: the step time of a script, and the peak memory of a D-PSGD peer.

    python bench/large_models.py step|memory [--parameters 25000000] [OPTIONS OF GRAPEVINE]

step: two processes of a script with ring all-reduce.
memory: three peers of a task on a ring. The result is the growth of the peak resident memory from this size to twice the size, in models.
"""

from __future__ import annotations

import argparse
import os
import shutil
import socket
import subprocess
import sys
import tempfile
from contextlib import ExitStack
from pathlib import Path

WORKLOAD = Path(__file__).resolve().parent / "workloads" / "large.py"


def start(words: list[str], parameters: int, folder: str, stdout: int | None = None) -> subprocess.Popen[bytes]:
    variables = os.environ | {"PARAMETERS": str(parameters), "OMP_NUM_THREADS": "1"}
    command = [sys.executable, "-m", "grapevine", words[0], "--metrics-port", "-1", *words[1:]]
    return subprocess.Popen(command, env=variables, cwd=folder, stdout=stdout)


def peak_bytes(parameters: int, options: list[str], folder: str) -> int:
    """Return the highest peak memory of three peers."""
    with ExitStack() as stack:
        ports = [stack.enter_context(socket.create_server(("127.0.0.1", 0))).getsockname()[1] for _ in range(3)]
    words = [
        "peer",
        "--peers=3",
        "--algorithm=dpsgd",
        "--trainer=thread",
        "--chunks=2",
        "--max-rounds=8",
        "--save=none",
    ]
    words += ["--task=large:Large", *(f"--address=127.0.0.1:{port}" for port in ports), *options]
    peers = [start([*words, f"--peer={peer}"], parameters, folder, subprocess.DEVNULL) for peer in range(3)]
    ends = [os.wait4(each.pid, 0) for each in peers]
    if any(status for _, status, _ in ends):
        sys.exit("a peer failed")
    return 1024 * max(usage.ru_maxrss for _, _, usage in ends)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("figure", choices=("step", "memory"))
    parser.add_argument("--parameters", type=int, default=25_000_000)
    given, options = parser.parse_known_args()
    with tempfile.TemporaryDirectory() as folder:
        shutil.copy(WORKLOAD, folder)
        if given.figure == "step":
            words = ["run", "--local", "2", "--algorithm", "ring-all-reduce", *options, WORKLOAD.name]
            sys.exit(start(words, given.parameters, folder).wait())
        small, large = (peak_bytes(factor * given.parameters, options, folder) for factor in (1, 2))
    print(
        f"peak memory: {small / 1e6:.0f} and {large / 1e6:.0f} MB, so {(large - small) / (4 * given.parameters):.1f} models"
    )


if __name__ == "__main__":
    main()
