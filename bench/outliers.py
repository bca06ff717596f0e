"""Measures how much the models of two neighbours differ at most in runs without faulty peers.

    python bench/outliers.py      # print a table; 4 minutes of CPU time

A peer refuses the model of a neighbour if it differs from its own much more than usual (protocols/gossip/outliers.py). This benchmark
shows how large the limit must be, so that no correct model is refused. The table shows the largest difference of each run, as a multiple of
the usual difference: the median of the last ones on the same connection.

8 peers train the digits MLP in the simulator for 10 virtual seconds, with different data on each peer. In these runs, no model is refused.
"""

from __future__ import annotations

import math
import tempfile
from collections.abc import Mapping
from typing import Any
from unittest.mock import patch

from laboratory import BATCH_SECONDS, CHUNKS, FIRST_LR, PARTITIONS, PEERS

from grapevine.options.config import validated
from grapevine.protocols.gossip.outliers import Outliers
from grapevine.sim.simulate import simulate

PARTITION = "Dirichlet(0.1)"
#: The options of each row of the table.
RUNS: Mapping[str, Mapping[str, Any]] = {
    "dpsgd": {"algorithm": "dpsgd"},
    "dpsgd, int8": {"algorithm": "dpsgd", "wire_dtype": "int8"},
    "dpsgd, top-k:0.1": {"algorithm": "dpsgd", "wire_dtype": "top-k:0.1"},
    "matcha": {"algorithm": "matcha"},
    "choco-sgd": {"algorithm": "choco-sgd"},
    "qg-dsgdm": {"algorithm": "qg-dsgdm"},
    "gradient-tracking": {"algorithm": "gradient-tracking"},
    "al-dsgd": {"algorithm": "al-dsgd"},
    "noloco, H = 8": {"algorithm": "noloco", "local_steps": 8},
    "ad-psgd": {"algorithm": "ad-psgd"},
}
#: The scenario of each column of the table.
SCENARIOS = {
    "no straggler": "",
    "one 10x slower": 'straggler = ["0=10x"]',
    "one suspended for 4 s": 'straggler = ["0=pause:4s@2s"]',
    "two cut off for 4 s": "[[partition]]\npeers = [0, 1]\nat = 2\nuntil = 6",
}


def measured(options: Mapping[str, Any], scenario: str) -> list[float]:
    """Simulate a run. Return how much the models of two neighbours differed each time when they were exchanged, as a multiple of the usual
    difference."""
    ratios: list[float] = []

    def record(self: Outliers, distance: float, usual: float, history: Any) -> bool:
        ratios.append(distance / usual if usual else math.inf)
        history.recent.append(distance)
        return False

    lr = FIRST_LR.get(options["algorithm"], 0.2)
    with tempfile.NamedTemporaryFile("w", suffix=".toml") as file, patch.object(Outliers, "_is_far", record):
        file.write(scenario)
        file.flush()
        common = {
            "peers": PEERS,
            "chunks": CHUNKS,
            "chunk_seconds": BATCH_SECONDS / CHUNKS,
            "max_seconds": 10,
            "lr": lr,
        }
        simulate(validated({**common, **PARTITIONS[PARTITION], **options, "scenario": file.name}))
    return ratios


def main() -> None:
    print("| algorithm | " + " | ".join(SCENARIOS) + " |")
    print("|---|" + "---|" * len(SCENARIOS))
    for name, options in RUNS.items():
        cells = [f"{max(measured(options, scenario)):.1f}" for scenario in SCENARIOS.values()]
        print(f"| {name} | " + " | ".join(cells) + " |", flush=True)


if __name__ == "__main__":
    main()
