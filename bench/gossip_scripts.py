"""Run an unchanged training script with random delays, and with local steps on slow links.

    python bench/gossip_scripts.py                  # execute the missing runs, then print the tables
    python bench/gossip_scripts.py --only delays    # only this table: delays or links
    python bench/gossip_scripts.py --table          # only print the tables of the result file
    python bench/gossip_scripts.py --insert         # the same, and write them into the docs

A run that failed or whose options have changed counts as missing. This host should be otherwise idle. The slow links need root and the
Debian package iproute2.

All runs have `--split loader`, so they make the steps of one machine.
A target loss counts as reached when peer 0's local model reaches it after a step, or else when the final averaged model does.
"""

import statistics
from collections.abc import Sequence
from dataclasses import replace
from functools import partial

from support.runs import MBIT, Result, Run, execute
from support.tables import Part, main, median, table

#: A run that takes longer counts as failed.
MAX_SECONDS = 200.0
execute_briefly = partial(execute, max_seconds=MAX_SECONDS)

# the runs

#: One machine ends with a loss of 0.455.
LINKS = "loop.py --sample-ms 7.8 --ballast 25000000 --idle --steps 98 --target-loss 0.5 0.48 0.46"
#: The options of each run over slow links. A round should take about as long as its exchange: 25 MB need 2 s for each neighbour.
LINKS_OPTIONS = [
    "--local-steps 16",
    "--local-steps 32",
    "--algorithm diloco --local-steps 16 --wire-dtype int8",
    "--algorithm ring-all-reduce --local-steps 24 --wire-dtype int8",
]

#: An eighth of a batch takes 0.05 s without a delay, and 0.1 s on average.
DELAYS = "loop.py --batch 256 --sample-ms 1.6 --delay 1 --machine {peer} --steps 120 --target-loss 0.6 0.55 0.5"
DELAYS_OPTIONS = ["--algorithm dpsgd", "--algorithm matcha"]


def name_of(options: str) -> str:
    return f"`{options.removeprefix('--algorithm ')}`"


def over_slow_links(options: str) -> Run:
    peers = " --peers 4" if "--algorithm" in options else ""
    return Run(name_of(options), LINKS, "slow links", 4, options=f"{options}{peers} --split loader")


# tables


def targets_of(part: Part) -> list[str]:
    """Return the target losses of a table. They are the last arguments of its first script."""
    return part.runs[0].script.partition("--target-loss ")[2].split()


def seconds_to(target: str, results: Sequence[Result]) -> float | None:
    """Return the median time to a target loss, or None unless all runs have reached it."""
    times = [one["reached"][target]["seconds"] for one in results if target in one["reached"]]
    return statistics.median(times) if times and len(times) == len(results) else None


def against(seconds: float | None, reference: float | None) -> str:
    """Return a duration, and its speedup over the reference."""
    if seconds is None:
        return "not reached"
    return f"{seconds:.1f} s ({reference / seconds:.2f})" if reference and seconds else f"{seconds:.1f} s"


def timed_head(part: Part) -> list[str]:
    losses = [f"to loss {target}" for target in targets_of(part)]
    return [f"{part.title} (speedup)", "step", *losses, "whole command", "final loss"]


def timed_row(part: Part, name: str, results: Sequence[Result], reference: Sequence[Result]) -> list[str]:
    """Return the cells below `timed_head`. If the first and the last peer end with different losses, the row has both."""
    if not results:
        return [name]
    step = statistics.median(one["seconds"] / one["steps"] for one in results)
    times = [against(seconds_to(target, results), seconds_to(target, reference)) for target in targets_of(part)]
    whole = against(median(results, "whole"), median(reference, "whole"))
    losses = dict.fromkeys(f"{median(each, 'loss'):.4f}" for each in (results, [one["last"] for one in results]))
    return [name, f"{step:.2f} s", *times, whole, ", ".join(losses)]


def times_table(part: Part, results: Sequence[Sequence[Result]]) -> str:
    """Return a table with the speedups over the first run."""
    rows = [timed_row(part, run.name, found, results[0]) for run, found in zip(part.runs, results, strict=True)]
    return table(timed_head(part), rows)


def delays_table(part: Part, results: Sequence[Sequence[Result]]) -> str:
    """Return the table for random delays. The runs come in pairs: with a barrier, then without."""
    rows = [timed_row(part, run.name, results[i], results[i - i % 2]) for i, run in enumerate(part.runs)]
    return table(timed_head(part), rows)


PARTS = {
    "links": Part(
        f"4 peers, {MBIT} Mbit/s, 25M parameters",
        [
            Run("one machine alone", LINKS, "alone"),
            Run("one machine alone, twice the learning rate", f"{LINKS} --lr 6e-3", "alone"),
            *map(over_slow_links, LINKS_OPTIONS),
            replace(
                over_slow_links("--local-steps 16"),
                name="`--local-steps 16`, twice the learning rate",
                script=f"{LINKS} --lr 6e-3",
            ),
        ],
        times_table,
        repeats=1,
        execute=execute_briefly,
    ),
    "delays": Part(
        "8 peers with random delays",
        [
            Run(name_of(options + closing), DELAYS, machines=8, options=f"{options}{closing} --split loader")
            for options in DELAYS_OPTIONS
            for closing in (" --closing barrier", "")
        ],
        delays_table,
        repeats=1,
        execute=execute_briefly,
    ),
}


if __name__ == "__main__":
    main("gossip_scripts", __doc__, PARTS)
