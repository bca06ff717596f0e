"""Kill one process of a training run, and measure how long the others stop training: Grapevine compared with torch DDP.

    python bench/pause.py [--peers 4]

All processes run on this machine, and a step takes 0.24 s. One process receives SIGKILL. After that, the benchmark measures the longest
time between two steps of each other process. The pause of a process is this time minus its median time between two steps. The table shows
the longest pause of all remaining processes.

torch DDP can't continue without one of its processes, which are called ranks. `torchrun --max-restarts` stops the other ranks and starts
all of them again. They load their last checkpoint (bench/pause_ddp.py), so the steps since this checkpoint are lost.
"""

from __future__ import annotations

import argparse
import asyncio
import itertools
import json
import os
import signal
import statistics
import subprocess
import sys
import tempfile
import time
from pathlib import Path

from soak import cluster

from grapevine.options.config import validated

STEP_SECONDS = 0.24
#: Seconds of training before and after one process is killed.
BEFORE, AFTER = 15.0, 15.0
#: The longest time, in seconds, in which DDP must start, and in which it must continue after the restart.
MOST_SECONDS = 60.0


def pause(ends: list[float], lost_at: float) -> float:
    """Return how long a process stopped training after another one was killed: its longest time between two steps after `lost_at`, minus
    its median time between two steps.

    ends: the times at which the process finished its steps."""
    steps = [(after, after - before) for before, after in itertools.pairwise(ends)]
    usual = statistics.median(seconds for _, seconds in steps)
    return max(seconds for after, seconds in steps if after > lost_at) - usual


async def grapevine(algorithm: str, peers: int, folder: Path) -> float:
    """Train with Grapevine, and kill one peer. Return the longest pause of the other peers in seconds."""
    config = validated({"peers": peers, "algorithm": algorithm, "chunk_seconds": STEP_SECONDS / 8, "lr": 0.3})
    async with cluster(argparse.Namespace(peers=peers), config, folder) as machines:
        await asyncio.sleep(BEFORE)
        lost, *survivors = machines
        lost_at = time.monotonic()
        await lost.kill()
        await asyncio.sleep(AFTER)
        since = time.monotonic() - lost_at
        await asyncio.gather(*(machine.stop() for machine in survivors))
    if failures := [failure for machine in machines for failure in machine.failures]:
        raise SystemExit("\n".join(failures))
    reports = [json.loads(machine.report.read_text()) for machine in survivors]
    # The end of the run counts as a step, so that a peer that never continued has a long pause.
    ends = [([end for *_, end in report["timeline"]] + [report["seconds"]]) for report in reports]
    return max(pause(own, own[-1] - since) for own in ends)


def ddp(peers: int, folder: Path) -> tuple[float, int]:
    """Train with torch DDP, and kill one process. Return the longest pause of the other processes in seconds, and how many steps all of
    them had to repeat."""
    torchrun = [sys.executable, "-m", "torch.distributed.run", "--standalone", "--max-restarts", "3"]
    script = [str(Path(__file__).with_name("pause_ddp.py")), str(folder), str(STEP_SECONDS)]
    logs = [folder / f"rank-{rank}" for rank in range(peers)]
    with (folder / "output").open("w") as output:
        run = subprocess.Popen([*torchrun, "--nproc-per-node", str(peers), *script], stdout=output, stderr=output)
        try:
            until_steps(logs, 1)
            time.sleep(BEFORE)
            *_, pid = steps_of(logs[-1])[-1]
            lost_at = time.monotonic()
            os.kill(int(pid), signal.SIGKILL)
            time.sleep(1.0)  # the other ranks finish their current step
            until_steps(logs, max(len(steps_of(log)) for log in logs) + 1)
        finally:
            run.terminate()
            run.wait()
    survivors = [steps_of(log) for log in logs[:-1]]
    numbers = [int(step) for _, step, _ in survivors[0]]
    again = max(before + 1 - after for before, after in itertools.pairwise(numbers))
    return max(pause([end for end, _, _ in steps], lost_at) for steps in survivors), again


def steps_of(log: Path) -> list[tuple[float, ...]]:
    """Read the log of a process of DDP. Return the time, the number and the process id of each finished step."""
    lines = log.read_text().splitlines() if log.exists() else []
    return [tuple(map(float, line.split())) for line in lines]


def until_steps(logs: list[Path], number: int) -> None:
    """Wait until each process of DDP has finished this number of steps. logs: their logs."""
    until = time.monotonic() + MOST_SECONDS
    while any(len(steps_of(log)) < number for log in logs):
        if time.monotonic() > until:
            raise SystemExit(f"DDP did not train within {MOST_SECONDS:g} s: {(logs[0].parent / 'output').read_text()}")
        time.sleep(0.1)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--peers", type=int, default=4)
    peers = parser.parse_args().peers
    print("| one process is killed | pause of the others | lost steps |\n|---|--:|--:|", flush=True)
    for algorithm in ("ring-all-reduce", "dpsgd"):
        with tempfile.TemporaryDirectory() as folder:
            seconds = asyncio.run(grapevine(algorithm, peers, Path(folder)))
        print(f"| Grapevine, `{algorithm}` | {seconds:.1f} s | 0 |", flush=True)
    with tempfile.TemporaryDirectory() as folder:
        seconds, again = ddp(peers, Path(folder))
    print(f"| torch DDP, restarted by torchrun | {seconds:.1f} s | {again} |", flush=True)


if __name__ == "__main__":
    main()
