"""One of two processes that all-reduce a vector on the loopback interface: with Grapevine over gRPC with TLS, and with gloo.

    torchrun --nproc-per-node 2 bench/workloads/vector_sum.py

The last line of the output has the median seconds of both as JSON. `bare` is the lower limit that grpcio sets: the time in which one stream
with the same options carries as many bytes in both directions, if nobody reads, copies or adds them.
"""

from __future__ import annotations

import argparse
import asyncio
import json
import statistics
import time
from collections.abc import Awaitable, Callable
from typing import Any

import grpc.aio
import torch
import torch.distributed as dist

from grapevine.allreduce.decision import AllReducePlan
from grapevine.allreduce.vector_sum import VectorAllReduce
from grapevine.system.event_loop import run_loop
from grapevine.transport import grpc_channel
from grapevine.transport.codec import FRAME_BYTES
from tests.transport.rig import KEYRING, Rig, identity


async def timed(all_reduce: Callable[[int], Awaitable[object]], steps: int) -> float:
    seconds = []
    for step in range(steps):
        await asyncio.to_thread(dist.barrier)
        began = time.monotonic()
        await all_reduce(step)
        seconds.append(time.monotonic() - began)
    return statistics.median(seconds)


async def bare_stream(num_bytes: int, steps: int) -> float:
    rank, ports, message = dist.get_rank(), [0, 0], bytes(FRAME_BYTES)
    seconds = asyncio.Future[float]()

    async def write(stream: Any) -> None:
        for _ in range(round(num_bytes / FRAME_BYTES)):
            await stream.write(message)

    async def read(stream: Any) -> None:
        for _ in range(round(num_bytes / FRAME_BYTES)):
            await stream.read()

    async def measure(_: object, stream: Any) -> None:
        seconds.set_result(await timed(lambda _: asyncio.gather(write(stream), read(stream)), steps))

    server, credentials = grpc.aio.server(options=grpc_channel.server_options(2.0)), KEYRING.credentials(rank)
    methods: dict[str, Any] = {"Measure": grpc.stream_stream_rpc_method_handler(measure)}
    server.add_generic_rpc_handlers([grpc.method_handlers_generic_handler("Bare", methods)])
    tls = grpc.ssl_server_credentials([(credentials.key, credentials.certificate)], credentials.authorities, True)
    port = server.add_secure_port("127.0.0.1:0", tls)
    await server.start()
    dist.all_gather_object(ports, port)
    async with grpc_channel.open_channel(f"127.0.0.1:{ports[0]}", credentials) as channel:
        if rank:
            await measure(None, channel.stream_stream("/Bare/Measure")())
        await seconds
        await asyncio.to_thread(dist.barrier)
    await server.stop(None)
    return seconds.result()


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
    vector, sums = torch.randn(given.parameters), VectorAllReduce(rank, member.transport)

    async def with_grpc(step: int) -> None:
        mean, _ = await sums.all_reduce(
            AllReducePlan(step, 0, {0: 1.0, 1: 1.0}, (), (len(vector), 0), "fp32", grace=10.0), vector
        )
        assert mean is not None

    results = {"grpc": await timed(with_grpc, given.steps)}
    results["gloo"] = await timed(lambda _: asyncio.to_thread(dist.all_reduce, vector), given.steps)
    results["bare"] = await bare_stream(vector.nbytes, given.steps)
    if not rank:
        print(json.dumps(results), flush=True)
    await rig.stop()
    dist.destroy_process_group()


if __name__ == "__main__":
    run_loop(main())
