"""The command line of a benchmark that consists of tables of runs (runs.py)."""

import argparse
import os
import signal
import statistics
import sys
import tempfile
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path

from support import slow_links
from support.result_file import ResultFile
from support.results_page import insert
from support.runs import HERE, Result, Run, execute, key


@dataclass(frozen=True, slots=True)
class Part:
    """One table of a benchmark.

    Attributes:
        runs: The runs. The first one is the baseline.
        table: Formats the table from the results of each run.
        execute: Replaces the default function that runs a script.
    """

    title: str
    runs: Sequence[Run]
    table: Callable[[Part, Sequence[Sequence[Result]]], str]
    repeats: int = 3
    execute: Callable[[Run, bool], Result | None] | None = None


def median(results: Sequence[Result], name: str) -> float | None:
    """Return the median of a value of all runs, or None if there are no runs."""
    return statistics.median(result[name] for result in results) if results else None


def table(head: Sequence[str], rows: Sequence[Sequence[str]]) -> str:
    """Return a table as Markdown. Rows that are too short are filled with dashes."""
    lines = [f"| {' | '.join([*row, *['–'] * (len(head) - len(row))])} |" for row in (head, *rows)]
    return "\n".join([lines[0], "|---|" + "--:|" * (len(head) - 1), *lines[1:]])


def measure(saved: dict[str, Result], add: Callable[[str, Result], None], part: Part, a: argparse.Namespace) -> None:
    """Execute the runs of a table that are not in `saved`, and pass each result to `add`."""
    for number in range(1 if a.quick else min(a.repeats, part.repeats)):
        for run in part.runs:
            name = key(run, number)
            if name in saved or not any(word in run.name for word in a.rows):
                continue
            if run.has_slow_links and not slow_links.is_possible():
                print(f"{name}: skipped, because slow links need root and the package iproute2", flush=True)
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
    """Run a benchmark's command line. `benchmark` names its result file and its table markers in the docs."""
    parser = argparse.ArgumentParser(description=description, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--only", nargs="+", choices=list(parts), default=list(parts), metavar="PART")
    parser.add_argument("--rows", nargs="+", default=[""], metavar="WORD", help="only runs whose name contains a WORD")
    parser.add_argument("--repeats", type=int, default=9, help="at most this many runs for each row")
    parser.add_argument("--table", action="store_true", help="only print the tables")
    parser.add_argument("--insert", action="store_true", help="print the tables and write them into the docs")
    parser.add_argument("--quick", action="store_true", help="only test the benchmark with a few steps")
    parser.add_argument("--out", type=Path, default=HERE / "results" / f"{benchmark}.json")
    a = parser.parse_args()
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(143))  # so that the processes of the current run are killed too
    with tempfile.TemporaryDirectory() as folder:
        file = ResultFile(Path(folder) / "quick.json" if a.quick else a.out, {})
        if not (a.table or a.insert):
            for name in a.only:
                measure(file.runs, file.add, parts[name], a)
    print(f"\n{tables(file.runs, [parts[name] for name in a.only])}")
    if a.insert:
        for name in a.only:
            insert(f"{benchmark} {name}", tables(file.runs, [parts[name]]))
