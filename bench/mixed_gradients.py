"""Measure how much `dpsgd` and `matcha` improve if neighbours also average their gradients (--mix-gradients).

    python bench/mixed_gradients.py                 # execute the missing runs, then print the tables
    python bench/mixed_gradients.py --only sites    # only this table: iid or sites
    python bench/mixed_gradients.py --insert        # only print the tables, and write them into bench/README.md

It needs the Debian package dataset-fashion-mnist. The slow links need root and iproute2.
"""

from collections.abc import Sequence

from gossip_scripts import name_of, times_table
from support.runs import Result, Run
from support.tables import Part, main, table

#: One machine ends its 200 steps just below this loss. Methods with another result get a longer schedule, so that they can reach it.
WORDS = "adaptive.py --sample-ms 6 --target-loss 4.05"
LONGER = f"{WORDS} --machine {{peer}} --steps 300"
ALONE = Run("one machine alone, 200 steps", WORDS, "alone")
ON, OFF, NO_MOMENTS = " --mix-gradients", " --no-mix-gradients", " --no-mix-moments"
#: With this bandwidth, the two models of a round take about as long as a step.
MBIT = 8

ALL_DATA = "adaptive.py --steps 300 --sites 1"
SITES = "adaptive.py --steps 300 --sites 4 --batch 16 --sample-ms 1.5 --machine {peer}"
ADAMW, SGD = "--lr 0.01", "--sgd --lr 0.3"


def gossip(options: str) -> Run:
    return Run(name_of(options), LONGER, machines=4, options=f"--algorithm {options} --split loader")


def slow(options: str) -> Run:
    return Run(
        f"{name_of(options)}, {MBIT} Mbit/s",
        LONGER,
        "slow links",
        4,
        options=f"--algorithm {options} --peers 4 --split loader",
        mbit=MBIT,
    )


def sites(name: str, optimizer: str, *all_options: str) -> list[Run]:
    script, own = f"{SITES} {optimizer}", "--partition own --algorithm"
    runs = [Run(f"{name}, {name_of(each)}", script, machines=4, options=f"{own} {each}") for each in all_options]
    return [Run(f"{name}, one machine with all data", f"{ALL_DATA} {optimizer}", "alone"), *runs]


def sites_table(part: Part, results: Sequence[Sequence[Result]]) -> str:
    pairs = zip(part.runs, results, strict=True)
    rows = [[run.name, f"{100 * one['accuracy']:.1f} %"] for run, found in pairs for one in found]
    return table([part.title, "test accuracy"], rows)


PARTS = {
    "iid": Part(
        "4 peers with random delays",
        [ALONE, *(kind(f"dpsgd{more}") for kind in (gossip, slow) for more in (OFF, ON))],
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
