"""Simulate loader sharding on heterogeneous machines with speeds from 1 to 10, and 32 samples per peer.

The last line of the output is JSON. It has the fraction of their total throughput that the peers achieve, and the same fraction for equal
shards, where all wait for the slowest peer as in DDP. The latter is calculated, and ignores communication.
"""

from __future__ import annotations

import argparse
import json

from grapevine.options.config import validated
from grapevine.sim.simulate import simulate

SAMPLES = 32
#: The time that the fastest peer needs for these samples.
SECONDS = 0.1


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--peers", type=int, default=8)
    parser.add_argument("--steps", type=int, default=200)
    parser.add_argument("--seed", type=int, default=0)
    given = parser.parse_args()
    peers = given.peers
    speeds = [0.1 + 0.9 * i / (peers - 1) for i in range(peers)]
    values = {"task": "timing", "peers": peers, "batch_size": SAMPLES * peers, "chunks": peers, "seed": given.seed}
    values |= {"chunk_seconds": SECONDS, "max_rounds": given.steps}
    report = simulate(validated({**values, "straggler": [f"{i}={1 / speed:.4f}x" for i, speed in enumerate(speeds)]}))
    gain = report["samples"] / report["wall_seconds"] / (SAMPLES / SECONDS)
    print(json.dumps({"gain": gain, "part": gain / sum(speeds), "blocking": peers * min(speeds) / sum(speeds)}))


if __name__ == "__main__":
    main()
