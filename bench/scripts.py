"""Run unchanged training scripts alone, with `grapevine run` and with torch DDP, and print the speedups.

    python bench/scripts.py                 # execute the runs that are missing in the result file, then print the tables
    python bench/scripts.py --repeats 1     # the same with one run for each row
    python bench/scripts.py --only loop     # only this table; several names are possible
    python bench/scripts.py --table         # only print the tables of the result file
    python bench/scripts.py --insert        # the same, and write them into the docs
    python bench/scripts.py --quick         # a few steps once, to test the benchmark; writes no result file

The scripts are in bench/workloads. All processes run on this host, which should be otherwise idle. Each script measures its training
without the first steps, in which the peers connect ("steady state"). "whole command" includes startup and shutdown.

DDP shards each batch evenly across its ranks, so all methods run the same number of steps with the same global batch size.
"""

import statistics
from collections.abc import Sequence

from support.runs import LOOP, Result, Run
from support.tables import Part, main, median


def times(part: Part, results: Sequence[Sequence[Result]]) -> str:
    """Return a table with the duration of each run, and its speedup over the first one.

    The speed of the computer changes over minutes, so each run is compared with the first one of the same repetition."""
    lines = [
        f"| {part.title} | steady state (speedup) | whole command (speedup) | final loss |",
        "|---|--:|--:|--:|",
    ]
    for run, found in zip(part.runs, results, strict=True):
        seconds, loss, whole = (median(found, name) for name in ("seconds", "loss", "whole"))
        gains = [first["seconds"] / one["seconds"] for first, one in zip(results[0], found, strict=False)]
        if not gains:
            lines.append(f"| {run.name} | – | – | – |")
            continue
        command = statistics.median(
            first["whole"] / one["whole"] for first, one in zip(results[0], found, strict=False)
        )
        cells = f"{seconds:.1f} s ({statistics.median(gains):.2f}) | {whole:.0f} s ({command:.2f}) | {loss:.4f}"
        lines.append(f"| {run.name} | {cells} |")
    return "\n".join(lines)


LOADING = "loop.py --sample-ms 2 --load-ms 2 --steps 60"
ONE_SLOW = f"{LOOP} --machine {{peer}} --slowness 1 1 1 10"
SHORT = "loop.py --task recurrent --steps 500"


def both_ways(script: str, machines: int) -> list[Run]:
    """Return the runs of a script alone, with Grapevine and with DDP."""
    return [
        Run("one machine alone", script, "alone"),
        Run(f"{machines} peers", script, machines=machines),
        Run(f"{machines} peers, torch DDP", script, "ddp", machines),
    ]


PARTS = {
    "loop": Part(
        "steps of 0.13 s, with validation",
        [
            *both_ways(LOOP, 2),
            *both_ways(LOOP, 4)[1:],
            Run("4 peers, one 10x slower", ONE_SLOW, machines=4),
            Run("4 peers, one 10x slower, torch DDP", ONE_SLOW.replace("--machine {peer} ", ""), "ddp", 4),
            Run("3 peers, without the straggler", LOOP, machines=3),
            Run("3 peers, without the straggler, torch DDP", LOOP, "ddp", 3),
        ],
        times,
    ),
    "loading": Part(
        "loading takes half of the time",
        [
            Run("one machine alone", LOADING, "alone"),
            Run("4 peers", LOADING, machines=4),
            Run("4 peers, `--split loader`", LOADING, machines=4, options="--split loader"),
            Run("4 peers, torch DDP", LOADING, "ddp", 4),
        ],
        times,
    ),
    "short": Part("small recurrent network, steps of 10 ms", both_ways(SHORT, 2), times, repeats=9),
}


if __name__ == "__main__":
    main("scripts", __doc__, PARTS)
