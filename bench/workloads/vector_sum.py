"""One of two processes that add up a vector on the loopback interface: with Grapevine's all-reduce over gRPC with TLS, and with gloo.

    torchrun --nproc-per-node 2 bench/workloads/vector_sum.py

The last line of the output has the median seconds of both as JSON.
"""

from __future__ import annotations

import argparse
import asyncio
import json
import statistics
import time
from collections.abc import Awaitable, Callable

import torch
import torch.distributed as dist

from grapevine.daemon.vector_sum import VectorSum
from grapevine.sharing.messages import Close
from grapevine.system.event_loop import run_loop
from tests.transport.rig import Rig, identity


async def timed(add_up: Callable[[int], Awaitable[object]], steps: int) -> float:
    seconds = []
    for step in range(steps):
        await asyncio.to_thread(dist.barrier)
        began = time.monotonic()
        await add_up(step)
        seconds.append(time.monotonic() - began)
    return statistics.median(seconds)


async def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--parameters", type=int, default=25_000_000)
    parser.add_argument("--steps", type=int, default=11)
    given = parser.parse_args()
    dist.init_process_group("gloo")
    rank, rig, addresses = dist.get_rank(), Rig("grpc"), ["", ""]
    member = await rig.start(identity(rank))
    dist.all_gather_object(addresses, member.address)
    member.transport.connect({1 - rank: addresses[1 - rank]})
    await member.linked_to(1 - rank)
    vector, sums = torch.randn(given.parameters), VectorSum(rank, member.transport)

    async def with_grpc(step: int) -> None:
        mean, _ = await sums.add_up(Close(step, 0, {0: 1.0, 1: 1.0}, (), (len(vector), 0), "fp32", grace=10.0), vector)
        assert mean is not None

    results = {"grpc": await timed(with_grpc, given.steps)}
    results["gloo"] = await timed(lambda _: asyncio.to_thread(dist.all_reduce, vector), given.steps)
    if not rank:
        print(json.dumps(results), flush=True)
    await rig.stop()
    dist.destroy_process_group()


if __name__ == "__main__":
    run_loop(main())
