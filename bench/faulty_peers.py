"""Measures what the quarantine and ClippedGossip achieve against one faulty peer, and what they cost without one.

    python bench/faulty_peers.py [--seeds 3]      # print a table; about two minutes of CPU time per seed

Six simulated peers train the digits MLP on a ring for 200 rounds. Each cell has the test accuracy of the healthy peers' mean model, and
in parentheses that of the worst healthy peer.
"""

import argparse
import tempfile
from pathlib import Path
from statistics import fmean
from typing import Final

from grapevine.options.config import validated
from grapevine.sim.simulate import simulate

COMMON: Final = {"peers": 6, "algorithm": "dpsgd", "topology": "ring", "lr": 0.2, "max_rounds": 200, "eval_every": 100}
#: The fault of peer 1 and the options of each row.
ROWS: Final[dict[str, tuple[str, dict[str, object]]]] = {
    "none": ("", {}),
    "none, non-IID (`--alpha 0.1`)": ("", {"partition": "dirichlet", "alpha": 0.1}),
    "none, MATCHA": ("", {"algorithm": "matcha"}),
    "inputs times 255": ("input_scale = 255", {}),
    "gradients times 30": ("gradient_scale = 30", {}),
    "wrong labels": ("wrong_labels = true", {}),
    "negated gradients": ("gradient_scale = -1", {}),
}
COLUMNS: Final[dict[str, dict[str, object]]] = {
    "`--no-quarantine`": {"quarantine": False},
    "default": {},
    "`--clipped-gossip 1`": {"clipped_gossip": 1},
}


def cell(fault: str, options: dict[str, object], num_seeds: int) -> str:
    with tempfile.TemporaryDirectory() as folder:
        (file := Path(folder, "scenario.toml")).write_text(fault and f"[[fault]]\npeer = 1\n{fault}")
        reports = [
            simulate(validated({**COMMON, **options, "scenario": file, "seed": seed})) for seed in range(num_seeds)
        ]
    mean, worst = (fmean(each[name] for each in reports) for name in ("test_accuracy", "worst_peer_test_accuracy"))
    return f"{100 * mean:.1f} ({100 * worst:.1f})"


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--seeds", type=int, default=1)
    num_seeds = parser.parse_args().seeds
    print("| fault | " + " | ".join(COLUMNS) + " |\n|---|" + "--:|" * len(COLUMNS))
    for name, (fault, options) in ROWS.items():
        cells = [cell(fault, options | own, num_seeds) for own in COLUMNS.values()]
        print(f"| {name} | " + " | ".join(cells) + " |", flush=True)


if __name__ == "__main__":
    main()
