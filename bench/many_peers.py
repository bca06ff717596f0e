"""Measure the cost of a peer when many peers run on one machine: start-up, memory and processor time per round.

    python bench/many_peers.py [--peers 8 16 32 64] [--rounds 100] [--out bench/results/many_peers.json]
    python bench/many_peers.py start [--peers 32]
    python bench/many_peers.py throughput [--peers 64] [--chunk-seconds 0.5] [--seconds 30]

Real processes train the digits MLP with D-PSGD and MATCHA, on a random regular graph of degree 4. The computation is emulated: a chunk is a
sleep of 100 ms, so one machine can run 64 peers.

For each number of peers, there are two runs: one with 10 rounds, and one with 10 + `--rounds` rounds. The difference between the two is the
cost of `--rounds` rounds, without the start and the end of a run. The processor time includes only the peers, and the memory includes all
processes. The last column compares the processor time with that of the smallest number of peers.

`start` prints how long ring all-reduce takes to start, and to finish its first round. `throughput` prints the fraction of the ideal
throughput that D-PSGD reaches, before and after a quarter of the peers is suspended for `--pause-seconds`.
"""

from __future__ import annotations

import argparse
import asyncio
import json
import subprocess
import sys
import tempfile
from pathlib import Path
from typing import Any

from support.footprint import Footprint
from support.live_cluster import throughputs, training
from support.result_file import ResultFile

WARM_UP = 10
GRAPH = ("--topology", "random-regular", "--degree", 4)
BATCH_SIZE, CHUNKS = 32, 4
ALGORITHMS = ("dpsgd", "matcha")


def run(algorithm: str, peers: int, rounds: int, chunk_seconds: float) -> dict[str, float]:
    """Train for this number of rounds. Return the measured times, the memory and the number of bytes that were sent."""
    with tempfile.TemporaryDirectory() as folder:
        report = Path(folder) / "report.json"
        words = ["--peers", peers, "--algorithm", algorithm, *(GRAPH if algorithm in ALGORITHMS else ())]
        words += ["--chunk-seconds", chunk_seconds, "--max-rounds", rounds, "--eval-every", 10, "--metrics-port", -1]
        process = subprocess.Popen(
            [sys.executable, "-m", "grapevine", "up", "--save", "none", *map(str, words), "--report", str(report)],
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
        )
        with Footprint(process.pid) as footprint:
            output, _ = process.communicate()
        if process.returncode != 0:
            raise SystemExit(f"{algorithm}, {peers} peers: exit code {process.returncode}\n{output}")
        full: dict[str, Any] = json.loads(report.read_text())
    if len(full["peers"]) != peers or any(peer["rounds"] != rounds for peer in full["peers"]):
        raise SystemExit(f"{algorithm}: not all of the {peers} peers finished {rounds} rounds\n{output}")
    return {
        "start_seconds": full["start_seconds"],
        "cpu_seconds": sum(peer["cpu_seconds"] for peer in full["peers"]),
        "trained": max(peer["seconds"] for peer in full["peers"]),
        "peak_bytes": footprint.peak_bytes,
        "wall_seconds": full["wall_seconds"],
        "lost": sum(full["edges_lost"].values()),
        "sent": full["bytes_sent"],
    }


def measure(algorithm: str, peers: int, a: argparse.Namespace) -> dict[str, float]:
    short, long = (run(algorithm, peers, rounds, a.chunk_seconds) for rounds in (WARM_UP, WARM_UP + a.rounds))
    found = {
        "start_seconds": long["start_seconds"],
        "mib_per_peer": long["peak_bytes"] / 2**20 / peers,
        "cpu_ms_per_peer_and_round": 1e3 * (long["cpu_seconds"] - short["cpu_seconds"]) / peers / a.rounds,
        "kb_sent_per_peer_and_round": (long["sent"] - short["sent"]) / 1e3 / peers / a.rounds,
        "seconds_per_round": (long["wall_seconds"] - short["wall_seconds"]) / a.rounds,
        "edges_lost": long["lost"],
    }
    print(algorithm, peers, {name: round(value, 2) for name, value in found.items()}, flush=True)
    return found


def table(runs: dict[str, dict[str, Any]], sizes: list[int]) -> str:
    """Return the results as a Markdown table. runs: the results by algorithm and number of peers. sizes: the numbers of peers."""
    lines = [
        "| algorithm | peers | start | memory per peer | sent per peer and round | seconds per round | CPU per peer and round | ratio |",
        "|---|---|---|---|---|---|---|---|",
    ]
    for algorithm in ALGORITHMS:
        first = runs[f"{algorithm} {sizes[0]}"]["cpu_ms_per_peer_and_round"]
        for peers in sizes:
            r = runs[f"{algorithm} {peers}"]
            lines.append(
                f"| {algorithm} | {peers} | {r['start_seconds']:.1f} s | {r['mib_per_peer']:.0f} MiB "
                f"| {r['kb_sent_per_peer_and_round']:.0f} kB | {r['seconds_per_round']:.2f} "
                f"| {r['cpu_ms_per_peer_and_round']:.1f} ms | {r['cpu_ms_per_peer_and_round'] / first:.2f} |"
            )
    return "\n".join(lines)


def print_start(peers: int, a: argparse.Namespace) -> None:
    found = run("ring-all-reduce", peers, 1, a.chunk_seconds)
    print(
        f"ring-all-reduce, {peers} peers: start in {found['start_seconds']:.1f} s, and end round 0 {found['trained']:.1f} s later"
    )


def print_throughput(peers: int, a: argparse.Namespace) -> None:
    words = ["--peers", peers, "--algorithm", "dpsgd", *GRAPH, "--batch-size", BATCH_SIZE, "--chunks", CHUNKS]
    words += ["--chunk-seconds", a.chunk_seconds, "--max-seconds", 3600, "--eval-every", 10, "--metrics-port", -1]
    with training(words) as address:
        before, after = asyncio.run(throughputs(address, a.seconds, a.pause_seconds))
    ideal = peers * BATCH_SIZE / (CHUNKS * a.chunk_seconds)
    print(
        f"dpsgd, {peers} peers: {before / ideal:.2f} of the ideal throughput, {after / ideal:.2f} after {peers // 4} were paused"
    )


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("case", nargs="?", choices=["cost", "start", "throughput"], default="cost")
    parser.add_argument("--peers", type=int, nargs="+")
    parser.add_argument("--rounds", type=int, default=100)
    parser.add_argument("--chunk-seconds", type=float)
    parser.add_argument("--seconds", type=float, default=30.0)
    parser.add_argument("--pause-seconds", type=float, default=20.0)
    parser.add_argument("--out", type=Path, default=Path("bench/results/many_peers.json"))
    a = parser.parse_args()
    a.peers = a.peers or {"cost": [8, 16, 32, 64], "start": [32], "throughput": [64]}[a.case]
    a.chunk_seconds = a.chunk_seconds or (0.5 if a.case == "throughput" else 0.1)
    if a.case != "cost":
        for peers in a.peers:
            (print_start if a.case == "start" else print_throughput)(peers, a)
        return
    saved = ResultFile(a.out, {"rounds": a.rounds, "chunk_seconds": a.chunk_seconds})
    for algorithm in ALGORITHMS:
        for peers in a.peers:
            if f"{algorithm} {peers}" not in saved.runs:
                saved.add(f"{algorithm} {peers}", measure(algorithm, peers, a))
    print(table(saved.runs, a.peers))


if __name__ == "__main__":
    main()
