"""Measure what each feature costs through each interface, at a usual size and at ten times that, over a baseline (Linux).

    python bench/costs.py                          # all rows; the host should be idle
    python bench/costs.py --only main --sizes 1    # the rows of Results, at the usual size
    python bench/costs.py --only up-2 'gossip*' --quick

Each process has one thread for torch, and a run has two peers unless its row says otherwise. The time for a batch is that of one peer,
after a warm-up. The CPU time includes launchers, daemons and workers, and depends less on other programs than the wall time does.

The rows with a Hugging Face dataset or `Trainer` need the extra `scripts`. The memory at ten times the size needs about 10 GB.
"""

import argparse
import signal
import sys
import tempfile
from collections.abc import Mapping, Sequence
from fnmatch import fnmatchcase
from pathlib import Path
from typing import Any, Final

from costing import command_rows, loading_rows, resource_rows, step_rows
from costing.row import Row
from support.result_file import ResultFile
from support.results_page import ROOT, insert
from support.tables import table

ROWS: Final = [*step_rows.ROWS, *loading_rows.ROWS, *command_rows.ROWS, *resource_rows.ROWS]
FACTORS: Final = (1, 10)
PREFIXES: Final = {"G": 1e9, "M": 1e6, "k": 1e3, "": 1.0, "m": 1e-3}
type Runs = Mapping[str, Mapping[str, Any]]


def select(patterns: Sequence[str]) -> list[Row]:
    """Return the rows whose names match a pattern. Exit if a pattern matches none."""

    def matches(row: Row, pattern: str) -> bool:
        return row.is_main if pattern == "main" else fnmatchcase(row.name, pattern)

    for pattern in patterns:
        if not any(matches(row, pattern) for row in ROWS):
            raise SystemExit(f"no row is named {pattern}; choose from main, {', '.join(row.name for row in ROWS)}")
    return [row for row in ROWS if any(matches(row, pattern) for pattern in patterns)]


def key(row: Row, factor: int) -> str:
    return f"{row.name} x{factor}"


def with_prefix(value: float, unit: str = "") -> str:
    prefix = next((prefix for prefix, scale in PREFIXES.items() if abs(value) >= 0.9995 * scale), "m")
    return f"{value / PREFIXES[prefix]:.3g}{' ' * bool(unit)}{prefix}{unit}"


def cell(row: Row, run: Mapping[str, Any] | None) -> str:
    """Return the ratio, that of the CPU times in parentheses, and the value of the baseline."""
    if run is None:
        return "–"
    (ours, our_cpu), (baseline, baseline_cpu) = run["ours"], run["baseline"]
    cpu = f" ({our_cpu / baseline_cpu:.2f})" if baseline_cpu else ""
    return f"{ours / baseline:.2f}{cpu} x {with_prefix(baseline, row.unit)}"


def table_of(rows: Sequence[Row], runs: Runs) -> str:
    lines = []
    for row in rows:
        found = [runs.get(key(row, factor)) for factor in FACTORS]
        if any(found):
            size = f"{with_prefix(found[0]['size'] if found[0] else round(row.size))} {row.counts}"
            lines.append([f"{row.feature} (`{row.name}`)", row.baseline, size, *(cell(row, each) for each in found)])
    return table(["feature", "baseline", "usual size", "at that size", "at ten times that"], lines)


def measure(rows: Sequence[Row], sizes: Mapping[int, float], file: ResultFile) -> list[str]:
    """Measure what `file` lacks, and return the keys that have failed. `sizes` has the multiple of the usual size for each column."""
    failed = []
    for factor, multiple in sizes.items():
        for row in rows:
            if (name := key(row, factor)) in file.runs:
                continue
            try:
                ours, baseline = row.measure(size := max(round(multiple * row.size), 2))
            except RuntimeError as error:
                print(f"{name}: {error}", file=sys.stderr)
                failed.append(name)
            else:
                file.add(name, {"size": size, "ours": ours, "baseline": baseline})
                print(f"{name}: {cell(row, file.runs[name])}", flush=True)
    return failed


def main(arguments: Sequence[str] | None = None) -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    names = f"main, or names and patterns of rows: {', '.join(row.name for row in ROWS)}"
    parser.add_argument("--only", nargs="+", default=["*"], metavar="NAME", help=names)
    parser.add_argument("--sizes", nargs="+", type=int, choices=FACTORS, default=FACTORS, help="times the usual size")
    parser.add_argument("--quick", action="store_true", help="only test the rows at a tiny size, and store nothing")
    parser.add_argument("--table", action="store_true", help="only print the stored results")
    parser.add_argument("--insert", action="store_true", help="only write the stored results into the docs")
    parser.add_argument("--out", type=Path, default=ROOT / "bench" / "results" / "costs.json")
    given = parser.parse_args(arguments)
    rows, sizes = select(given.only), {1: 0.02} if given.quick else {each: each for each in given.sizes}
    with tempfile.TemporaryDirectory() as folder:
        file = ResultFile(Path(folder, "quick.json") if given.quick else given.out, {})
        failed = [] if given.table or given.insert else measure(rows, sizes, file)
    print(f"\n{table_of(rows, file.runs)}")
    if given.insert:
        insert("main costs", table_of([row for row in ROWS if row.is_main], file.runs))
        insert("further costs", table_of([row for row in ROWS if not row.is_main], file.runs))
    if failed:
        raise SystemExit(f"these rows have failed: {', '.join(failed)}")


if __name__ == "__main__":
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(143))  # so that the commands are killed too
    main()
