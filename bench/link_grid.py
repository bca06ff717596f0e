"""Measure the round of D-PSGD and MATCHA on a grid of link conditions, with real daemons on the virtual clock.

    python bench/link_grid.py [--seeds 3] [--only default mix-first simulate] [--rows "4 ring"]

The table has the utilization of the devices and of the uplinks, and the test loss after the same time, with non-IID data. It compares
them with `--mixing-order mix-first` and the simulator. Mixing takes no virtual time.
"""

import argparse
import logging
import os
import statistics
import sys
from pathlib import Path
from typing import Any, Final

from support.result_file import ResultFile
from support.results_page import insert

HERE: Final = Path(__file__).resolve().parent
#: The round trip and the transfer of a model, both in steps, and the variant.
CONDITIONS: Final = [
    *((round_trip, transfer, "") for round_trip in (0.01, 0.3, 1.5, 5) for transfer in (0.01, 0.5, 20, 500)),
    (0.05, 0.01, "jitter"),
    *((0.3, 20, variant) for variant in ("jitter", "asymmetric", "changing")),
]
#: The other graphs have these conditions, and 16 peers have the first two.
FEW_CONDITIONS: Final = [(0.3, 50, "jitter"), (1.5, 0.5, ""), (0.01, 0.01, ""), (5, 500, "")]
CELLS: Final = [
    (peers, graph, *conditions)
    for peers in (4, 16)
    for graph in ("ring", "base", "random", "matcha")
    for conditions in (CONDITIONS if (peers, graph) == (4, "ring") else FEW_CONDITIONS[: 4 if peers == 4 else 2])
]
# The candidates for the default graph. "regular" is a fixed random graph with four neighbours.
CELLS.extend(
    (peers, graph, *conditions)
    for peers, graph in ((8, "ring"), (8, "base"), (8, "regular"), (16, "regular"))
    for conditions in FEW_CONDITIONS[:2]
)
RUNS: Final = ("default", "mix-first", "simulate")
COLUMNS: Final = (
    *(("utilization", run) for run in ("default", "simulate")),
    ("link", "default"),
    *(("loss", run) for run in ("default", "mix-first")),
)


def name_of(cell: tuple[Any, ...]) -> str:
    return " ".join(map(str, cell)).strip()


def measure(cell: tuple[Any, ...], run: str, seed: int) -> dict[str, float]:
    from support.link_cells import Cell, run_daemons, run_simulator  # it imports tests/, which `main` puts on the path

    logging.disable(logging.WARNING)
    options = {"mixing_order": run} if run == "mix-first" else {}
    result = (run_simulator if run == "simulate" else run_daemons)(Cell(*cell), seed, **options)
    return {name: round(value, 4) for name, value in result.items()}


def table(runs: dict[str, dict[str, Any]]) -> str:
    """Return the means over the seeds as Markdown."""
    head = ["peers, graph, round trip, transfer", *(f"{figure}: {run}" for figure, run in COLUMNS)]
    rows = [head, ["---", *["--:"] * len(COLUMNS)]]
    for name in map(name_of, CELLS):
        row = [name]
        for figure, run in COLUMNS:
            values = [each[figure] for key, each in runs.items() if key.startswith(f"{name}/{run}/")]
            row.append(f"{statistics.mean(values):.{3 if figure == 'loss' else 2}f}" if values else "–")
        rows.append(row)
    return "\n".join(f"| {' | '.join(row)} |" for row in rows)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--seeds", type=int, default=1)
    parser.add_argument("--only", nargs="*", choices=RUNS, default=RUNS)
    parser.add_argument("--rows", nargs="+", default=[""], metavar="TEXT", help="only cells whose name begins with it")
    parser.add_argument("--processes", type=int, default=os.cpu_count())
    parser.add_argument("--out", type=Path, default=HERE / "results" / "link_grid.json")
    parser.add_argument("--insert", action="store_true", help="write the table into the docs")
    a = parser.parse_args()
    sys.path.insert(1, str(HERE.parent))
    runs = {
        f"{name_of(cell)}/{run}/{seed}": (measure, (cell, run, seed))
        for seed in range(a.seeds)
        for cell in CELLS
        for run in a.only
        if name_of(cell).startswith(tuple(a.rows)) and not (seed and run == "simulate")
    }
    file = ResultFile(a.out, {})
    file.complete(runs, a.processes)
    print(text := table(file.runs))
    if a.insert:
        insert("link grid", text)


if __name__ == "__main__":
    main()
