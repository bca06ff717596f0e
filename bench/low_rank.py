"""Measure `--compress` on four hosts with 100 Mbit/s, against one machine, torch DDP, and DDP with its PowerSGD hook.

    python bench/low_rank.py [--repeats 3] [--insert]

It needs root, and the Debian packages iproute2 and dataset-fashion-mnist. The machine should do nothing else.
"""

from __future__ import annotations

import argparse
import os
import secrets
import signal
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Mapping, Sequence
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import NamedTuple

import slow_links
from results_page import insert

SCRIPT = str(Path(__file__).parent / "workloads" / "dense.py")
RUN = ("-m", "grapevine", "run", "--join", f"{slow_links.address(0)}:7000", "--min-peers", "4")
DDP = {
    "WORLD_SIZE": "4",
    "MASTER_ADDR": slow_links.address(0),
    "MASTER_PORT": "7001",
    "GLOO_SOCKET_IFNAME": slow_links.INTERFACE,
}
POWER, SLOW = {**DDP, "POWER_RANK": "16"}, {"SLOWNESS": "4"}


class Case(NamedTuple):
    """words: the arguments of Python before the script. variables: of all hosts. of_last: further ones of the last host."""

    words: Sequence[str] = ()
    variables: Mapping[str, str] = {}
    of_last: Mapping[str, str] = {}


CASES = {
    "one machine": Case(),
    "DDP, only 8 steps": Case((), {**DDP, "STEPS": "8"}),
    "DDP with PowerSGD": Case((), POWER),
    "Grapevine": Case(RUN),
    "`--compress`": Case((*RUN, "--compress")),
    "one host 4x slower: DDP with PowerSGD": Case((), POWER, SLOW),
    "one host 4x slower: `--compress`": Case((*RUN, "--compress"), {}, SLOW),
    "one host killed at half time: `--compress`": Case((*RUN, "--compress"), {}, {"KILL_AT": "40"}),
}


def kill(process: subprocess.Popen[bytes]) -> None:
    with suppress(ProcessLookupError):
        os.killpg(process.pid, signal.SIGKILL)
    process.wait()


def measure(case: Case, hosts: Sequence[Sequence[str]]) -> tuple[float, float, float]:
    """Return for the first host (the seconds of a step in the second half, those of the command, the validation loss)."""
    common = {**os.environ, "OMP_NUM_THREADS": "1", "GRAPEVINE_SECRET": secrets.token_urlsafe(32), **case.variables}
    began, started = time.monotonic(), []
    with ExitStack() as stack:
        for rank, host in enumerate(hosts if case != Case() else hosts[:1]):
            variables = {
                **common,
                **({"RANK": str(rank)} if case.variables else {}),
                **(case.of_last if rank == 3 else {}),
            }
            log = Path(stack.enter_context(tempfile.TemporaryDirectory()), "output")
            words, file = [*host, sys.executable, *case.words, SCRIPT], stack.enter_context(log.open("w"))
            process = subprocess.Popen(
                words, env=variables, cwd=log.parent, stdout=file, stderr=file, start_new_session=True
            )
            stack.callback(kill, process)
            started.append((process, log))
        code, seconds, output = started[0][0].wait(300), time.monotonic() - began, started[0][1].read_text()
    print(output, file=sys.stderr)
    if code:
        raise SystemExit(f"the run has ended with exit code {code}")
    step, loss = map(float, output.partition("RESULT")[2].split()[:2])
    return step, seconds, loss


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--repeats", type=int, default=3)
    parser.add_argument("--insert", action="store_true", help="also write the table into the docs")
    given = parser.parse_args()
    if not slow_links.is_possible():
        raise SystemExit("this benchmark needs root and the Debian package iproute2")
    with slow_links.hosts(4, 100) as hosts:
        repeats = [{name: measure(case, hosts) for name, case in CASES.items()} for _ in range(given.repeats)]
    medians = {name: [*map(statistics.median, zip(*(each[name] for each in repeats), strict=True))] for name in CASES}
    title = f"{f'medians of {given.repeats} runs' if given.repeats > 1 else 'one run'}, {time.strftime('%Y-%m-%d')}"
    lines = [f"| {title} | step | times as fast | whole command | validation loss |", "|---|--:|--:|--:|--:|"]
    for name, (step, seconds, loss) in medians.items():
        rest = "|" if "STEPS" in CASES[name].variables else f"{seconds:.0f} s | {loss:.3f}"
        lines.append(f"| {name} | {step:.3f} s | {medians['one machine'][0] / step:.2f} | {rest} |")
    print(table := "\n".join(lines))
    if given.insert:
        insert("low rank", table)


if __name__ == "__main__":
    main()
