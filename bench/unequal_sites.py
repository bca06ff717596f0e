"""Compare sites of unequal size with pooled training and with the largest site alone.

    python bench/unequal_sites.py --insert          # three seeds, into docs/reference/results.md; about ten minutes
    python bench/unequal_sites.py --seeds 1 --ratios 1:10 --options="--algorithm dpsgd" --arguments="--optimizer sgd"

Each site is a separate command, and a quarantined one is an error. The benchmark needs the Debian package dataset-fashion-mnist.
"""

from __future__ import annotations

import argparse
import signal
import sys
import tempfile
import time
from pathlib import Path
from statistics import mean

import torch
from gossip_scripts import table
from sites import Row, alone, with_grapevine
from support.results_page import insert
from support.runs import HERE
from workloads.unequal_sites import train

SCRIPT = str(HERE / "workloads" / "unequal_sites.py")
HEAD = ["sizes", "classes", "pooled", "largest site", "Grapevine (seeds)", "a site sends", "whole command (pooled)"]


def measure(ratios: list[str], data: str, given: argparse.Namespace) -> list[str]:
    """Return one row of the table."""
    pooled, largest, runs, seconds = [], [], [], []
    for seed in range(given.seeds):
        words = ["--ratios", *ratios, "--data", data, "--seed", str(seed), *given.arguments.split()]
        pooled.append(train(words))
        largest.append(train([*words, "--site", "0"]))
        with tempfile.TemporaryDirectory() as folder:
            began = time.monotonic()
            runs.append(with_grapevine(Row("", options=given.options), [SCRIPT, *words], Path(folder), len(ratios)))
            seconds.append(time.monotonic() - began)
    with tempfile.TemporaryDirectory() as folder:
        began = time.monotonic()
        alone(Row(""), [SCRIPT, *words], Path(folder))
        pooled_seconds = time.monotonic() - began
    accuracies = [100 * each["accuracy"] for each in runs]
    return [
        ", ".join(each if each == "1" else f"1/{each}" for each in ratios),
        "IID" if data == "iid" else data,
        f"{100 * mean(pooled):.1f} %",
        f"{100 * mean(largest):.1f} %",
        f"{mean(accuracies):.1f} % ({', '.join(f'{each:.1f}' for each in accuracies)})",
        f"{mean(each['bytes'] for each in runs) / 1e6:.1f} MB",
        f"{mean(seconds):.0f} s ({pooled_seconds:.0f} s)",
    ]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--ratios", nargs="+", default=["1:25", "1:4:10", "1:2:5:25"], help="size ratios of the sites")
    parser.add_argument("--data", nargs="+", default=["iid", "disjoint"], choices=("iid", "disjoint"))
    parser.add_argument("--seeds", type=int, default=3)
    parser.add_argument("--options", default="", help="options for `grapevine run`")
    parser.add_argument("--arguments", default="", help="arguments for the script")
    parser.add_argument("--insert", action="store_true", help="write the table into the docs")
    given, rows = parser.parse_args(), []
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(143))  # so that the processes of the current run are killed too
    torch.set_num_threads(1)
    for ratios in given.ratios:
        for data in given.data:
            rows.append(measure(ratios.split(":"), data, given))
            print(*rows[-1], sep=" | ", file=sys.stderr, flush=True)
    print(text := table(HEAD, rows))
    if given.insert:
        insert("unequal sites", text)


if __name__ == "__main__":
    main()
