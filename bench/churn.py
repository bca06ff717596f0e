"""Measure convergence and control traffic while a fifth of the peers is replaced.

    python -m bench.churn [--peers 32 256] [--seconds 20]

Real daemons train least squares with D-PSGD in virtual time, so the results do not depend on the machine or its load.
"""

import argparse
import gc
import logging

from tests.virtual.churn import replace_a_fifth


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--peers", type=int, nargs="+", default=[32, 256])
    parser.add_argument("--seconds", type=float, default=20.0, help="the virtual time over which the kills are spread")
    given = parser.parse_args()
    logging.disable(logging.CRITICAL)
    gc.freeze()
    print(
        "| peers | worst loss at the start | at the end | control kB/s per peer: before | during | after | peers with the full graph |"
    )
    print("|--:" * 7 + "|")
    for peers in given.peers:
        first, last, *traffic, num_agreeing = replace_a_fifth(peers, given.seconds)
        rates = " | ".join(f"{each / 1000:.2f}" for each in traffic)
        print(f"| {peers} | {first:.3g} | {last:.3g} | {rates} | {num_agreeing} |", flush=True)


if __name__ == "__main__":
    main()
