"""Compares two ways to simulate a run: with the simulator (peer/grapevine/sim), and with the code of the daemon in virtual time
(tests/virtual). How much processor time does each of them need per peer and round?

    python -m bench.simulators [--peers 8 32] [--rounds 100]

Both train the digits MLP with dpsgd on a ring.
"""

from __future__ import annotations

import argparse
import asyncio
import time

from grapevine.daemon.peer import BoundPorts, Peer
from grapevine.options.config import Config, validated
from grapevine.sim.simulate import simulate
from tests.transport.memory import MemoryNetwork
from tests.virtual.loop import VirtualLoop
from tests.virtual.trainer import run_peers


def run_daemon(config: Config) -> None:
    """Train in virtual time with the code of the daemon, with all peers in this process."""

    async def addresses(_: BoundPorts) -> dict[int, str]:
        return {peer: MemoryNetwork.address(peer) for peer in range(config.peers)}

    async def run_all(_: VirtualLoop) -> None:
        network = MemoryNetwork()
        peers = [Peer(config, slot, network.transport_of) for slot in range(config.peers)]
        await asyncio.gather(*(peer.run(addresses) for peer in peers))

    run_peers(run_all)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--peers", type=int, nargs="+", default=[8, 32])
    parser.add_argument("--rounds", type=int, default=100)
    given = parser.parse_args()
    print(f"{'peers':>5}  {'simulator':>9}  {'daemon':>9}  ratio")
    for peers in given.peers:
        config = validated(
            {"peers": peers, "algorithm": "dpsgd", "max_rounds": given.rounds, "chunk_seconds": 0.03, "lr": 0.3}
        )
        costs = []
        for run in (simulate, run_daemon):
            began = time.process_time()
            run(config)
            costs.append((time.process_time() - began) / peers / given.rounds * 1000)
        print(f"{peers:5}  {costs[0]:6.1f} ms  {costs[1]:6.1f} ms  {costs[1] / costs[0]:5.1f}")


if __name__ == "__main__":
    main()
