"""Run unchanged training scripts alone, with `grapevine run` and with torch DDP, and print how much sooner they end.

    python bench/scripts.py                 # execute the runs that are missing in the result file, then print the tables; about an hour
    python bench/scripts.py --repeats 1     # the same with one run for each row
    python bench/scripts.py --only loop     # only this part; several names are possible
    python bench/scripts.py --table         # only print the tables of the result file
    python bench/scripts.py --insert        # the same, and write them into docs/reference/results.md
    python bench/scripts.py --quick         # a few steps once, to test the benchmark; writes no result file

The scripts are in bench/workloads. All processes run on this machine, which should do nothing else. Each script measures its training
without the first steps, in which the machines find each other. "with start" is the duration of the whole command.

A process of DDP gets the same part of each batch as the others. So all methods make as many steps, with batches of the same size.
"""

from __future__ import annotations

import argparse
import json
import os
import re
import secrets
import signal
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext, suppress
from dataclasses import dataclass, replace
from itertools import cycle
from pathlib import Path
from typing import Any, Literal, TypeAlias

import slow_links
from result_file import ResultFile
from results_page import insert

from grapevine.launch.addresses import free_address

HERE = Path(__file__).parent
ROOT = HERE.parent
MAX_SECONDS = 900.0
#: The bandwidth of the slow links in Mbit/s.
MBIT = 100
PAUSE_SECONDS = 5.0
#: How many seconds after the first steps a machine is paused.
PAUSED_AFTER = 1.0

Method: TypeAlias = Literal["alone", "grapevine", "ddp", "links", "slow links", "ddp, slow links"]
Result: TypeAlias = dict[str, Any]


@dataclass(frozen=True, slots=True)
class Run:
    """One way to run a script.

    name: its text in the table.
    script: the script in bench/workloads, and its arguments. `{peer}` becomes the number of the machine.
    method: `grapevine` starts all machines with one command. With `links`, each has a daemon of its own, and they are connected over the
    loopback interface. With `slow links`, each is a host of its own with a link of `mbit` (slow_links.py).
    threads: of one machine alone.
    options: more options for `grapevine run`.
    fault: `pause` pauses the last machine. `join` starts one more machine at half of the steps, and `kill` kills the last one then.
    is_pinned: each command has one core of its own."""

    name: str
    script: str
    method: Method = "grapevine"
    machines: int = 1
    threads: int = 1
    options: str = ""
    fault: Literal["", "pause", "join", "kill"] = ""
    mbit: int = MBIT
    is_pinned: bool = False

    @property
    def has_slow_links(self) -> bool:
        return self.method.endswith("slow links")


@dataclass(frozen=True, slots=True)
class Part:
    """A table. runs: the first one is the reference for the others. table: returns the table for the results of each run.

    execute: runs a script in place of the function with this name."""

    title: str
    runs: Sequence[Run]
    table: Callable[[Part, Sequence[Sequence[Result]]], str]
    repeats: int = 3
    execute: Callable[[Run, bool], Result | None] | None = None


# how a script is started


def commands(run: Run, script: Sequence[str], address: str) -> list[list[str]]:
    """Return the commands that start all machines of a run. address: of the first machine."""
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
    """Start all machines. At the end of the `with` block, kill those that still run."""
    machines: list[subprocess.Popen[bytes]] = []
    try:
        for number, command in enumerate(all_commands):
            machines.append(start(command, run, folder, number))
        yield machines
    finally:
        for machine in machines:
            kill(machine)


def kill(machine: subprocess.Popen[bytes]) -> None:
    """Kill a machine with all its processes."""
    with suppress(ProcessLookupError):
        os.killpg(machine.pid, signal.SIGKILL)
    machine.wait()


def execute(run: Run, is_quick: bool, max_seconds: float = MAX_SECONDS, host: Sequence[str] = ()) -> Result | None:
    """Run a script once. Return what it has printed, and the duration of the whole command.

    Return None if a machine fails, or takes longer than `max_seconds`. host: the words that run a command in the network namespace
    of all machines, unless they have slow links."""
    script, *arguments = run.script.split()
    words = [str(HERE / "workloads" / script), *arguments]
    network: AbstractContextManager[list[list[str]]] = nullcontext([list(host)] * run.machines)
    if run.has_slow_links:
        network = slow_links.hosts(run.machines, run.mbit)
    # Further processes of --local must write their ids where Grapevine expects no results.
    with tempfile.TemporaryDirectory(dir="/dev/shm" if run.fault == "pause" else None) as name, network as hosts:
        (folder := Path(name, "work")).mkdir()
        (folder / "secret").touch(0o600)
        (folder / "secret").write_text(secrets.token_hex(16))
        if run.fault:
            words += ["--pids", name, *(["--machine", "{peer}"] if run.method != "ddp" else [])]
        if is_quick and "--warm-up" not in words:  # a run with its own warm-up is short already
            words += ["--steps", "60" if run.fault else "12"]
        address = f"{slow_links.address(0)}:7000" if run.has_slow_links else free_address()
        all_commands = [[*prefix, *each] for prefix, each in zip(hosts, commands(run, words, address), strict=False)]
        if run.is_pinned:
            cores = cycle(sorted(os.sched_getaffinity(0)))
            all_commands = [["taskset", "-c", str(next(cores)), *each] for each in all_commands]
        began = time.monotonic()
        with started(all_commands, run, folder) as machines:
            cause_fault(run, folder, machines, commands(replace(run, machines=1), words, address)[0])
            with suppress(subprocess.TimeoutExpired):
                for machine in machines:
                    machine.wait(max(began + max_seconds - time.monotonic(), 0.0))
        whole = time.monotonic() - began
        outputs = [out.read_text().splitlines() for out in sorted(folder.glob("*.out"))]
        results = [json.loads(lines[-1]) for lines in outputs if lines and lines[-1].startswith("{")]
        errors = (folder / "0.err").read_text()
        failed = [number for number, machine in enumerate(machines) if machine.returncode]
        if failed or not results:
            number = failed[0] if failed else 0
            how = f"machine {number}, exit code {machines[number].returncode} after {whole:.0f} s"
            print(f"failed ({how}): {' '.join(all_commands[0])}", flush=True)
            print((folder / f"{number}.err").read_text()[-2000:], flush=True)
            return None
    return {**summary(errors), **results[0], "whole": round(whole, 2), "last": results[-1]}


def summary(errors: str) -> Result:
    """Return the figures and sentences of the summary that `grapevine run` has printed."""
    gains, reasons = re.findall(r"([\d.]+) times as fast", errors), re.findall(r"not more because (.*)", errors)
    gain, parts = {"gain": float(gains[-1])} if gains else {}, re.findall(r"where the [\d.]+ s went: (.*)", errors)
    return {**gain, "reason": "".join(reasons[-1:]), "parts": "".join(parts[-1:])}


# faults


def cause_fault(run: Run, folder: Path, machines: list[subprocess.Popen[bytes]], joining: Sequence[str]) -> None:
    """Wait until the machines have made their first steps, then cause the fault of a run. joining: the command that adds a machine.
    Raises TimeoutError if the run ends before."""
    if not run.fault:
        return
    if run.fault == "join":
        wait_for_pid(folder.parent / "half", machines[0])
        machines.append(start([*joining, "--machine", str(len(machines))], run, folder, len(machines)))
        return
    if run.fault == "kill":
        wait_for_pid(folder.parent / "half", machines[0])
        kill(machines.pop())
        return
    wait_for_pid(folder.parent / "trains", machines[0])
    last = wait_for_pid(folder.parent / str(run.machines - 1), machines[0])
    time.sleep(PAUSED_AFTER)
    os.kill(last, signal.SIGSTOP)
    time.sleep(PAUSE_SECONDS)
    os.kill(last, signal.SIGCONT)


def wait_for_pid(file: Path, first: subprocess.Popen[bytes]) -> int:
    """Return the process id in a file that a script writes. Raises TimeoutError if the run ends before."""
    while first.poll() is None:
        if file.exists() and (text := file.read_text()):
            return int(text)
        time.sleep(0.05)
    raise TimeoutError


# tables


def median(results: Sequence[Result], name: str) -> float | None:
    """Return the median of a value of all runs, or None if there are no runs."""
    return statistics.median(result[name] for result in results) if results else None


def times(part: Part, results: Sequence[Sequence[Result]]) -> str:
    """Return a table with the duration of each run, and how many times as fast as the first one it is.

    `summary` is the gain that Grapevine has printed, and `stopwatch` the measured one from the first step to the last.

    The speed of the computer changes over minutes, so each run is compared with the first one of the same repetition."""
    lines = [
        f"| {part.title} | training | times as fast | summary, stopwatch | final loss | with start |",
        "|---|--:|--:|--:|--:|--:|",
    ]
    for run, found in zip(part.runs, results, strict=True):
        seconds, loss, whole = (median(found, name) for name in ("seconds", "loss", "whole"))
        gains = [first["seconds"] / one["seconds"] for first, one in zip(results[0], found, strict=False)]
        if not gains:
            lines.append(f"| {run.name} | – | – | | – | – |")
            continue
        pairs = [
            (one["gain"], first["all"] / one["all"])
            for first, one in zip(results[0], found, strict=False)
            if {"gain", "all"} <= {*one}
        ]
        checked = "{:.1f}, {:.2f}".format(*pairs[0]) if pairs else ""
        cells = f"{seconds:.1f} s | {statistics.median(gains):.2f} | {checked} | {loss:.4f} | {whole:.0f} s"
        lines.append(f"| {run.name} | {cells} |")
    return "\n".join(lines)


def parts_of_speeds(part: Part, results: Sequence[Sequence[Result]]) -> str:
    """Return a table with the part of the sum of all speeds that the machines reach together."""
    head = "times as fast as the fastest | part of the sum of the speeds | the same with DDP, calculated"
    lines = [f"| {part.title} | {head} |", "|---|--:|--:|--:|"]
    for run, found in zip(part.runs, results, strict=True):
        lines += [f"| {run.name} | {one['gain']:.2f} | {one['part']:.2f} | {one['blocking']:.2f} |" for one in found]
    return "\n".join(lines)


def pauses(part: Part, results: Sequence[Sequence[Result]]) -> str:
    """Return a table with the time that a pause costs. The runs are pairs: without a pause, and with it.

    The share of the paused machine is the time that the others need to do its work."""
    lines = [f"| {part.title} | without | with | lost | beyond its share | final loss |", "|---|--:|--:|--:|--:|--:|"]
    for i in range(0, len(part.runs), 2):
        without, paused = (median(found, "seconds") for found in results[i : i + 2])
        run, loss = part.runs[i + 1], median(results[i + 1], "loss")
        if without is None or paused is None:
            lines.append(f"| {run.name} | – | – | – | – | – |")
            continue
        lost = paused - without
        own = PAUSE_SECONDS / run.machines
        lines.append(
            f"| {run.name} | {without:.1f} s | {paused:.1f} s | {lost:.1f} s | {lost - own:z.1f} s | {loss:.4f} |"
        )
    return "\n".join(lines)


def joins(part: Part, results: Sequence[Sequence[Result]]) -> str:
    """Return a table with the time from the first call of a late machine's model to its first shard."""
    lines = [
        f"| {part.title} | training | it takes part after | final loss, first and late machine |",
        "|---|--:|--:|--:|",
    ]
    for run, found in zip(part.runs, results, strict=True):
        for one in found:
            late = one["last"]
            lines.append(
                f"| {run.name} | {one['all']:.0f} s | {late['joined']:.1f} s | {one['loss']:.4f}, {late['loss']:.4f} |"
            )
    return "\n".join(lines)


# the measurements

LOOP = "loop.py --sample-ms 2 --steps 120 --validation 2048"
LOADING = "loop.py --sample-ms 2 --load-ms 2 --steps 60"
LONG = "loop.py --sample-ms 2 --steps 3300 --validation 2048"
ONE_SLOW = f"{LOOP} --machine {{peer}} --slowness 1 1 1 10"
#: The paused machine must return before the end, so this training takes longer.
PAUSED = "loop.py --sample-ms 2 --steps 300"
SHORT = "loop.py --task recurrent --steps 500"
FASHION = "loop.py --task fashion --batch 16 --steps 2000"
LINKS_1M = "loop.py --sample-ms 7.8 --ballast 1000000 --steps 40"


def both_ways(script: str, machines: int) -> list[Run]:
    """Return the runs of a script alone, with Grapevine and with DDP."""
    return [
        Run("one machine alone", script, "alone"),
        Run(f"{machines} machines", script, machines=machines),
        Run(f"{machines} machines, torch DDP", script, "ddp", machines),
    ]


PARTS = {
    "loop": Part(
        "own loop with validation, 2 ms a sample",
        [
            *both_ways(LOOP, 2),
            *both_ways(LOOP, 4)[1:],
            Run("4 machines, one 10x slower", ONE_SLOW, machines=4),
            Run("4 machines, one 10x slower, torch DDP", ONE_SLOW.replace("--machine {peer} ", ""), "ddp", 4),
            Run("the same without the slow machine", LOOP, machines=3),
            Run("the same without the slow machine, torch DDP", LOOP, "ddp", 3),
        ],
        times,
    ),
    "pause": Part(
        f"one of 4 machines is paused for {PAUSE_SECONDS:g} s",
        [
            Run("4 machines", PAUSED, machines=4),
            Run("Grapevine", PAUSED, machines=4, fault="pause"),
            Run("4 machines, torch DDP", PAUSED, "ddp", 4),
            Run("torch DDP", PAUSED, "ddp", 4, fault="pause"),
        ],
        pauses,
    ),
    "loading": Part(
        "loading takes half of the time",
        [
            Run("one machine alone", LOADING, "alone"),
            Run("4 machines", LOADING, machines=4),
            Run("4 machines, `--split loader`", LOADING, machines=4, options="--split loader"),
            Run("4 machines, torch DDP", LOADING, "ddp", 4),
        ],
        times,
    ),
    "join": Part(
        "a machine joins at half of the steps",
        [Run("2 machines and a late one", LONG, "links", 2, fault="join")],
        joins,
        repeats=1,
    ),
    "lora": Part(
        "LoRA with Trainer, batch 1 x 8, 2 cores",
        [
            Run("alone, one thread", "lora.py", "alone"),
            Run("alone, both cores", "lora.py", "alone", threads=2),
            Run("2 processes", "lora.py", machines=2),
            Run("2 processes, torch DDP", "lora.py", "ddp", 2),
        ],
        times,
    ),
    "short": Part("small recurrent network, steps of 10 ms", both_ways(SHORT, 2), times, repeats=9),
    "fashion": Part("the model of examples/fashion.py, steps of 1.5 ms", both_ways(FASHION, 2), times, repeats=5),
    "links-1m": Part(
        f"links of {MBIT} Mbit/s, 1M parameters, steps of 0.5 s",
        [
            Run("one machine alone", LINKS_1M, "alone"),
            Run("4 machines", LINKS_1M, "slow links", 4),
            Run("4 machines, torch DDP", LINKS_1M, "ddp, slow links", 4),
        ],
        times,
    ),
    "simulator": Part(
        "simulator, speeds of 1 to 10",
        [Run(f"{peers} machines", f"simulated.py --peers {peers}", "alone") for peers in (2, 4, 8, 16, 32, 64)],
        parts_of_speeds,
        repeats=1,  # every run has the same result
    ),
}


def key(run: Run, number: int) -> str:
    """Return the key of a run in the result file. Parts with the same run share its results."""
    slow = f" {run.mbit} Mbit/s" if run.has_slow_links else ""
    words = [
        run.method + slow,
        str(run.machines),
        f"{run.threads} threads",
        run.script,
        run.options,
        run.fault,
        str(number),
    ]
    return " | ".join(filter(None, words))


def measure(saved: dict[str, Result], add: Callable[[str, Result], None], part: Part, a: argparse.Namespace) -> None:
    """Execute the runs of a part that are missing. saved: the finished ones. add: saves another one."""
    for number in range(1 if a.quick else min(a.repeats, part.repeats)):
        for run in part.runs:
            name = key(run, number)
            if name in saved or not any(word in run.name for word in a.rows):
                continue
            if run.has_slow_links and not slow_links.is_possible():
                print(f"{name}: left out, because slow links need root and the package iproute2", flush=True)
                continue
            result = (part.execute or execute)(run, a.quick)
            if result is not None:
                add(name, result)
                print(f"{name}: {result}  load {os.getloadavg()[0]:.1f}", flush=True)


def tables(saved: dict[str, Result], parts: Sequence[Part]) -> str:
    """Return the tables of these parts as Markdown."""
    found = []
    for part in parts:
        keys = [[key(run, number) for number in range(part.repeats)] for run in part.runs]
        results = [[saved[each] for each in of_run if each in saved] for of_run in keys]
        if any(results):
            found.append(part.table(part, results))
    return "\n\n".join(found)


def main(benchmark: str, description: str | None, parts: Mapping[str, Part]) -> None:
    """Run the command of a benchmark. benchmark: the name of its result file, and of its place in the page of results."""
    parser = argparse.ArgumentParser(description=description, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--only", nargs="+", choices=list(parts), default=list(parts), metavar="PART")
    parser.add_argument(
        "--rows", nargs="+", default=[""], metavar="WORD", help="only runs with such a word in the name"
    )
    parser.add_argument("--repeats", type=int, default=9, help="at most so many runs for each row")
    parser.add_argument("--table", action="store_true", help="only print the tables")
    parser.add_argument("--insert", action="store_true", help="print the tables and write them into the docs")
    parser.add_argument("--quick", action="store_true", help="only test the benchmark with a few steps")
    parser.add_argument("--out", type=Path, default=HERE / "results" / f"{benchmark}.json")
    a = parser.parse_args()
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(143))  # so that the processes of the current run are killed too
    with tempfile.TemporaryDirectory() as folder:
        file = ResultFile(Path(folder) / "quick.json" if a.quick else a.out, {"pause_seconds": PAUSE_SECONDS})
        if not (a.table or a.insert):
            for name in a.only:
                measure(file.runs, file.add, parts[name], a)
    print(f"\n{tables(file.runs, [parts[name] for name in a.only])}")
    if a.insert:
        insert(benchmark, tables(file.runs, list(parts.values())))


if __name__ == "__main__":
    main("scripts", __doc__, PARTS)
