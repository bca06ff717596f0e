"""Measure what a thin link between two groups of four D-PSGD peers costs, in virtual time.

    python bench/thin_link.py            # execute the runs that the result file lacks, then print the table
    python bench/thin_link.py --insert   # also write the table into the docs

Eight real daemons train digits on a ring. A batch takes 0.1 s, and a model takes five times as long on the two edges between the groups.
The table shows the time to a training loss, for the mean model and for the worst peer. It does not depend on the speed of the host.
"""

from __future__ import annotations

import argparse
import asyncio
import logging
import math
import statistics
import sys
import time
from collections.abc import Mapping
from itertools import product
from pathlib import Path

import torch
from support.result_file import ResultFile
from support.results_page import insert
from support.runs import HERE, ROOT, Result

sys.path.append(str(ROOT))
from grapevine.options.config import validated
from grapevine.training.evaluate import Evaluator
from grapevine.training.task import load_task
from grapevine.transport.codec import HEADER_BYTES
from tests.virtual.cluster import VirtualCluster
from tests.virtual.loop import VirtualLoop
from tests.virtual.schedule import Schedule
from tests.virtual.trainer import run_peers

OPTIONS = {
    "algorithm": "dpsgd",
    "topology": "ring",
    "task": "digits",
    "peers": 8,
    "lr": 0.3,
    "batch_size": 16,
    "chunks": 4,
}
CROSSING = (3, 4), (4, 3), (7, 0), (0, 7)
BATCH_SECONDS, LATENCY_SECONDS = 0.1, 0.0005
#: In batch times, like the results.
TRANSFER, MAX_TIME = 5, 2000
TARGET = 0.5
PARTITIONS = {"iid": "IID", "sorted": "non-IID"}
#: Each row's closing policy, and whether the link is thin. The first row is the reference.
ROWS = {
    "fast link": ("first", False),
    "thin link": ("first", True),
    "thin link, `--closing barrier`": ("barrier", True),
}
MODELS = ("mean model", "worst peer")


def measure(row: str, partition: str, seed: int) -> Result:
    """Return the time at which each of MODELS reaches the target. A model that never does is absent."""
    logging.disable(logging.WARNING)
    closing, is_thin = ROWS[row]
    emulation = {"chunk_seconds": BATCH_SECONDS / 4, "trainer": "thread", "preset": "lan", "metrics_port": -1}
    config = validated({**OPTIONS, **emulation, "closing": closing, "partition": partition, "seed": seed})
    evaluator = Evaluator(load_task(config.task), seed)

    async def train(loop: VirtualLoop) -> Result:
        cluster = VirtualCluster(Schedule(seed, config, (), LATENCY_SECONDS, False), loop)
        peers = [cluster.start(number).peer for number in range(config.peers)]
        reached: Result = {}
        try:
            for ends in CROSSING if is_thin else ():
                cluster.wiring._network(*ends).bandwidth = (HEADER_BYTES + peers[0].runner.master.params.nbytes) / (
                    TRANSFER * BATCH_SECONDS
                )
            async with asyncio.timeout(config.start_timeout):
                while any(peer.state != "training" for peer in peers):  # noqa: ASYNC110
                    await asyncio.sleep(BATCH_SECONDS / 10)
            models = torch.empty(0)
            for now in range(1, MAX_TIME + 1):
                await asyncio.sleep(BATCH_SECONDS)
                before, models = models, torch.stack([peer.runner.master.params for peer in peers])
                if models.equal(before):
                    continue
                for name, judged in zip(MODELS, (models.mean(0, keepdim=True), models), strict=True):
                    if name not in reached and all(evaluator.loss(model) <= TARGET for model in judged):
                        reached[name] = now
                if len(reached) == len(MODELS):
                    break
        finally:
            await cluster.clean_up()
        return reached

    return {**run_peers(train, seed), "date": time.strftime("%Y-%m-%d")}


def table(runs: Mapping[str, Result], seeds: int) -> str:
    def median(row: str, partition: str, model: str) -> float:
        return float(
            statistics.median(runs[f"{row}; {partition}; {seed}"].get(model, math.inf) for seed in range(seeds))
        )

    def cell(row: str, partition: str, model: str) -> str:
        if any(f"{row}; {partition}; {seed}" not in runs for seed in range(seeds)):
            return "not measured"
        found, reference = (median(each, partition, model) for each in (row, next(iter(ROWS))))
        return f"{found:.0f} ({found / reference:.2f})" if found < math.inf else f"over {MAX_TIME}"

    columns, date = list(product(PARTITIONS, MODELS)), max(run["date"] for run in runs.values())
    head = " | ".join(f"{PARTITIONS[partition]}, {model}" for partition, model in columns)
    title = f"median of {seeds} seeds" if seeds > 1 else "one seed"
    lines = [f"| {title}, {date} | {head} |", "|---|" + "--:|" * len(columns)]
    return "\n".join(lines + [f"| {row} | {' | '.join(cell(row, *column) for column in columns)} |" for row in ROWS])


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument(
        "--out", type=Path, default=HERE / "results" / "thin_link.json", help="use a new file to measure again"
    )
    parser.add_argument("--seeds", type=int, default=1)
    parser.add_argument("--processes", type=int, default=2)
    parser.add_argument("--insert", action="store_true")
    given = parser.parse_args()
    file = ResultFile(given.out, {**OPTIONS, "transfer": TRANSFER, "target": TARGET})
    wanted = [(row, partition, seed) for seed, partition, row in product(range(given.seeds), PARTITIONS, ROWS)]
    file.complete({"; ".join(map(str, each)): (measure, each) for each in wanted}, given.processes)
    print(text := table(file.runs, given.seeds))
    if given.insert:
        insert("thin link", text)


if __name__ == "__main__":
    main()
