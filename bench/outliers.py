"""Measures how well each algorithm contains one faulty peer, and whether a healthy peer is ever quarantined.

    python bench/outliers.py              # print both tables; 10 minutes of CPU time
    python bench/outliers.py dpsgd relay  # only these rows

The peers train the digits MLP in the simulator. The first table has the test accuracy of the healthy peers, and after how many seconds the
faulty one was quarantined. The second has the percentage of updates that healthy peers with non-IID data limited, and their verdicts.
"""

import sys
import tempfile
from collections.abc import Mapping
from typing import Any, NamedTuple
from unittest.mock import patch

import torch

from grapevine.gossip.robustness.deferral import Treatment
from grapevine.gossip.robustness.screening import Screening
from grapevine.options.config import validated
from grapevine.sim.simulator import Simulation

SECONDS = 24
#: The options of each row. Its first word is the algorithm.
ROWS: Mapping[str, Mapping[str, Any]] = {
    "dpsgd": {"peers": 3},
    "dpsgd int8": {"peers": 4, "wire_dtype": "int8"},
    "dpsgd Adam": {"peers": 4, "optimizer": "adam", "lr": 0.003, "local_steps": 4},
    "dpsgd BatchNorm": {"peers": 3, "task": "digits-cnn", "lr": 0.05, "chunks": 1, "chunk_seconds": 0.24},
    "matcha": {"peers": 8},
    "qg-dsgdm": {"peers": 4, "lr": 0.05},
    "gradient-tracking": {"peers": 4},
    "al-dsgd": {"peers": 4},
    "noloco": {"peers": 4, "local_steps": 8},
    "ad-psgd": {"peers": 4},
    "relay": {"peers": 3},
    "ring-all-reduce Adam": {"peers": 3, "optimizer": "adam", "lr": 0.003},
    "slowmo": {"peers": 5, "local_steps": 8, "lr": 0.1},
    "diloco": {"peers": 3, "local_steps": 8, "lr": 0.05},
    "sync-sgd": {"peers": 4},
    "async-sgd": {"peers": 4, "lr": 0.05},
}
#: When each fault begins, and what it is.
FAULTS = {
    "gradient x 100": (0, "gradient_scale = 100"),
    "gradient x 1000": (0, "gradient_scale = 1000"),
    "gradient x 1000, later": (SECONDS / 2, "gradient_scale = 1000"),
    "inputs x 255": (0, "input_scale = 255"),
    "inputs x 255, later": (SECONDS / 2, "input_scale = 255"),
}
#: The control, in which the same peer contributes nothing.
IDLE = "[[fault]]\npeer = 1\ngradient_scale = 0"
DISTURBANCES = {
    "one 10x slower, one suspended": 'straggler = ["1=10x", "2=pause:8s@0.2s"]',
    "one cut off": "[[partition]]\npeers = [1]\nat = 2\nuntil = 12",
}
NON_IID = {"partition": "dirichlet", "alpha": 0.1, "batch_size": 8}


class Result(NamedTuple):
    accuracy: float
    named_at: dict[int, float]
    limited: float


def measured(row: str, scenario: str, **options: Any) -> Result:
    named_at: dict[int, float] = {}
    treatments, judge = list[Treatment](), Screening.judge

    def record(self: Screening, round: int) -> Treatment:
        treatments.append(judge(self, round))
        if self.verdict is not None:
            named_at.setdefault(self.verdict.peer, simulation.event_queue.now)
        return treatments[-1]

    common = {"chunks": 4, "chunk_seconds": 0.02, "batch_size": 32, "lr": 0.2, "max_seconds": SECONDS}
    with tempfile.NamedTemporaryFile("w", suffix=".toml") as file, patch.object(Screening, "judge", record):
        file.write(scenario)
        file.flush()
        run = {"algorithm": row.split()[0], "scenario": file.name, "eval_every": SECONDS}
        simulation = Simulation(validated({**common, **run, **ROWS[row], **options}))
        simulation.run()
    assert simulation.evaluator is not None
    accuracy = simulation.evaluator.test(simulation.models().mean(0))[1] or 0.0
    return Result(100 * accuracy, named_at, 100 - 100 * treatments.count("keep") / len(treatments))


def print_row(*cells: str, is_header: bool = False) -> None:
    print(f"| {' | '.join(cells)} |" + is_header * f"\n|{'---|' * len(cells)}", flush=True)


def main() -> None:
    torch.set_num_threads(1)
    rows = sys.argv[1:] or ROWS
    print_row("algorithm", "peers", "no fault", "peer 1 idle", *FAULTS, is_header=True)
    for row in rows:
        cells = [str(ROWS[row]["peers"]), *(f"{measured(row, each).accuracy:.1f}" for each in ("", IDLE))]
        for at, fault in FAULTS.values():
            accuracy, named_at, _ = measured(row, f"[[fault]]\npeer = 1\nat = {at}\n{fault}")
            names = ", ".join(f"peer {peer}: {when - at:.1f} s" for peer, when in named_at.items())
            cells.append(f"{accuracy:.1f} ({names or 'nobody'})")
        print_row(row, *cells)
    print()
    print_row("algorithm", *DISTURBANCES, is_header=True)
    for row in rows:
        results = (measured(row, scenario, **NON_IID) for scenario in DISTURBANCES.values())
        print_row(row, *(f"{each.limited:.1f} %, {len(each.named_at)} named" for each in results))


if __name__ == "__main__":
    main()
