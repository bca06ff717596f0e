"""Compare the simulator with real processes, for several combinations of algorithm, closing policy and stragglers.

    python bench/agreement.py [--chunk-seconds 0.03] [--lr 0.3] [--algorithm NAME]

The table shows the seconds until training loss 0.1. `grapevine up` measures them on this host, and `grapevine simulate` predicts them
with the same options and seed.

The simulator needs the latency of a message on this host. It is calculated from one more configuration: ring all-reduce with a barrier
and without stragglers. There, a round consists of the computation and of messages that are sent one after the other: n / 2 control messages
and 2 (n - 1) data messages. So the rest of the time, divided by the number of messages, is the latency.

The simulated devices vary by up to 1 % per round, like real ones. Eight identical devices would all finish at the same moment, and no peer
would close a round with its message.
"""

import argparse
import statistics
import tempfile
from typing import Any

from grapevine.compare.run import run_processes
from grapevine.options.config import validated
from grapevine.sim.simulate import simulate

CONFIGURATIONS: tuple[tuple[str, str, str], ...] = (
    ("shared-batch", "none", "none"),
    ("shared-batch", "none", "0=4x"),
    ("shared-batch", "none", "0=10x"),
    ("dpsgd", "first", "0=4x"),
    ("dpsgd", "first", "0=10x"),
    ("dpsgd", "first", "all=exp:1.0"),
    ("dpsgd", "barrier", "all=exp:1.0"),
    ("matcha", "first", "0=4x"),
    ("matcha", "barrier", "0=4x"),
    ("ring-all-reduce", "first", "0=10x"),
    ("ring-all-reduce", "barrier", "all=exp:1.0"),
)
CALIBRATION = ("ring-all-reduce", "barrier", "none")


def options_of(common: dict[str, Any], algorithm: str, closing: str, straggler: str) -> dict[str, Any]:
    """Return the options of one configuration, merged with the `common` options of all configurations."""
    weighting = "samples" if algorithm == "ring-all-reduce" else "peers"
    stragglers = (straggler,) if straggler != "none" else ()
    graph = {"topology": "ring"} if algorithm == "dpsgd" else {}
    return {
        **common,
        **graph,
        "algorithm": algorithm,
        "weighting": weighting,
        "closing": closing,
        "straggler": stragglers,
    }


def seconds_per_message(run: dict[str, Any], common: dict[str, Any]) -> float:
    """Estimate the message latency from `run`, the report of the CALIBRATION configuration.

    The latency is a round's communication time divided by its number of sequential messages. In a ring of n peers, the last peer's control
    message needs n / 2 hops to reach all others, and the all-reduce has 2 (n - 1) steps.
    """
    num_messages = 2 * (common["peers"] - 1) + common["peers"] // 2
    round_seconds = run["seconds_to_target"] / run["rounds"]
    return float(max((round_seconds - 8 * common["chunk_seconds"]) / num_messages, 1e-5))


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--chunk-seconds", type=float, default=0.03)
    parser.add_argument("--lr", type=float, default=0.3)
    parser.add_argument(
        "--algorithm", choices=sorted({name for name, *_ in CONFIGURATIONS}), help="run only this algorithm"
    )
    a = parser.parse_args()
    common: dict[str, Any] = {"peers": 8, "chunk_seconds": a.chunk_seconds, "lr": a.lr, "target_loss": 0.1}

    def measured(*configuration: str) -> dict[str, Any]:
        return run_processes(validated({**options_of(common, *configuration), "metrics_port": -1}))

    latency = seconds_per_message(measured(*CALIBRATION), common)
    print(f"latency of a message: {1e3 * latency:.2f} ms\n")
    print("| algorithm | closing | stragglers | measured s | predicted s | error |\n|---|---|---|---|---|---|")
    errors = []
    with tempfile.NamedTemporaryFile("w", suffix=".toml") as scenario:
        scenario.write(f"straggler = ['all=jitter:0.01']\n[network]\nlatency = {latency}\n")
        scenario.flush()
        for configuration in (each for each in CONFIGURATIONS if a.algorithm in (None, each[0])):
            real = measured(*configuration)["seconds_to_target"]
            options = {**options_of(common, *configuration), "scenario": scenario.name}
            virtual = simulate(validated(options))["seconds_to_target"]
            errors.append(virtual / real - 1)
            cells = (*configuration, f"{real:.1f}", f"{virtual:.1f}", f"{100 * errors[-1]:+.1f} %")
            print(f"| {' | '.join(cells)} |", flush=True)
    print(f"\nmedian error {100 * statistics.median(map(abs, errors)):.1f} %")


if __name__ == "__main__":
    main()
