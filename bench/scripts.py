"""Run unchanged training scripts alone, with `grapevine run` and with torch DDP, and print the speedups.

    python bench/scripts.py                 # execute the runs that are missing in the result file, then print the tables; about an hour
    python bench/scripts.py --repeats 1     # the same with one run for each row
    python bench/scripts.py --only loop     # only this table; several names are possible
    python bench/scripts.py --table         # only print the tables of the result file
    python bench/scripts.py --insert        # the same, and write them into the docs
    python bench/scripts.py --quick         # a few steps once, to test the benchmark; writes no result file

The scripts are in bench/workloads. All processes run on this host, which should be otherwise idle. Each script measures its training
without the first steps, in which the peers connect ("steady state"). "whole command" includes startup and shutdown.

DDP shards each batch evenly across its ranks, so all methods run the same number of steps with the same global batch size.
"""

from __future__ import annotations

import statistics
from collections.abc import Sequence

from support.runs import (
    LOOP,
    MBIT,
    PAUSE_SECONDS,
    Result,
    Run,
)
from support.tables import Part, main, median

# tables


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


def parts_of_speeds(part: Part, results: Sequence[Sequence[Result]]) -> str:
    """Return a table with the fraction of their total throughput that the peers achieve together."""
    head = "speedup over the fastest | fraction of the total throughput | the same with DDP, calculated"
    lines = [f"| {part.title} | {head} |", "|---|--:|--:|--:|"]
    for run, found in zip(part.runs, results, strict=True):
        lines += [f"| {run.name} | {one['gain']:.2f} | {one['part']:.2f} | {one['blocking']:.2f} |" for one in found]
    return "\n".join(lines)


def pauses(part: Part, results: Sequence[Sequence[Result]]) -> str:
    """Return a table with the time that a pause costs. The runs come in pairs: without a pause, then with it.

    The unavoidable cost is the time to make up for the paused peer's work.
    """
    lines = [f"| {part.title} | no pause | paused | time lost | avoidable | final loss |", "|---|--:|--:|--:|--:|--:|"]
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
    """Return a table with the time from a late peer's first forward pass to its first shard."""
    lines = [
        f"| {part.title} | training | time to its first shard | final loss, first and late peer |",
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

LOADING = "loop.py --sample-ms 2 --load-ms 2 --steps 60"
LONG = "loop.py --sample-ms 2 --steps 3300 --validation 2048"
ONE_SLOW = f"{LOOP} --machine {{peer}} --slowness 1 1 1 10"
#: The paused peer must return before the end, so this training takes longer.
PAUSED = "loop.py --sample-ms 2 --steps 300"
SHORT = "loop.py --task recurrent --steps 500"
FASHION = "loop.py --task fashion --batch 16 --steps 2000"
LINKS_1M = "loop.py --sample-ms 7.8 --ballast 1000000 --steps 40"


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
    "pause": Part(
        f"one of 4 peers is paused for {PAUSE_SECONDS:g} s",
        [
            Run("4 peers", PAUSED, machines=4),
            Run("Grapevine", PAUSED, machines=4, fault="pause"),
            Run("4 peers, torch DDP", PAUSED, "ddp", 4),
            Run("torch DDP", PAUSED, "ddp", 4, fault="pause"),
        ],
        pauses,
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
    "join": Part(
        "a peer joins halfway",
        [Run("2 peers and a late one", LONG, "links", 2, fault="join")],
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
            Run("4 peers", LINKS_1M, "slow links", 4),
            Run("4 peers, torch DDP", LINKS_1M, "ddp, slow links", 4),
        ],
        times,
    ),
    "simulator": Part(
        "simulator, speeds of 1 to 10",
        [Run(f"{peers} peers", f"simulated.py --peers {peers}", "alone") for peers in (2, 4, 8, 16, 32, 64)],
        parts_of_speeds,
        repeats=1,  # every run has the same result
    ),
}


if __name__ == "__main__":
    main("scripts", __doc__, PARTS)
