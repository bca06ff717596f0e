"""Compare the formats of `--wire-dtype` on a slow link, in virtual time: seconds to a target loss, bytes and accuracy.

    python bench/wire_dtypes.py [--seeds 3] [--lr 0.3] [--target-loss 0.1] [--partition iid]

Eight peers train the digits MLP in the simulator, over the network of bench/scenarios/20mbit.toml. The table shows medians over the seeds.
"""

from __future__ import annotations

import argparse
import statistics
from pathlib import Path
from typing import Any

from grapevine.options.config import validated
from grapevine.sim.simulate import simulate

FORMATS = {
    "dpsgd": ("fp32", "bf16", "fp16", "int8", "top-k:0.25", "top-k:0.1", "top-k:0.01"),
    "ring-all-reduce": ("fp32", "bf16", "fp16", "int8"),
}
SLOW_LINK = Path(__file__).parent / "scenarios" / "20mbit.toml"


def train(settings: dict[str, Any], algorithm: str, wire: str, seed: int) -> dict[str, Any]:
    """Simulate one run to the target loss with `wire` as --wire-dtype, and return its results."""
    options = {**settings, "algorithm": algorithm, "wire_dtype": wire, "seed": seed, "scenario": str(SLOW_LINK)}
    report = simulate(validated(options))
    names = ("seconds_to_target", "rounds", "test_accuracy", "worst_peer_test_accuracy", "consensus_distance")
    return {
        **{name: report[name] for name in names},
        "algorithm": algorithm,
        "wire_dtype": wire,
        "seed": seed,
        "bytes_per_peer_and_round": report["bytes_sent"] / sum(peer["rounds"] for peer in report["peers"]),
    }


def median(runs: list[dict[str, Any]], name: str) -> float:
    """Return the median of the field `name` over the runs, or NaN if a run missed the target loss."""
    values = [run[name] for run in runs]
    return float("nan") if None in values else float(statistics.median(values))


def table(runs: list[dict[str, Any]]) -> str:
    lines = [
        "| algorithm | format | seconds to target | / fp32 | rounds | kB per peer and round | / fp32 | accuracy | worst peer | distance |",
        "|---|---|---|---|---|---|---|---|---|---|",
    ]
    for algorithm, formats in FORMATS.items():
        cells = {
            wire: [run for run in runs if (run["algorithm"], run["wire_dtype"]) == (algorithm, wire)]
            for wire in formats
        }
        seconds, sent = (
            {wire: median(cell, name) for wire, cell in cells.items()}
            for name in ("seconds_to_target", "bytes_per_peer_and_round")
        )
        for wire, cell in cells.items():
            lines.append(
                f"| {algorithm} | {wire} | {seconds[wire]:.1f} | {seconds[wire] / seconds['fp32']:.2f} | {median(cell, 'rounds'):.0f} | "
                f"{sent[wire] / 1000:.1f} | {sent[wire] / sent['fp32']:.3f} | {median(cell, 'test_accuracy'):.3f} | "
                f"{median(cell, 'worst_peer_test_accuracy'):.3f} | {median(cell, 'consensus_distance'):.2f} |"
            )
    return "\n".join(lines)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--seeds", type=int, default=3)
    parser.add_argument("--lr", type=float, default=0.3)
    parser.add_argument("--target-loss", type=float, default=0.1)
    parser.add_argument("--partition", default="iid")
    a = parser.parse_args()
    settings: dict[str, Any] = {
        "peers": 8,
        "chunk_seconds": 0.002,
        "lr": a.lr,
        "target_loss": a.target_loss,
        "partition": a.partition,
        "max_rounds": 3000,
    }
    runs = []
    for algorithm, formats in FORMATS.items():
        for wire in formats:
            for seed in range(a.seeds):
                runs.append(train(settings, algorithm, wire, seed))
                print(f"{algorithm} {wire} seed {seed}: {runs[-1]['seconds_to_target']} s", flush=True)
    print("\n" + table(runs))


if __name__ == "__main__":
    main()
