"""Test the claim of the MATCHA paper: on an irregular graph whose links limit the round, it reaches a loss sooner than D-PSGD.

    python bench/matcha_claim.py [--insert]      # in virtual time; about two minutes of CPU time

Sixteen simulated peers train the digits MLP on IID data, with a barrier and uplinks of 10 Mbit/s. Each seed has its own geometric graph.
"""

import argparse
import tempfile
from pathlib import Path
from statistics import median
from typing import Any, Final

from support.result_file import ResultFile
from support.results_page import insert
from support.tables import table

from grapevine.options.config import validated
from grapevine.sim.simulate import simulate

NETWORK: Final = '[network]\nlatency = "1ms"\nbandwidth = "10Mbit/s"'
COMMON: Final = {
    "peers": 16,
    "topology": "geometric",
    "closing": "barrier",
    "lr": 0.4,
    "target_loss": 0.2,
    "max_rounds": 600,
    "eval_every": 3,
}
SEEDS: Final = (1, 2, 3)
#: The first row is the baseline.
ROWS: Final[dict[str, dict[str, object]]] = {
    "D-PSGD": {"algorithm": "dpsgd"},
    "MATCHA as in the paper, `--matchings random`": {"algorithm": "matcha", "matchings": "random"},
    "MATCHA in turns": {"algorithm": "matcha", "matchings": "turns"},
    "D-PSGD on a ring instead": {"algorithm": "dpsgd", "topology": "ring"},
}


def measure(options: dict[str, object], seed: int) -> dict[str, Any]:
    with tempfile.TemporaryDirectory() as folder:
        (file := Path(folder, "scenario.toml")).write_text(NETWORK)
        report = simulate(validated({**COMMON, **options, "scenario": file, "seed": seed}))
    if report["seconds_to_target"] is None:
        raise SystemExit(f"{options} with seed {seed} did not reach the target loss")
    names = ("seconds_to_target", "rounds", "bytes_sent", "test_accuracy", "worst_peer_test_accuracy")
    return {name: report[name] for name in names}


def cells(runs: list[dict[str, Any]], baseline: list[dict[str, Any]]) -> list[str]:
    """Format the runs of a row. Both lists have one run for each seed."""
    middle = {name: median(run[name] for run in runs) for name in runs[0]}
    seconds = [run["seconds_to_target"] for run in runs]
    speedups = [other["seconds_to_target"] / own for other, own in zip(baseline, seconds, strict=True)]
    return [
        f"{median(seconds):.0f} s ({min(seconds):.0f} to {max(seconds):.0f})",
        f"{median(speedups):.2f}",
        f"{middle['rounds']:.0f}",
        f"{middle['bytes_sent'] / 1e9:.1f} GB",
        f"{100 * middle['test_accuracy']:.1f} % ({100 * middle['worst_peer_test_accuracy']:.1f})",
    ]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--insert", action="store_true", help="also write the table into the docs")
    parser.add_argument("--out", type=Path, default=Path(__file__).parent / "results" / "matcha_claim.json")
    arguments = parser.parse_args()
    file = ResultFile(arguments.out, {**COMMON, "scenario": NETWORK})
    for seed in SEEDS:
        for name, options in ROWS.items():
            if (key := f"{name}, seed {seed}") not in file.runs:
                file.add(key, measure(options, seed))
    runs = {name: [file.runs[f"{name}, seed {seed}"] for seed in SEEDS] for name in ROWS}
    head = (
        "method",
        f"to loss {COMMON['target_loss']} (range)",
        "speedup",
        "rounds",
        "sent",
        "test accuracy (worst peer)",
    )
    text = table(head, [[name, *cells(own, runs["D-PSGD"])] for name, own in runs.items()])
    print(text)
    if arguments.insert:
        insert("matcha_claim", text)


if __name__ == "__main__":
    main()
