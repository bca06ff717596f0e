"""Measure the time to a target loss on one machine, with torch DDP and with Grapevine.

    python bench/race.py            # execute the runs that are missing in the result file, then print the tables; about 15 minutes
    python bench/race.py --table    # only print the tables of the result file
    python bench/race.py --insert   # the same, and write the first table into docs/reference/results.md

All methods have the same task, initial parameters and optimizer (plain SGD). The devices are emulated: a batch is a sleep of 8 chunks with
30 ms each. A batch is either sharded across the peers, or each peer has a full one. bench/support/baselines.py describes the baselines.

Methods that shard the batches take the same steps as one machine, so they use the learning rate that is best for one machine. The others
use the best one of GRID for each cell of the table. The learning rates are searched in virtual time, before the measurement. For the
baselines, the search uses all seeds, and for Grapevine only the first one.

The result file keeps the finished runs, so the race continues after an interruption. It finishes one seed before the next.

`--methods` measures others, for instance `ddp` with a full batch per peer, or `local-sgd`.
"""

import argparse
import json
import logging
import math
import os
import re
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterable, Iterator
from concurrent.futures import ProcessPoolExecutor
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from support.baselines import KINDS, baseline_config, simulate_baseline
from support.result_file import ResultFile
from support.results_page import insert

from grapevine.launch.forking.forkserver import context
from grapevine.options.config import validated
from grapevine.sim.simulate import simulate
from grapevine.system.exit_codes import Fatal

HERE = Path(__file__).parent
GRID = (0.1, 0.2, 0.3, 0.5, 0.7, 1.0)
SCENARIOS = {"none": "no straggler", "one-4x": "one 4x slower", "one-10x": "one 10x slower"}
#: The name of each method in the tables.
NAMES = {
    "alone": "one machine alone, PyTorch",
    "ddp-shared": "torch DDP, sharded batches",
    "shared-batch": "Grapevine, sharded batches (default)",
    "ddp": "torch DDP, a full batch per peer",
    "whole-batches": "Grapevine, a full batch per peer",
    "local-sgd": "local SGD",
    "ring-all-reduce": "Grapevine, `ring-all-reduce`",
    "dpsgd": "Grapevine, `dpsgd`",
    "relay": "Grapevine, `relay`, with the learning rate of one machine",
}
DEFAULT_METHODS = ("alone", "ddp-shared", "shared-batch")
#: The options of `grapevine up` for a method whose name is not that of an algorithm.
OPTIONS = {"whole-batches": ("--algorithm", "shared-batch", "--whole-batches")}
#: The methods that use the learning rate of another one, and the name of the other one.
TUNED_AS = {"whole-batches": "ddp"}
#: The methods that use the learning rate of one machine alone.
TUNED_ALONE = ("relay", "shared-batch", "ddp-shared")
#: Two times count as equal if they differ by less than this factor.
TIE = 1.05
#: The search gives up a learning rate that needs more virtual seconds than this.
MAX_VIRTUAL_SECONDS = 120.0


@dataclass(frozen=True, slots=True)
class Entry:
    """One cell of the table.

    Attributes:
        method: A key of NAMES, for instance `ddp`.
        peers: The number of peers.
        scenario: A key of SCENARIOS, which selects the straggler.
    """

    method: str
    peers: int
    scenario: str

    @property
    def key(self) -> str:
        return f"{self.method} {self.peers} {self.scenario}"

    @property
    def tuned_as(self) -> Entry:
        """The cell of the table for which the learning rate of this cell was searched. Several cells share a learning rate."""
        if self.method in TUNED_ALONE:
            return Entry("alone", 1, "none")
        if self.method in TUNED_AS:
            return Entry(TUNED_AS[self.method], self.peers, "none")
        return Entry(self.method, self.peers, "none") if self.method in KINDS else self


def entries(methods: Iterable[str], peers: int) -> list[Entry]:
    """Return the table cells for these methods: one per scenario, and one for the cluster without the straggler."""
    found = []
    for method in methods:
        if method == "alone":
            found.append(Entry(method, 1, "none"))
        else:
            found += [*(Entry(method, peers, scenario) for scenario in SCENARIOS), Entry(method, peers - 1, "none")]
    return found


def tune(entry: Entry, a: argparse.Namespace) -> dict[str, Any]:
    """Search the learning rate for a cell of the table. Return the best one, and how many virtual seconds each one of GRID needs to the
    target loss."""
    logging.disable(logging.CRITICAL)
    seeds = a.seeds if entry.method in KINDS else 1  # simulating Grapevine takes longer
    found = dict.fromkeys(GRID, math.inf)
    for lr in sorted(GRID, key=lambda lr: abs(lr - 0.5)):  # first the learning rates that are probably the best
        limit = min([MAX_VIRTUAL_SECONDS, *found.values()])  # slower learning rates need not finish
        found[lr] = statistics.median(virtual_seconds(entry, lr, seed, limit, a) for seed in range(seeds))
    best = min(found, key=found.__getitem__)
    return {"lr": best, "grid": {f"{lr:g}": None if math.isinf(s) else round(s, 1) for lr, s in found.items()}}


def virtual_seconds(entry: Entry, lr: float, seed: int, limit: float, a: argparse.Namespace) -> float:
    """Train once in virtual time. Return how many virtual seconds it takes to the target loss. Return infinity if it takes longer than
    `limit`, or if the training diverges."""
    values = {"peers": entry.peers, "scenario": entry.scenario, "lr": lr, "seed": seed}
    values |= {"chunk_seconds": a.chunk_seconds, "target_loss": a.target_loss}
    if entry.method in KINDS:
        return simulate_baseline(baseline_config(values), a.local_steps if entry.method == "local-sgd" else 1, limit)
    try:
        report = simulate(validated({**values, "algorithm": entry.method, "max_seconds": limit}))
    except Fatal:
        return math.inf
    seconds = report["seconds_to_target"]
    return math.inf if seconds is None else float(seconds)


def command(entry: Entry, lr: float, seed: int, a: argparse.Namespace, out: Path) -> list[str]:
    """Return the command that trains once for this cell of the table, and writes its result to the file `out`."""
    common = ["--peers", str(entry.peers), "--scenario", entry.scenario, "--chunk-seconds", str(a.chunk_seconds)]
    common += ["--lr", str(lr), "--target-loss", str(a.target_loss), "--seed", str(seed), "--max-seconds", "600"]
    if entry.method in KINDS:
        script = [str(HERE / "support" / "baselines.py"), entry.method]
        return [sys.executable, *script, *common, "--local-steps", str(a.local_steps), "--out", str(out)]
    ours = [*OPTIONS.get(entry.method, ("--algorithm", entry.method)), "--metrics-port", "-1", "--report", str(out)]
    return [sys.executable, "-m", "grapevine", "up", *common, *ours]


def run(entry: Entry, lr: float, seed: int, a: argparse.Namespace) -> dict[str, Any]:
    """Train once with real processes, and return the result. `seconds_to_target` is None if the run did not reach the target loss."""
    with tempfile.TemporaryDirectory() as folder:
        out = Path(folder) / "out.json"
        words = command(entry, lr, seed, a, out)
        began = time.monotonic()
        done = subprocess.run(words, cwd=folder, capture_output=True, text=True, check=False, start_new_session=True)
        command_seconds = time.monotonic() - began
        if not out.exists():
            raise SystemExit(f"{entry.key}: exit code {done.returncode}\n{done.stdout}{done.stderr}")
        full = json.loads(out.read_text())
    result = {name: full[name] for name in ("seconds_to_target", "test_accuracy")}
    seconds = result["seconds_to_target"]
    reached = "target not reached" if seconds is None else f"{seconds:6.1f} s  accuracy {result['test_accuracy']:.3f}"
    print(f"{entry.key:28s} seed {seed}  lr {lr:<4g} {reached}  load {os.getloadavg()[0]:.1f}", flush=True)
    return {**result, "lr": lr, "command_seconds": command_seconds}


def race(saved: ResultFile, wanted: list[Entry], a: argparse.Namespace) -> None:
    """Tune the missing learning rates, then execute the missing runs of the `wanted` cells."""
    missing = [entry for entry in dict.fromkeys(e.tuned_as for e in wanted) if f"lr {entry.key}" not in saved.runs]
    with ProcessPoolExecutor(a.parallel, context()) as processes:
        for entry, found in zip(missing, processes.map(tune, missing, [a] * len(missing)), strict=True):
            print(
                f"{entry.key:28s} best learning rate {found['lr']:g}; virtual seconds of each rate (None: not the best): {found['grid']}"
            )
            saved.add(f"lr {entry.key}", found)

    for seed in range(0 if a.tune else a.seeds):
        for entry in wanted:
            if f"{entry.key} {seed}" not in saved.runs:
                saved.add(f"{entry.key} {seed}", run(entry, saved.runs[f"lr {entry.tuned_as.key}"]["lr"], seed, a))


@dataclass(frozen=True, slots=True)
class Row:
    """A row of the table.

    Attributes:
        cells: The cell for each scenario. A missing scenario is shown as a dash.
    """

    name: str
    cells: dict[str, Entry]


def rows(methods: Iterable[str], peers: int) -> Iterator[Row]:
    """Yield a row for each method with all peers, then a row for each method without the straggler."""
    methods = list(methods)
    for method in methods:
        alone = Entry(method, 1, "none")
        yield Row(NAMES[method], {s: alone if method == "alone" else Entry(method, peers, s) for s in SCENARIOS})
    for method in methods:
        if method != "alone":
            without = {s: Entry(method, peers - 1, "none") for s in SCENARIOS if s != "none"}
            yield Row(f"{NAMES[method]}, without the straggler", without)


class Results:
    """The finished runs in the result file."""

    def __init__(self, runs: dict[str, dict[str, Any]]) -> None:
        self._runs = runs

    def of(self, entry: Entry) -> list[dict[str, Any]]:
        """Return the finished runs for this cell of the table, one for each seed."""
        return [run for key, run in self._runs.items() if re.fullmatch(rf"{re.escape(entry.key)} \d+", key)]

    def seconds(self, entry: Entry) -> float | None:
        """Return how many seconds the runs of this cell need to the target loss, as the median over the seeds. Return None if there are no
        runs. A run that missed the target counts as infinitely long."""
        runs = self.of(entry)
        times = [math.inf if run["seconds_to_target"] is None else run["seconds_to_target"] for run in runs]
        return statistics.median(times) if times else None

    def command_seconds(self, entry: Entry) -> float:
        """Return the median duration of the whole command, including startup."""
        return statistics.median(float(run["command_seconds"]) for run in self.of(entry))

    def lr(self, entry: Entry) -> float | None:
        found = self._runs.get(f"lr {entry.tuned_as.key}")
        return None if found is None else found["lr"]


def table(results: Results, peers: int) -> str:
    """Return a Markdown table of the time to the target loss, the speedup over one machine, and the whole command in parentheses."""
    reference = results.seconds(Entry("alone", 1, "none"))
    measured = [method for method in NAMES if any(results.of(entry) for entry in entries([method], peers))]
    lines = [f"| {peers} peers | " + " | ".join(SCENARIOS.values()) + " |", "|---|" + "--:|" * len(SCENARIOS)]
    found = [
        (row, [results.seconds(row.cells[s]) if s in row.cells else None for s in SCENARIOS])
        for row in rows(measured, peers)
    ]
    columns = zip(*(seconds for _, seconds in found), strict=True)
    best = [min((seconds for seconds in column if seconds is not None), default=math.inf) for column in columns]
    for row, seconds in found:
        cells = []
        for scenario, mine, least in zip(SCENARIOS, seconds, best, strict=True):
            text = cell(mine, reference, least)
            if mine is not None and math.isfinite(mine):
                text += f" ({results.command_seconds(row.cells[scenario]):.0f} s)"
            cells.append(text)
        lines.append(f"| {row.name} | " + " | ".join(cells) + " |")
    return "\n".join(lines)


def cell(seconds: float | None, reference: float | None, best: float) -> str:
    """Format a cell, for instance "21 s, 2.6x".

    Args:
        reference: The time of one machine alone.
        best: The best time in the column. Times up to TIE times this are bold.
    """
    if seconds is None:
        return "–"
    if math.isinf(seconds):
        return "not reached"
    text = f"{seconds:.0f} s, {reference / seconds:.1f}x" if reference else f"{seconds:.0f} s"
    return f"**{text}**" if seconds <= TIE * best else text


def details(results: Results, peers: int) -> str:
    """Return the second table as Markdown. For each cell of the first one, it has the learning rate, the shortest and the longest time of
    all seeds, and the lowest accuracy."""
    lines = ["| method | peers | scenario | learning rate | seconds | test accuracy |", "|---|--:|---|--:|--:|--:|"]
    for entry in entries(NAMES, peers):
        runs = results.of(entry)
        times = sorted(run["seconds_to_target"] for run in runs if run["seconds_to_target"] is not None)
        if not runs:
            continue
        spread = (
            f"{times[0]:.1f} to {times[-1]:.1f}" if len(times) == len(runs) else f"{len(times)} of {len(runs)} runs"
        )
        accuracy = min((run["test_accuracy"] for run in runs if run["test_accuracy"] is not None), default=0.0)
        cells = (entry.method, entry.peers, entry.scenario, f"{results.lr(entry):g}", spread, f"{accuracy:.1%}")
        lines.append("| " + " | ".join(map(str, cells)) + " |")
    return "\n".join(lines)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--methods", nargs="+", default=DEFAULT_METHODS, choices=list(NAMES))
    parser.add_argument("--peers", type=int, default=8)
    parser.add_argument("--seeds", type=int, default=3)
    parser.add_argument("--chunk-seconds", type=float, default=0.03)
    parser.add_argument("--target-loss", type=float, default=0.1)
    parser.add_argument("--local-steps", type=int, default=10, help="steps between two averages of local SGD")
    parser.add_argument("--parallel", type=int, default=os.cpu_count(), help="processes that look for learning rates")
    parser.add_argument("--tune", action="store_true", help="only find the learning rates")
    parser.add_argument("--table", action="store_true", help="only print the tables")
    parser.add_argument("--insert", action="store_true", help="print the tables and write the first one into the docs")
    parser.add_argument("--out", type=Path, default=HERE / "results" / "race.json")
    a = parser.parse_args()
    saved = ResultFile(
        a.out, {name: getattr(a, name) for name in ("chunk_seconds", "target_loss", "peers", "local_steps")}
    )
    if not (a.table or a.insert):
        race(saved, entries(a.methods, a.peers), a)
    results = Results(saved.runs)
    tables = {"race table": table(results, a.peers), "race details": details(results, a.peers)}
    print("\n" + "\n\n".join(tables.values()))
    if a.insert:
        insert("race table", tables["race table"])


if __name__ == "__main__":
    main()
