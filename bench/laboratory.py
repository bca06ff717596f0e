"""Compare all algorithms in the simulator: seconds to a target loss, accuracy and bytes.

    python bench/laboratory.py [--seeds 3] [--processes 2] [--out bench/results/laboratory.json]   # simulate the missing runs
    python bench/laboratory.py --scenarios exp pareto   # add scenarios to the three that the docs show
    python bench/laboratory.py --write       # only write the tables of the finished runs
    python bench/laboratory.py --check       # exit with code 1 if the table in docs/reference/results.md does not match the finished runs

Each command except --check prints all tables and writes a short one into docs/reference/results.md.

8 peers train the digits MLP. Each has batches of 16 samples in 4 chunks, and a batch takes 80 ms. The table shows the time until the loss
of the mean model on the training set is 0.3. All options except the learning rate have their defaults.

A row of the table is an algorithm with its options. The learning rate is chosen for each row and for each partition of the data. These runs
have no stragglers, and a separate seed. Starting from a first guess, the learning rate is doubled or halved as long as the time
decreases. Of all rates whose time is within 10 % of the best time, the smallest one is used.

The file OUT keeps the finished runs, so the benchmark continues after an interruption. It finishes one seed before the next.
"""

from __future__ import annotations

import argparse
import math
import sys
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from statistics import fmean, median
from typing import Any

from support.result_file import ResultFile

from grapevine.options.config import choices

PAGE = Path(__file__).parents[1] / "docs" / "reference" / "results.md"
BEGIN, END = "<!-- written by `python bench/laboratory.py` -->\n", "<!-- to here -->\n"

SAMPLES = {"weighting": "samples"}
#: For each row of the table, the options that it adds to the common settings. H is the number of local steps.
ROWS: Mapping[str, Mapping[str, Any]] = {
    "dpsgd, `barrier`": {"algorithm": "dpsgd", "closing": "barrier"},
    "dpsgd": {"algorithm": "dpsgd"},
    "dpsgd, `base`": {"algorithm": "dpsgd", "topology": "base"},
    "matcha": {"algorithm": "matcha"},
    "ring-all-reduce": {"algorithm": "ring-all-reduce", **SAMPLES},
    "slowmo, H = 1": {"algorithm": "slowmo", "local_steps": 1, **SAMPLES},
    "diloco, H = 1": {"algorithm": "diloco", "local_steps": 1, **SAMPLES},
    "diloco, H = 8": {"algorithm": "diloco", "local_steps": 8, **SAMPLES},
    "noloco, H = 1": {"algorithm": "noloco", "local_steps": 1},
    "qg-dsgdm": {"algorithm": "qg-dsgdm"},
    "gradient-tracking": {"algorithm": "gradient-tracking"},
    "choco-sgd": {"algorithm": "choco-sgd"},
    "al-dsgd": {"algorithm": "al-dsgd"},
    "sync-sgd": {"algorithm": "sync-sgd", **SAMPLES},
    "sync-sgd, 1 backup": {"algorithm": "sync-sgd", "backup_workers": 1, **SAMPLES},
    "async-sgd": {"algorithm": "async-sgd"},
    "ad-psgd": {"algorithm": "ad-psgd"},
    "shared-batch": {"algorithm": "shared-batch"},
    "relay": {"algorithm": "relay"},
}
SCENARIOS = ("none", "one-4x", "one-10x", "exp", "hetero-1-to-4", "bimodal", "pareto", "pause", "wan")
#: The scenarios in the short table of the documentation.
SHOWN = ("none", "one-10x", "wan")
PARTITIONS: Mapping[str, Mapping[str, Any]] = {
    "iid": {"partition": "iid"},
    "Dirichlet(0.1)": {"partition": "dirichlet", "alpha": 0.1},
}
PEERS, CHUNKS = 8, 4
BATCH_SECONDS = 0.08
TARGET = 0.3
#: A run that does not reach the target loss ends after this many virtual seconds. If the algorithm has rounds, their number is limited too.
MOST_SECONDS, MOST_ROUNDS = 200.0, 400
SWEEP_SEED, SWEEP_SECONDS = 100, 30.0
#: The learning rate with which the search begins. For all other algorithms, it is 0.2. These algorithms need a smaller one, because they
#: have a momentum or make a step for each gradient.
FIRST_LR = {"qg-dsgdm": 0.05, "slowmo": 0.1, "diloco": 0.05, "async-sgd": 0.05}

Runs = Mapping[str, Mapping[str, Any]]


def settings(row: str, partition: str, lr: float) -> dict[str, Any]:
    """Return the options for `row`, a key of ROWS, without the scenario, the seed and the limits."""
    common = {"peers": PEERS, "chunks": CHUNKS, "chunk_seconds": BATCH_SECONDS / CHUNKS, "target_loss": TARGET}
    return {**common, **ROWS[row], **PARTITIONS[partition], "lr": lr, "eval_every": 0.5}


def summary(report: Mapping[str, Any]) -> dict[str, Any]:
    """Return the values of a report that are stored in the result file. Infinite and undefined values become None."""
    names = ("seconds_to_target", "train_loss", "test_accuracy", "worst_peer_test_accuracy", "rounds", "bytes_sent")
    found = {name: report[name] for name in names}
    return {n: v if v is not None and math.isfinite(v) else None for n, v in found.items()}


def simulated(options: Mapping[str, Any]) -> dict[str, Any]:
    from grapevine.options.config import validated
    from grapevine.sim.simulate import simulate

    return {**summary(simulate(validated(options))), "lr": options["lr"]}


def run(row: str, partition: str, scenario: str, seed: int, lr: float) -> dict[str, Any]:
    from grapevine.gossip.algorithms import ALGORITHMS

    rounds = {"max_rounds": MOST_ROUNDS} if ALGORITHMS[ROWS[row]["algorithm"]].has_rounds else {}
    ends = {"scenario": scenario, "seed": seed, "max_seconds": MOST_SECONDS, **rounds}
    return simulated({**settings(row, partition, lr), **ends})


def sweep(row: str, partition: str) -> dict[str, Any]:
    """Search the best learning rate for a row of the table. Return the results of all learning rates that were tried.

    The search doubles the first learning rate as long as the result improves. If the first doubling does not help, it halves the rate
    instead."""
    first = FIRST_LR.get(ROWS[row]["algorithm"], 0.2)
    ends = {"scenario": "none", "seed": SWEEP_SEED, "max_seconds": SWEEP_SECONDS}
    tried = {first: simulated({**settings(row, partition, first), **ends})}
    for factor in (2.0, 0.5):
        lr = first
        while 0.001 < lr < 10:
            if (soonest := tried[lr]["seconds_to_target"]) is not None:
                ends["max_seconds"] = 1.1 * soonest + 0.5  # slower learning rates are never chosen
            tried[lr * factor] = simulated({**settings(row, partition, lr * factor), **ends})
            if rank(tried[lr * factor]) >= rank(tried[lr]):
                break
            lr *= factor
        if lr != first:
            break
    return {"tried": [tried[lr] for lr in sorted(tried)]}


def rank(result: Mapping[str, Any]) -> tuple[float, float]:
    """Return a key to sort results, the best first: by the seconds to the target loss. Results that did not reach it follow, sorted by
    their loss."""
    seconds, loss = result["seconds_to_target"], result["train_loss"]
    return (seconds if seconds is not None else math.inf, loss if loss is not None else math.inf)


def chosen_lr(runs: Runs, row: str, partition: str) -> float:
    """Return the learning rate that a row of the table uses: the smallest one whose time is within 10 % of the best time. If no learning
    rate has reached the target loss, return the one with the lowest loss."""
    tried = runs[sweep_key(row, partition)]["tried"]
    best = min(tried, key=rank)
    near = [t for t in tried if (t["seconds_to_target"] or math.inf) <= 1.1 * (best["seconds_to_target"] or 0)]
    return float(min((t["lr"] for t in near), default=best["lr"]))


def sweep_key(row: str, partition: str) -> str:
    return f"sweep; {partition}; {row}"


def run_key(row: str, partition: str, scenario: str, seed: int) -> str:
    return f"{partition}; {scenario}; {row}; {seed}"


def open_results(out: Path) -> ResultFile:
    return ResultFile(
        out,
        {
            **{"peers": PEERS, "chunks": CHUNKS, "batch_seconds": BATCH_SECONDS, "target_loss": TARGET, "alpha": 0.1},
            **{"max_seconds": MOST_SECONDS, "max_rounds": MOST_ROUNDS},
        },
    )


def measure(saved: ResultFile, seeds: int, processes: int, scenarios: Sequence[str]) -> None:
    pairs = [(row, partition) for partition in PARTITIONS for row in ROWS]
    saved.complete({sweep_key(*pair): (sweep, pair) for pair in pairs}, processes)
    rates = {pair: chosen_lr(saved.runs, *pair) for pair in pairs}
    cells = [(row, p, s, seed) for seed in range(seeds) for s in scenarios for row, p in pairs]
    saved.complete({run_key(*cell): (run, (*cell, rates[cell[:2]])) for cell in cells}, processes)


def scenarios_in(runs: Runs) -> list[str]:
    """Return the scenarios that have finished runs."""
    return [scenario for scenario in SCENARIOS if any(f"; {scenario}; " in key for key in runs)]


def cell_runs(runs: Runs, row: str, partition: str, scenario: str) -> list[Mapping[str, Any]]:
    """Return the finished runs of one cell of the table, one for each seed. A cell is a row in one scenario."""
    keys = (run_key(row, partition, scenario, seed) for seed in range(100))
    return [runs[key] for key in keys if key in runs]


def numbers(cell: Sequence[Mapping[str, Any]], name: str, default: float) -> list[float]:
    """Return the field `name` of each run, with `default` in place of None."""
    return [default if run[name] is None else float(run[name]) for run in cell]


def seconds(runs: Runs, row: str, partition: str) -> list[float]:
    """Return how many seconds a row of the table needs to reach the target loss in each scenario. Each value is the median over the seeds,
    and infinite if most of them did not reach it."""
    cells = (cell_runs(runs, row, partition, scenario) for scenario in scenarios_in(runs))
    return [median(numbers(cell, "seconds_to_target", math.inf)) for cell in cells]


def mean_seconds(runs: Runs, row: str, partition: str) -> float:
    """Return how many seconds a row of the table needs to reach the target loss, as the geometric mean over all scenarios. It is infinite
    if the row misses the target in one scenario."""
    return math.exp(fmean(math.log(s) for s in seconds(runs, row, partition)))


def measured_rows(runs: Runs, partition: str) -> list[str]:
    """Return the rows of the table that have runs in all scenarios, the best row first.

    A row is better if it reaches the target loss in more scenarios. If the numbers are equal, the lower mean time is better."""

    def order(row: str) -> tuple[int, float]:
        reached = [s for s in seconds(runs, row, partition) if s < math.inf]
        return len(scenarios_in(runs)) - len(reached), math.exp(fmean(map(math.log, reached))) if reached else math.inf

    return sorted((r for r in ROWS if all(cell_runs(runs, r, partition, s) for s in scenarios_in(runs))), key=order)


def seconds_text(cell: Sequence[Mapping[str, Any]]) -> str:
    """Return the text of a cell of the table: the median seconds over the runs. If only some runs have reached the target loss, add how
    many."""
    values = numbers(cell, "seconds_to_target", math.inf)
    reached = sum(v < math.inf for v in values)
    text = f"{median(values):.1f}" if median(values) < math.inf else "-"
    return text if reached in (0, len(values)) else f"{text} ({reached} of {len(values)})"


def line(runs: Runs, row: str, partition: str) -> tuple[list[str], list[float]]:
    """Return a row of the table twice: its cells as texts, and as numbers with which the best row of each column is found.

    A smaller number is better, so accuracies are negative."""
    cells = [cell_runs(runs, row, partition, scenario) for scenario in scenarios_in(runs)]
    accuracy = median(median(numbers(cell, "test_accuracy", 0)) for cell in cells)
    worst = min(median(numbers(cell, "worst_peer_test_accuracy", 0)) for cell in cells)
    sent = [run["bytes_sent"] / PEERS / 1e6 for cell in cells for run in cell if run["seconds_to_target"] is not None]
    mean = mean_seconds(runs, row, partition)
    texts = [*map(seconds_text, cells), f"{mean:.1f}" if mean < math.inf else "-"]
    texts += [f"{100 * accuracy:.1f}", f"{100 * worst:.1f}", f"{median(sent):.1f}" if sent else "-"]
    values = [*seconds(runs, row, partition), mean, -accuracy, -worst, median(sent) if sent else math.inf]
    return texts, [round(v, 3 if -1 <= v < 0 else 1) for v in values]


def table(runs: Runs, partition: str) -> Iterator[str]:
    """Yield the lines of a Markdown table with all results for one partition of the data. The best value of each column is bold."""
    lines = {row: line(runs, row, partition) for row in measured_rows(runs, partition)}
    yield f"| {partition} | lr | {' | '.join(scenarios_in(runs))} | mean | accuracy | worst peer | MB |"
    yield "|---" * (len(scenarios_in(runs)) + 6) + "|"
    for row, (texts, values) in lines.items():
        least = [min(column) for column in zip(*(v for _, v in lines.values()), strict=True)]
        marked = [f"**{t}**" if v == b and v < math.inf else t for t, v, b in zip(texts, values, least, strict=True)]
        yield f"| {row} | {chosen_lr(runs, row, partition):g} | {' | '.join(marked)} |"


def short_table(runs: Runs) -> str:
    """Return the table for the documentation. It shows the seconds to the target loss in the scenarios SHOWN. Each algorithm has only one
    row: the one that is best for iid data."""
    everywhere = set.intersection(*(set(measured_rows(runs, partition)) for partition in PARTITIONS))
    rows: dict[str, str] = {}
    for row in measured_rows(runs, "iid"):
        if row in everywhere:
            rows.setdefault(ROWS[row]["algorithm"], row)
    columns = [(partition, scenario) for partition in PARTITIONS for scenario in SHOWN]
    head = [f"| algorithm | {' | '.join(map(', '.join, columns))} |", "|---" + "|--:" * len(columns) + "|"]
    body = [
        f"| {row} | {' | '.join(seconds_text(cell_runs(runs, row, *column)) for column in columns)} |"
        for row in rows.values()
    ]
    return "\n".join(["", *head, *body, "", ""])


def all_tables(runs: Runs) -> str:
    lines = [""]
    for partition in PARTITIONS:
        lines += [*table(runs, partition), ""]
        if missing := [row for row in ROWS if row not in measured_rows(runs, partition)]:
            lines += [f"Not run yet: {', '.join(missing)}.", ""]
    if any(measured_rows(runs, partition) for partition in PARTITIONS):
        lines += [seeds_sentence(runs), ""]
    return "\n".join(lines)


def seeds_sentence(runs: Runs) -> str:
    """Return a sentence that says over how many seeds the medians in the tables were computed."""
    cells = {
        (s, len(cell_runs(runs, row, p, s)))
        for p in PARTITIONS
        for row in measured_rows(runs, p)
        for s in scenarios_in(runs)
    }
    counts = sorted({count for _, count in cells}, reverse=True)
    parts = [
        f"{n} {'seeds' if n > 1 else 'seed'} ({', '.join(s for s in scenarios_in(runs) if (s, n) in cells)})"
        for n in counts
    ]
    return f"Medians are over {counts[0]} seeds." if len(counts) == 1 else f"Medians are over {', '.join(parts)}."


def updated_page(runs: Runs) -> str:
    """Return the text of docs/reference/results.md, with the newest table in place of the old one."""
    before, _, rest = PAGE.read_text().partition(BEGIN)
    _, _, after = rest.partition(END)
    return before + BEGIN + short_table(runs) + END + after


def check(runs: Runs) -> str | None:
    """Return an error message if an algorithm has no row, or if the table in the documentation is outdated. Otherwise return None."""
    if missing := set(choices("algorithm")) - {row["algorithm"] for row in ROWS.values()}:
        return f"bench/laboratory.py has no row for {', '.join(sorted(missing))}"
    if updated_page(runs) != PAGE.read_text():
        return f"the table in {PAGE.name} does not match the results; run python bench/laboratory.py --write"
    return None


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--seeds", type=int, default=3)
    parser.add_argument("--scenarios", nargs="+", choices=SCENARIOS, default=SHOWN)
    parser.add_argument("--processes", type=int, default=2)
    parser.add_argument("--out", type=Path, default=Path(__file__).parent / "results" / "laboratory.json")
    only = parser.add_mutually_exclusive_group()
    only.add_argument("--write", action="store_true")
    only.add_argument("--check", action="store_true")
    a = parser.parse_args()
    results = open_results(a.out)
    if a.check:
        sys.exit(check(results.runs))
    if not a.write:
        measure(results, a.seeds, a.processes, a.scenarios)
    PAGE.write_text(updated_page(results.runs))
    print(all_tables(results.runs))


if __name__ == "__main__":
    main()
