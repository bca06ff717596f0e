"""Runs a script of bench/workloads alone, with `grapevine run` or with DDP."""

import json
import os
import re
import secrets
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext, suppress
from dataclasses import dataclass
from itertools import cycle
from pathlib import Path
from typing import Any, Literal

from grapevine.launch.addresses import free_address
from support import slow_links

HERE = Path(__file__).parents[1]
ROOT = HERE.parent
MAX_SECONDS = 900.0
#: The bandwidth of the slow links in Mbit/s.
MBIT = 100
LOOP = "loop.py --sample-ms 2 --steps 120 --validation 2048"

type Method = Literal["alone", "grapevine", "ddp", "slow links", "ddp, slow links"]
type Result = dict[str, Any]


@dataclass(frozen=True, slots=True)
class Run:
    """One way to run a script.

    Attributes:
        name: The label in the table.
        script: The script in bench/workloads, and its arguments. `{peer}` is replaced by the peer number.
        method: `grapevine` starts all peers with one command. With `slow links`, each runs on an emulated host with a link of `mbit`
            Mbit/s (see slow_links.py).
        threads: The number of threads of the single-machine baseline.
        options: Additional options for `grapevine run`.
        is_pinned: Whether each command is pinned to its own core.
        has_firewalls: Whether only the first host accepts connections. Applies to slow links.
    """

    name: str
    script: str
    method: Method = "grapevine"
    machines: int = 1
    threads: int = 1
    options: str = ""
    mbit: int = MBIT
    is_pinned: bool = False
    has_firewalls: bool = False

    @property
    def has_slow_links(self) -> bool:
        return self.method.endswith("slow links")


def commands(run: Run, script: Sequence[str], address: str) -> list[list[str]]:
    """Return the commands that start all peers of a run. The first peer listens on `address`."""
    python = sys.executable
    match run.method:
        case "alone":
            return [[python, *script]]
        case "ddp":
            torchrun = [python, "-m", "torch.distributed.run", "--standalone", "--nproc-per-node", str(run.machines)]
            return [[*torchrun, *script]]
        case "grapevine":
            options = ["--local", str(run.machines), "--metrics-port", "-1", *run.options.split()]
            return [[python, "-m", "grapevine", "run", *options, *script]]
        case "ddp, slow links":
            host, port = address.split(":")
            common = [f"MASTER_ADDR={host}", f"MASTER_PORT={port}", f"WORLD_SIZE={run.machines}"]
            common.append(f"GLOO_SOCKET_IFNAME={slow_links.INTERFACE}")
            return [["env", *common, f"RANK={number}", python, *script] for number in range(run.machines)]
    grapevine = [python, "-m", "grapevine", "run", "--metrics-port", "-1", "--secret-file", "secret"]
    options = ["--join", address, "--min-peers", str(run.machines), *run.options.split()]
    numbered = [[word.replace("{peer}", str(number)) for word in script] for number in range(run.machines)]
    return [[*grapevine, *options, *each] for each in numbered]


def start(command: Sequence[str], run: Run, folder: Path, number: int) -> subprocess.Popen[bytes]:
    """Start a command in a process group of its own. Its output goes to the files `NUMBER.out` and `NUMBER.err` of the folder."""
    environment = {**os.environ, "PYTHONPATH": str(ROOT), "TOKENIZERS_PARALLELISM": "false"}
    environment["OMP_NUM_THREADS"] = str(run.threads)
    with (folder / f"{number}.out").open("wb") as out, (folder / f"{number}.err").open("wb") as err:
        return subprocess.Popen(command, cwd=folder, env=environment, stdout=out, stderr=err, start_new_session=True)


@contextmanager
def started(all_commands: Sequence[Sequence[str]], run: Run, folder: Path) -> Iterator[list[subprocess.Popen[bytes]]]:
    """Start all peers. At the end of the `with` block, kill those that still run."""
    machines: list[subprocess.Popen[bytes]] = []
    try:
        for number, command in enumerate(all_commands):
            machines.append(start(command, run, folder, number))
        yield machines
    finally:
        for machine in machines:
            kill(machine)


def kill(machine: subprocess.Popen[bytes]) -> None:
    """Kill a peer with all its processes."""
    with suppress(ProcessLookupError):
        os.killpg(machine.pid, signal.SIGKILL)
    machine.wait()


def execute(run: Run, is_quick: bool, max_seconds: float = MAX_SECONDS, host: Sequence[str] = ()) -> Result | None:
    """Run a script once.

    Args:
        host: The command prefix that enters the network namespace of all peers. Ignored with slow links.

    Returns:
        The printed results and the duration of the whole command, or None if a peer fails or exceeds `max_seconds`.
    """
    script, *arguments = run.script.split()
    words = [str(HERE / "workloads" / script), *arguments]
    network: AbstractContextManager[list[list[str]]] = nullcontext([list(host)] * run.machines)
    if run.has_slow_links:
        network = slow_links.hosts(run.machines, run.mbit)
    with tempfile.TemporaryDirectory() as name, network as hosts:
        if run.has_firewalls:
            for prefix in hosts[1:]:
                slow_links.drop_incoming(prefix)
        (folder := Path(name, "work")).mkdir()
        (folder / "secret").touch(0o600)
        (folder / "secret").write_text(secrets.token_hex(16))
        if is_quick and "--warm-up" not in words:  # a run with its own warm-up is short already
            words += ["--steps", "12"]
        address = f"{slow_links.address(0)}:7000" if run.has_slow_links else free_address()
        all_commands = [[*prefix, *each] for prefix, each in zip(hosts, commands(run, words, address), strict=False)]
        if run.is_pinned:
            cores = cycle(sorted(os.sched_getaffinity(0)))
            all_commands = [["taskset", "-c", str(next(cores)), *each] for each in all_commands]
        began = time.monotonic()
        with started(all_commands, run, folder) as machines, suppress(subprocess.TimeoutExpired):
            for machine in machines:
                machine.wait(max(began + max_seconds - time.monotonic(), 0.0))
        whole = time.monotonic() - began
        outputs = [out.read_text().splitlines() for out in sorted(folder.glob("*.out"))]
        results = [json.loads(lines[-1]) for lines in outputs if lines and lines[-1].startswith("{")]
        errors = (folder / "0.err").read_text()
        failed = [number for number, machine in enumerate(machines) if machine.returncode]
        if failed or not results:
            number = failed[0] if failed else 0
            how = f"peer {number}, exit code {machines[number].returncode} after {whole:.0f} s"
            print(f"failed ({how}): {' '.join(all_commands[0])}", flush=True)
            print((folder / f"{number}.err").read_text()[-2000:], flush=True)
            return None
    return {**summary(errors), **results[0], "whole": round(whole, 2), "last": results[-1]}


def summary(errors: str) -> Result:
    """Parse the speedup, the bottleneck and the time breakdown from the stderr of `grapevine run`."""
    gains, reasons = (
        re.findall(r"peers: speedup ([\d.]+)", errors),
        re.findall(r"speedup is limited because (.*)", errors),
    )
    gain, parts = {"gain": float(gains[-1])} if gains else {}, re.findall(r"time breakdown of [\d.]+ s: (.*)", errors)
    return {**gain, "reason": "".join(reasons[-1:]), "parts": "".join(parts[-1:])}


def key(run: Run, number: int) -> str:
    """Return the key of a run in the result file. Tables with the same run share its results."""
    slow = f" {run.mbit} Mbit/s" if run.has_slow_links else ""
    words = [run.method + slow, str(run.machines), f"{run.threads} threads", run.script, run.options, str(number)]
    return " | ".join(filter(None, words))
