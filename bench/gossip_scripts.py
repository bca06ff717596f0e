"""Run unchanged training scripts with the gossip algorithms, and print each result beside its reference.

    python bench/gossip_scripts.py                            # execute the missing runs, then print the tables; about 20 minutes
    python bench/gossip_scripts.py --only delays bytes        # only these tables: links, delays, bytes
    python bench/gossip_scripts.py --only links --rows alone matcha    # only the runs whose names contain one of these words
    python bench/gossip_scripts.py --table                    # only print the tables of the result file
    python bench/gossip_scripts.py --insert                   # the same, and write them into the docs

A run that failed or whose options have changed counts as missing. This host should be otherwise idle. The benchmark needs root and the
Debian packages iproute2, prometheus and dataset-fashion-mnist.

A target loss counts as reached when peer 0's local model reaches it after a step, or else when the final averaged model does.
"""

from __future__ import annotations

import os
import statistics
import tempfile
from collections.abc import Sequence
from dataclasses import replace
from functools import partial
from pathlib import Path
from unittest.mock import patch

from support import slow_links
from support.prometheus_server import prometheus
from support.runs import MBIT, Result, Run, execute
from support.tables import Part, main, median

from grapevine.security.keyring import new_keyring
from grapevine.security.secret import VARIABLE

#: A run that takes longer counts as failed.
MAX_SECONDS = 200.0
METRICS_PORT = 9100
execute_briefly = partial(execute, max_seconds=MAX_SECONDS)

# the runs

LARGE = "loop.py --sample-ms 7.8 --ballast 25000000 --idle"
#: One machine ends with a loss of 0.455.
LINKS = f"{LARGE} --steps 98 --target-loss 0.5 0.48 0.46"
#: The options of each run over slow links. A round should take about as long as its exchange: 25 MB need 2 s for each neighbour.
LINKS_OPTIONS = [
    "--local-steps 16",
    "--local-steps 32",
    "--algorithm diloco --local-steps 16 --wire-dtype int8",
    "--algorithm ring-all-reduce --local-steps 24 --wire-dtype int8",
    "--algorithm dpsgd --topology ring --local-steps 32 --wire-dtype int8",
    "--algorithm dpsgd --topology base --local-steps 16 --wire-dtype int8",
    "--algorithm matcha --topology ring --local-steps 16 --wire-dtype int8",
    "--algorithm dpsgd --topology ring --local-steps 8 --wire-dtype int8 --whole-batches",
]

#: An eighth of a batch takes 0.05 s without a delay, and 0.1 s on average.
DELAYS = "loop.py --batch 256 --sample-ms 1.6 --delay 1 --machine {peer} --steps 120 --target-loss 0.6 0.55 0.5"
DELAYS_OPTIONS = ["--algorithm dpsgd", "--algorithm matcha"]

BYTES = "loop.py --sample-ms 3 --ballast 100000 --steps 250"
BYTES_OPTIONS = [
    "--algorithm dpsgd --topology ring --no-mix-gradients",
    "--algorithm dpsgd --topology ring",
    "--algorithm matcha --topology ring --budget 0.5",
]
BYTES_QUERY = (
    "sum(last_over_time(grapevine_neighbor_sent_bytes_total[1h])) / sum(last_over_time(grapevine_rounds_total[1h]))"
)


def name_of(options: str) -> str:
    return f"`{options.removeprefix('--algorithm ')}`"


def over_slow_links(options: str) -> Run:
    peers = " --peers 4" if "--algorithm" in options else ""
    return Run(name_of(options), LINKS, "slow links", 4, options=options + peers)


def execute_with_prometheus(run: Run, is_quick: bool) -> Result | None:
    """Run a script once while Prometheus scrapes its peers, and add the bytes sent per peer and round to the result."""
    if not slow_links.is_possible():
        print(f"{run.name}: skipped, because a network namespace needs root and the package iproute2", flush=True)
        return None
    keyring, targets = new_keyring(), [f"127.0.0.1:{METRICS_PORT + number}" for number in range(run.machines)]
    with (
        tempfile.TemporaryDirectory() as folder,
        slow_links.hosts(1, MBIT) as (host,),  # its loopback interface has no limit, and all its ports are free
        patch.dict(os.environ, {VARIABLE: keyring.secrets[0]}),
        prometheus("127.0.0.1:9090", targets, keyring.read_tokens()[0], Path(folder), every=1, host=host) as series,
    ):
        result = execute_briefly(
            replace(run, options=f"{run.options} --metrics-port {METRICS_PORT}"), is_quick, host=host
        )
        if result is None:
            return None
        if not (found := series(BYTES_QUERY)):
            print(f"failed: Prometheus has no result for {BYTES_QUERY}", flush=True)
            return None
    return {**result, "bytes": float(found[0]["value"][1])}


# tables


def table(head: Sequence[str], rows: Sequence[Sequence[str]]) -> str:
    """Return a table as Markdown. Rows that are too short are filled with dashes."""
    lines = [f"| {' | '.join([*row, *['–'] * (len(head) - len(row))])} |" for row in (head, *rows)]
    return "\n".join([lines[0], "|---|" + "--:|" * (len(head) - 1), *lines[1:]])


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


def extrapolated(short: Result, alone: Result) -> Result:
    """Return the result that a short run of DDP would have with all steps. DDP needs as many steps for a loss as one machine."""
    step = short["seconds"] / short["steps"]
    reached = {target: {"seconds": step * (at["step"] - 1)} for target, at in alone["reached"].items()}
    whole = short["whole"] + step * (alone["steps"] - short["steps"])
    return {**alone, "seconds": step * alone["steps"], "reached": reached, "whole": whole}


def links_table(part: Part, results: Sequence[Sequence[Result]]) -> str:
    """Return the table for slow links. The first run must be the single-machine baseline, and the second one DDP."""
    alone, ddp, *others = results
    complete = [alone, list(map(extrapolated, ddp, alone)), *others]
    rows = [timed_row(part, run.name, found, alone) for run, found in zip(part.runs, complete, strict=True)]
    del rows[1][max(len(rows[1]) - 1, 1) :]  # the final loss of DDP was not measured
    return table(timed_head(part), rows)


def delays_table(part: Part, results: Sequence[Sequence[Result]]) -> str:
    """Return the table for random delays. The runs come in pairs: with a barrier, then without."""
    rows = [timed_row(part, run.name, results[i], results[i - i % 2]) for i, run in enumerate(part.runs)]
    return table(timed_head(part), rows)


def bytes_table(part: Part, results: Sequence[Sequence[Result]]) -> str:
    rows, reference = [], median(results[0], "bytes")
    for run, found in zip(part.runs, results, strict=True):
        rows.append([run.name])
        if (sent := median(found, "bytes")) is not None:
            ratio = f"{sent / reference:.2f}" if reference else "–"
            rows[-1] += [f"{sent / 1000:.0f} kB", ratio, f"{median(found, 'loss'):.4f}"]
    return table([part.title, "sent per peer and round", "ratio", "final loss"], rows)


PARTS = {
    "links": Part(
        f"4 peers, {MBIT} Mbit/s, 25M parameters",
        [
            Run("one machine alone", LINKS, "alone"),
            Run("torch DDP, extrapolated from 2 steps", f"{LARGE} --steps 2 --warm-up 1", "ddp, slow links", 4),
            Run("one machine alone, twice the learning rate", f"{LINKS} --lr 6e-3", "alone"),
            *map(over_slow_links, LINKS_OPTIONS),
            replace(
                over_slow_links("--local-steps 16"),
                name="`--local-steps 16`, twice the learning rate",
                script=f"{LINKS} --lr 6e-3",
            ),
        ],
        links_table,
        repeats=1,
        execute=execute_briefly,
    ),
    "delays": Part(
        "8 peers with random delays",
        [
            Run(name_of(options + closing), DELAYS, machines=8, options=options + closing)
            for options in DELAYS_OPTIONS
            for closing in (" --closing barrier", "")
        ],
        delays_table,
        repeats=1,
        execute=execute_briefly,
    ),
    "bytes": Part(
        "4 peers, 100,000 parameters, measured by Prometheus",
        [Run(name_of(options), BYTES, machines=4, options=options) for options in BYTES_OPTIONS],
        bytes_table,
        repeats=1,
        execute=execute_with_prometheus,
    ),
}


if __name__ == "__main__":
    main("gossip_scripts", __doc__, PARTS)
