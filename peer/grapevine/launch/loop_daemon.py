"""The daemon of one or more training loops on this machine. It connects each loop to the cluster, as a peer of its own.

`grapevine run` runs the daemon in its own process, beside the scripts. `grapevine.join` starts this module as a process, with a
`ClusterRequest` as its argument. It prints the address for the loop.
"""

from __future__ import annotations

import asyncio
import signal
import sys

from grapevine.launch.door import Door
from grapevine.launch.gossip_session import GossipSession
from grapevine.launch.session import Session
from grapevine.options.request import ClusterRequest
from grapevine.system.event_loop import run_loop


def make_session(request: ClusterRequest, stopped: asyncio.Event | None = None) -> Session:
    return (GossipSession if request.is_gossip else Session)(request, stopped)


async def main() -> None:
    """Connect one loop, which has started this process, to its cluster."""
    signal.signal(signal.SIGINT, signal.SIG_IGN)  # ctrl-C interrupts only the loop, which ends this process
    door = Door()
    print(door.variable, flush=True)  # noqa: T201
    await make_session(ClusterRequest.from_json(sys.argv[1])).connect(0, door)
    door.close()


if __name__ == "__main__":
    run_loop(main())
