"""Replaces a fifth of a D-PSGD cluster while it trains, in virtual time. bench/churn.py runs this with many peers."""

import asyncio
from random import Random
from typing import NamedTuple, cast
from unittest import mock

from grapevine.training.evaluate import Evaluator
from grapevine.training.model.replica import Replica
from grapevine.transport.client import PeerUnreachable
from grapevine.transport.control import ControlSender
from grapevine.wire.gossip_pb2 import ControlMessage
from grapevine_topology.healing import HealingSchedule
from tests.daemon.rig import config
from tests.transport.memory import MemoryDonor
from tests.virtual.cluster import VirtualCluster
from tests.virtual.loop import VirtualLoop
from tests.virtual.schedule import Schedule
from tests.virtual.trainer import SwitchableTask, run_peers

#: A killed peer is replaced after this time, so the graph closes around it first.
DOWN_SECONDS = 3.0


class Result(NamedTuple):
    """The losses are those of the worst peer. Traffic is in bytes of control messages per peer and second, as links send them.

    num_agreeing: the peers that train on the graph of all peers at the end."""

    first_loss: float
    last_loss: float
    traffic_before: float
    traffic_during: float
    traffic_after: float
    num_agreeing: int


class MortalDonor(MemoryDonor):
    """A donor whose request fails when its process is killed, as a gRPC call does. MemoryDonor waits for the timeout instead."""

    async def complete_snapshot(self, most: int, timeout: float = 30.0, *, of_script: bool = False) -> bytearray:
        service = self._service()
        request = asyncio.ensure_future(super().complete_snapshot(most, timeout, of_script=of_script))
        try:
            while not (await asyncio.wait([request], timeout=0.1))[0]:
                if self._service() is not service:
                    raise PeerUnreachable(f"the peer at {self._address} has restarted")
            return request.result()
        finally:
            request.cancel()


def replace_a_fifth(num_peers: int, seconds: float) -> Result:
    """Train with batches of two seconds on a random graph of degree 4. The kills are spread evenly over `seconds`."""
    task = {
        "task": "tests.virtual.trainer:SwitchableTask",
        "partition": "own",
        "seed": 0,
        "lr": 0.05,
        "max_rounds": None,
    }
    options = config(peers=num_peers, topology="random-regular", chunks=4, chunk_seconds=0.5, preset="lan", **task)
    num_bytes, put = 0, ControlSender.put
    evaluator = Evaluator(Replica(SwitchableTask(), options.seed), options.eval_samples)

    def counting_put(sender: ControlSender, message: ControlMessage) -> None:
        nonlocal num_bytes
        queued = len(sender.queue)
        put(sender, message)
        num_bytes += len(sender.queue[-1]) if len(sender.queue) > queued else 0

    async def traffic(seconds: float) -> float:
        before = num_bytes
        await asyncio.sleep(seconds)
        return (num_bytes - before) / num_peers / seconds

    def worst_loss(cluster: VirtualCluster) -> float:
        return max(evaluator.loss(each.peer.runner.master.params) for each in cluster.current.values())

    async def main(loop: VirtualLoop) -> Result:
        cluster = VirtualCluster(Schedule(0, options, (), 0.0005, False), loop)
        try:
            daemons = [cluster.start(i) for i in range(num_peers)]
            first_loss = worst_loss(cluster)
            async with asyncio.timeout(options.start_timeout):
                while any(each.peer.state != "training" for each in daemons):
                    await asyncio.sleep(0.1)
            await asyncio.sleep(4)
            before = await traffic(4)
            for number, i in enumerate(victims := Random(0).sample(range(num_peers), num_peers // 5)):
                loop.call_later(at := seconds * number / len(victims), cluster.kill, daemons[i])
                loop.call_later(at + DOWN_SECONDS, cluster.start, i)
            during, after = await traffic(seconds + DOWN_SECONDS + 12), await traffic(4)
            peers = [each.peer for each in cluster.current.values() if each.peer.state == "training"]
            num_agreeing = sum(len(cast(HealingSchedule, peer.schedule).members) == num_peers for peer in peers)
            return Result(first_loss, worst_loss(cluster), before, during, after, num_agreeing)
        finally:
            await cluster.clean_up()

    SwitchableTask.trains = True
    with (
        mock.patch.object(ControlSender, "put", counting_put),
        mock.patch("tests.transport.memory.MemoryDonor", MortalDonor),
    ):
        return run_peers(main)
