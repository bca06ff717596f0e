"""Measures how long the event loop of a peer is busy with a request for `/metrics`.

    python -m bench.scrape [--neighbors 8 64] [--repeats 200]

In this time, the peer can't answer other peers. The peers train for 20 rounds in one process, without a real network. Their topology is a
star, and the peer in the centre has the given number of neighbours. The table shows the median CPU time of this peer for one request.
"""

import argparse
import asyncio
import statistics
import time

from prometheus_client.exposition import choose_encoder

from grapevine.daemon.base_peer import BoundPorts
from grapevine.options.config import validated
from grapevine.system.event_loop import run_loop
from grapevine.tasks.peer import TaskPeer
from tests.transport.memory import MemoryNetwork

#: The Accept header of Prometheus, which selects the OpenMetrics format.
ACCEPT = "application/openmetrics-text;version=1.0.0;q=0.5,text/plain;version=0.0.4;q=0.3,*/*;q=0.1"


async def trained(neighbors: int) -> TaskPeer:
    """Train on a star topology with `neighbors` leaves. Return the central peer, which has statistics for all of them."""
    config = validated(
        {
            "peers": neighbors + 1,
            "algorithm": "dpsgd",
            "topology": "star",
            "max_rounds": 20,
            "closing": "barrier",
            "metrics_port": -1,
        }
    )
    network, addresses, complete = MemoryNetwork(), dict[int, str](), asyncio.Event()
    peers = [TaskPeer(config, i, network.transport_of) for i in range(config.peers)]

    async def exchange_addresses(bound: BoundPorts) -> dict[int, str]:
        addresses[bound.peer] = bound.address
        if len(addresses) == config.peers:
            complete.set()
        await complete.wait()
        return addresses

    await asyncio.gather(*(peer.run(exchange_addresses) for peer in peers))
    return peers[0]


def scrape_ms(peer: TaskPeer, repeats: int) -> tuple[float, int]:
    """Return how many milliseconds of CPU time one request for the metrics takes (median), and how many lines the response has."""
    encode, _ = choose_encoder(ACCEPT)
    taken = []
    for _ in range(repeats):
        begun = time.thread_time()
        page = encode(peer.metrics.registry)
        taken.append(time.thread_time() - begun)
    return 1e3 * statistics.median(taken), page.count(b"\n")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--neighbors", type=int, nargs="+", default=[8, 64])
    parser.add_argument("--repeats", type=int, default=200)
    args = parser.parse_args()
    print("| neighbours | lines | ms of CPU time |\n|---|---|---|")
    for neighbors in args.neighbors:
        milliseconds, lines = scrape_ms(run_loop(trained(neighbors)), args.repeats)
        print(f"| {neighbors} | {lines} | {milliseconds:.1f} |")


if __name__ == "__main__":
    main()
