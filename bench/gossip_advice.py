"""Measure what a larger learning rate does to D-PSGD, and the fixes that Grapevine suggests for a slow link.

    python bench/gossip_advice.py            # execute the runs that the result file lacks, then print the tables; about four minutes
    python bench/gossip_advice.py --insert   # also write the tables into the docs

The models, the peers and the tuned single machine are those of time_to_loss.py, whose result file must be complete. Nothing is tuned here.
"""

import argparse
import math
import time
from collections.abc import Callable, Mapping
from dataclasses import replace
from functools import partial
from pathlib import Path
from statistics import fmean

from support.result_file import ResultFile
from support.results_page import insert
from support.runs import HERE, Result
from time_to_loss import (
    CHUNKS,
    DEFAULTS,
    FIRST_SEED,
    NEAR,
    ROWS,
    STEP_SECONDS,
    UNTUNED,
    Cell,
    Row,
    alone,
    alone_like,
    cell_of,
    prepare,
    rate_factor,
    steps_alone,
    train,
)

SEEDS = (FIRST_SEED, FIRST_SEED + 1)
SLOW_ROW = ROWS["cnn-4-slow"]
#: The oracle of 32 peers. Of all tuned machines, it has the largest batch and the highest rate.
LARGE_BATCH = alone("CNN", 80, 32)
#: Returns the result of a cell with a learning rate.
Measure = Callable[[Cell, float], Result]


def changed(cell: Cell, **options: object) -> Cell:
    return replace(cell, options={**cell.options, **options})


def measure(file: ResultFile, cell: Cell, lr: float) -> Result:
    """Return the stored result, or else train with each seed."""
    lr = float(f"{lr:.2g}")
    if (key := f"{cell.key} lr={lr} seeds={SEEDS}") not in file.runs:
        runs = [train(cell, lr, seed) for seed in SEEDS]
        file.add(key, {name: [run[name] for run in runs] for name in runs[0]} | {"date": time.strftime("%Y-%m-%d")})
        print(f"{key}: {file.runs[key]}", flush=True)
    return file.runs[key]


def rate_alone(row: Row, tuned: Mapping[str, Result]) -> float:
    """Return the best rate of the single machine that trains on about as many samples as the peers of a row."""
    return float(tuned[alone_like(row).key]["lr"])


def speedup(row: Row, run: Result, tuned: Mapping[str, Result]) -> str:
    if (loss := fmean(run["loss"])) == math.inf:
        return "diverges"
    curve = [(steps, fmean(tuned[alone(row.model, steps).key]["loss"])) for steps in row.lengths]
    bound, steps = steps_alone(loss, curve)
    return f"{bound}{steps * STEP_SECONDS / fmean(run['seconds']):.2f} ({loss:.3f})"


def rate_lines(run: Measure, tuned: Mapping[str, Result]) -> list[list[str]]:
    """Compare one machine's rate of SGD with --scale-lr, and with a fixed factor."""
    lines = []
    near = (row for row in ROWS.values() if row.round_trip == NEAR and row.model == "CNN")
    for row in sorted(near, key=lambda row: (not row.is_iid, row.peers)):
        cell, lr, factor = cell_of(row, DEFAULTS, {}), rate_alone(row, tuned), rate_factor(row.compute)
        untuned, scaled = tuned[cell_of(row, UNTUNED, {}).key], run(changed(cell, scale_lr=True), lr)
        runs = untuned, scaled, run(cell, factor * lr), tuned[cell.key]
        lines.append([row.title, f"{factor:g}", *(speedup(row, each, tuned) for each in runs)])
    row = Row("CNN", 4, LARGE_BATCH.options["max_rounds"])
    cell = changed(cell_of(row, DEFAULTS, {}), batch_size=LARGE_BATCH.options["batch_size"])
    lr, factor = tuned[LARGE_BATCH.key]["lr"], rate_factor(row.compute)
    title = f"{row.title}, batches of {cell.options['batch_size']}"
    for name, start in ((title, lr), ("the same, from a rate that is already doubled", factor * lr)):
        results = run(cell, start), run(changed(cell, scale_lr=True), start), run(cell, factor * start)
        losses = (fmean(each["loss"]) for each in results)
        lines.append(
            [name, f"{factor:g}", *(f"({loss:.3f})" if loss < math.inf else "diverges" for loss in losses), ""]
        )
    return lines


def link_lines(run: Measure, tuned: Mapping[str, Result]) -> list[list[str]]:
    """Change one thing at a time on slow links, with the raised rate."""
    row, cell = SLOW_ROW, cell_of(SLOW_ROW, DEFAULTS, {})
    lr = rate_factor(row.compute) * rate_alone(row, tuned)
    batch_size = 4 * alone(row.model, row.steps).options["batch_size"]
    larger = changed(cell, batch_size=batch_size, max_rounds=row.steps // 4, chunk_seconds=4 * STEP_SECONDS / CHUNKS)
    runs = {
        "`--mixing-order mix-first`": run(changed(cell, mixing_order="mix-first"), lr),
        "`--wire-dtype fp32`": run(changed(cell, wire_dtype="fp32"), lr),
        "defaults": run(cell, lr),
        "`--local-steps 4`": run(changed(cell, local_steps=4, max_rounds=row.steps // 4), lr),
        "four times the batch, twice the rate": run(larger, 2 * lr),
        "four times the bandwidth": run(replace(cell, transfer=row.transfer / 4), lr),
    }
    return [[name, speedup(row, each, tuned)] for name, each in runs.items()]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument(
        "--out", type=Path, default=HERE / "results" / "gossip_advice.json", help="use a new file to measure again"
    )
    parser.add_argument("--insert", action="store_true")
    given = parser.parse_args()
    file, tuned = ResultFile(given.out, {}), ResultFile(HERE / "results" / "time_to_loss.json", {}).runs
    run = partial(measure, file)
    tables = {
        "link advice": ([SLOW_ROW.title], link_lines(run, tuned)),
        "rate advice": (
            ["factor", "one machine's rate", "`--scale-lr`", "times the factor", "tuned"],
            rate_lines(run, tuned),
        ),
    }
    date = max(each["date"] for each in file.runs.values())
    for name, (head, lines) in tables.items():
        rows = [f"| {' | '.join(cells)} |" for cells in ([f"speedup (loss), {date}", *head], *lines)]
        print(text := "\n".join([rows[0], "|---|" + "--:|" * len(head), *rows[1:]]), end="\n\n")
        if given.insert:
            insert(name, text)


if __name__ == "__main__":
    prepare()
    main()
