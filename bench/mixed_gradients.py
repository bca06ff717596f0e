"""Measure how much `dpsgd` and `matcha` improve if neighbours also average their gradients (--mix-gradients).

    python bench/mixed_gradients.py                 # execute the missing runs, then print the tables; about 30 minutes
    python bench/mixed_gradients.py --only delays   # only these tables: rates, delays, links, sites
    python bench/mixed_gradients.py --insert        # only print the tables, and write them into docs/contributing/studies.md

It needs what gossip_scripts.py needs, except for Prometheus.
"""

from __future__ import annotations

from collections.abc import Sequence

from gossip_scripts import name_of, table, timed_head, timed_row
from support.runs import Result, Run
from support.tables import Part, main

#: One machine ends its 200 steps just below this loss. Methods with another result get a longer schedule, so that they can reach it.
WORDS = "adaptive.py --sample-ms 6 --target-loss 4.05"
EXACT, LONGER = f"{WORDS} --machine {{peer}}", f"{WORDS} --machine {{peer}} --steps 300"
ALONE = Run("one machine alone, 200 steps", WORDS, "alone")
ON, OFF, NO_MOMENTS, BARRIER = " --mix-gradients", " --no-mix-gradients", " --no-mix-moments", " --closing barrier"
#: With this bandwidth, the two models of a round take about as long as a step.
MBIT = 8

ALL_DATA = "adaptive.py --steps 300 --sites 1"
SITES = "adaptive.py --steps 300 --sites 4 --batch 16 --sample-ms 1.5 --machine {peer}"
ADAMW, SGD = "--lr 0.01", "--sgd --lr 0.3"


def gossip(options: str) -> Run:
    return Run(name_of(options), LONGER, machines=4, options=f"--algorithm {options}")


def slow(options: str) -> Run:
    return Run(name_of(options), LONGER, "slow links", 4, options=f"--algorithm {options} --peers 4", mbit=MBIT)


def sites(name: str, optimizer: str, *all_options: str) -> list[Run]:
    script, own = f"{SITES} {optimizer}", "--partition own --algorithm"
    runs = [Run(f"{name}, {name_of(each)}", script, machines=4, options=f"{own} {each}") for each in all_options]
    return [Run(f"{name}, one machine with all data", f"{ALL_DATA} {optimizer}", "alone"), *runs]


def rates_table(part: Part, results: Sequence[Sequence[Result]]) -> str:
    losses = [f"{found[0]['loss']:.3f}" if found else "–" for found in results]
    return table([part.title, *(run.name for run in part.runs)], [["final loss", *losses]])


def times_table(part: Part, results: Sequence[Sequence[Result]]) -> str:
    rows = [timed_row(part, run.name, found, results[0]) for run, found in zip(part.runs, results, strict=True)]
    return table(timed_head(part), rows)


def sites_table(part: Part, results: Sequence[Sequence[Result]]) -> str:
    rows = [
        [run.name, f"{100 * one['accuracy']:.1f} %", f"{one['seconds']:.0f} s" if run.options else "–"]
        for run, found in zip(part.runs, results, strict=True)
        for one in found
    ]
    return table([part.title, "test accuracy", "training"], rows)


PARTS = {
    "rates": Part(
        "learning rate of one machine",
        [Run(rate, f"adaptive.py --lr {rate}", "alone") for rate in ("0.014", "0.02", "0.028", "0.04", "0.056")],
        rates_table,
        repeats=1,
    ),
    "delays": Part(
        "4 peers with random delays",
        [
            ALONE,
            *(gossip(f"dpsgd{more}") for more in (ON, OFF, BARRIER + ON, BARRIER + OFF)),
            *(gossip(f"matcha{more}") for more in ("", " --mix-gradients")),
            gossip("ring-all-reduce"),
            Run("the default engine, 200 steps", EXACT, machines=4),
        ],
        times_table,
        repeats=1,
    ),
    "links": Part(
        f"the same with {MBIT} Mbit/s",
        [
            ALONE,
            *(slow(f"dpsgd{more}") for more in (ON, OFF, " --wire-dtype int8", " --wire-dtype int8 --mix-gradients")),
        ],
        times_table,
        repeats=1,
    ),
    "sites": Part(
        "4 non-IID sites with random delays",
        [
            *sites(
                "AdamW",
                ADAMW,
                "dpsgd",
                "dpsgd --mixing-order step-first",
                f"dpsgd{NO_MOMENTS}",
                f"dpsgd{OFF}",
                f"dpsgd --wire-dtype int8{NO_MOMENTS}",
                f"matcha{NO_MOMENTS}",
                f"matcha{OFF}",
                "ring-all-reduce",
            ),
            *sites("SGD", SGD, "dpsgd", "dpsgd --mix-gradients"),
        ],
        sites_table,
        repeats=1,
    ),
}


if __name__ == "__main__":
    main("mixed_gradients", __doc__, PARTS)
