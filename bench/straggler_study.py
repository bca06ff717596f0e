"""Searches the best options for runs with stragglers: the number of chunks, the rule for the end of a round (`--closing`) and what
happens to an unfinished chunk (`--in-flight`).

    python bench/straggler_study.py [--seeds 3] [--processes 2] [--out bench/results/straggler_study.json]

A chunk is a micro-batch. 8 peers train the digits MLP with D-PSGD on a ring, in the simulator. The learning rate is 0.3. A batch has 16
samples and takes 80 ms, independently of its number of chunks. The table shows the virtual seconds to training loss 0.1, and the test
accuracy at this point.

The file OUT keeps the finished runs, so the study continues after an interruption. The results do not depend on the speed of the host.
"""

import argparse
import math
import statistics
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Any

from support.result_file import ResultFile

CHUNKS = (2, 4, 8, 16)
CLOSINGS = ("first", "quorum", "deadline")
IN_FLIGHT = ("carry", "redo", "drain")
SCENARIOS = ("none", "one-4x", "one-10x", "exp", "hetero-1-to-4", "bimodal", "pareto", "pause", "wan")
BATCH_SECONDS = 0.08
LR = 0.3


@dataclass(frozen=True)
class Choice:
    """A combination of values for the options --chunks, --closing and --in-flight. All combinations are compared with a reference:
    `barrier` with 8 chunks."""

    chunks: int
    closing: str
    in_flight: str

    def __str__(self) -> str:
        return f"{self.closing}, {self.in_flight}, m = {self.chunks}"


def choices() -> list[Choice]:
    """Return all combinations of options that are simulated, the reference first. Each of the others has the default number of chunks, or
    the default value of --closing."""
    varied = [Choice(m, c, f) for m in CHUNKS for c in CLOSINGS for f in IN_FLIGHT if m == 8 or c == "first"]
    return [Choice(8, "barrier", "carry"), *varied]


def run(choice: Choice, scenario: str, seed: int) -> dict[str, Any]:
    from grapevine.options.config import validated
    from grapevine.sim.simulate import simulate

    settings = {
        **asdict(choice),
        "algorithm": "dpsgd",
        "topology": "ring",
        "scenario": scenario,
        "seed": seed,
        "lr": LR,
        "target_loss": 0.1,
        "max_seconds": 400.0,
    }
    report = simulate(validated({**settings, "chunk_seconds": BATCH_SECONDS / choice.chunks, "eval_every": 0.5}))
    names = (
        "seconds_to_target",
        "test_accuracy",
        "worst_peer_test_accuracy",
        "idle_fraction",
        "finished_fraction",
        "max_staleness",
        "rounds",
    )
    return {name: report[name] for name in names}


def measure(a: argparse.Namespace) -> dict[str, dict[str, Any]]:
    saved = ResultFile(a.out, {"batch_seconds": BATCH_SECONDS, "lr": LR, "target_loss": 0.1})
    wanted = [(c, s, k) for k in range(a.seeds) for c in choices() for s in SCENARIOS]
    saved.complete({f"{c}; {s}; {k}": (run, (c, s, k)) for c, s, k in wanted}, a.processes)
    return saved.runs


def medians(runs: dict[str, dict[str, Any]], seeds: int, name: str) -> dict[tuple[Choice, str], float]:
    """Return the median of the field `name` over the seeds, by options and scenario. A run that missed the target counts as infinite."""
    found = {}
    for choice in choices():
        for scenario in SCENARIOS:
            values = [runs[f"{choice}; {scenario}; {seed}"][name] for seed in range(seeds)]
            found[choice, scenario] = statistics.median(math.inf if v is None else v for v in values)
    return found


def table(runs: dict[str, dict[str, Any]], seeds: int) -> str:
    """Return a Markdown table. For each combination of options, it has the median seconds to the target loss in each scenario, the mean
    speedup over the reference, and how much accuracy is lost in the worst scenario."""
    seconds, accuracy = medians(runs, seeds, "seconds_to_target"), medians(runs, seeds, "test_accuracy")
    reference = choices()[0]
    lines = [
        "| choice | " + " | ".join(SCENARIOS) + " | mean speedup | accuracy |",
        "|---|" + "---|" * (len(SCENARIOS) + 2),
    ]
    rows = []
    for choice in choices():
        ratios = [seconds[reference, s] / seconds[choice, s] for s in SCENARIOS]
        mean = math.exp(statistics.fmean(math.log(r) for r in ratios)) if min(ratios) > 0 else 0.0
        loss = min(accuracy[choice, s] - accuracy[reference, s] for s in SCENARIOS)
        cells = " | ".join(f"{seconds[choice, s]:.1f}" if seconds[choice, s] < math.inf else "-" for s in SCENARIOS)
        rows.append((-mean, f"| {choice} | {cells} | {mean:.2f}x | {100 * loss:+.1f} |"))
    return "\n".join([*lines, *(row for _, row in sorted(rows))])


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--seeds", type=int, default=3)
    parser.add_argument("--processes", type=int, default=2)
    parser.add_argument("--out", type=Path, default=Path(__file__).parent / "results" / "straggler_study.json")
    a = parser.parse_args()
    runs = measure(a)
    print(table(runs, a.seeds))


if __name__ == "__main__":
    main()
