"""Runs several peers in one event loop, for tests. Their connections are in memory or over gRPC."""

import asyncio
from collections.abc import Awaitable, Callable, Mapping, Sequence
from dataclasses import dataclass, field

import torch

from grapevine.daemon.base_peer import BasePeer, BoundPorts
from grapevine.monitoring.report.figures import PeerSummary
from grapevine.options.config import Config, validated
from grapevine.options.default_graph import MAX_RING_PEERS
from grapevine.tasks.peer import TaskPeer
from grapevine.transport.base import Transport
from grapevine.transport.grpc import GrpcTransport
from tests.daemon.fingerprints import cached_fingerprints
from tests.transport.memory import MemoryNetwork
from tests.transport.rig import KEYRING

TASK = "tests.daemon.tasks:Linear"
#: The preset for tests in real time in which no exchange may be late. With the default, a peer waits only 2 s from its ninth round on.
PATIENT = "wan"


def config(**values: object) -> Config:
    """Return the options of a short run of four peers with a small task. values: options that get other values.

    More peers of dpsgd also form a ring, so that a test can name the neighbours. `topology=None` gives the default graph."""
    small: dict[str, object] = {
        "peers": 4,
        "algorithm": "dpsgd",
        "task": TASK,
        "batch_size": 8,
        "chunks": 4,
        "lr": 0.02,
        "start_timeout": 20.0,
        "trainer": "thread",  # the process of the tests has threads, so it must not be forked
    }
    if values.get("algorithm") in ("slowmo", "diloco", "noloco"):
        small["local_steps"] = 1  # with the default, a round would take long
    options = {**small, "metrics_port": -1, "max_rounds": 10, **values}
    if options["algorithm"] == "dpsgd" and int(str(options["peers"])) > MAX_RING_PEERS:
        options.setdefault("topology", "ring")
    return validated({name: value for name, value in options.items() if (name, value) != ("topology", None)})


def assert_samples_add_up(summary: PeerSummary) -> None:
    """Check that each sample that a peer has started has one fate."""
    unused = summary.samples_redone + summary.samples_nonfinite + summary.samples_dropped + summary.samples_abandoned
    assert summary.samples_started == summary.samples + unused


def grpc_transport(peer: BasePeer, listen: str = "127.0.0.1:0") -> GrpcTransport:
    mine = KEYRING.credentials(peer.peer)
    return GrpcTransport(peer.identity, listen, service=peer, credentials=mine)


@dataclass(slots=True)
class Rig:
    """Several peers that train together.

    over: the kind of their connections, "memory" or "grpc".
    configs: the options of single peers, if they differ from `config`."""

    config: Config
    over: str = "memory"
    network: MemoryNetwork = field(default_factory=MemoryNetwork)
    peers: list[TaskPeer] = field(default_factory=list)
    configs: dict[int, Config] = field(default_factory=dict)
    _addresses: dict[int, str] = field(default_factory=dict)

    @property
    def transports(self) -> list[Transport]:
        return [peer.transport for peer in self.peers]

    def build(self) -> Rig:
        torch.set_num_threads(1)  # as in the process of a peer
        make_transport = self.network.transport_of if self.over == "memory" else grpc_transport
        with cached_fingerprints():
            self.peers += [
                TaskPeer(self.configs.get(i, self.config), i, make_transport) for i in range(self.config.peers)
            ]
        return self

    async def run(self, *, delays: Sequence[float] | None = None) -> list[PeerSummary]:
        """Run all peers until they finish, and return their summaries. If a peer fails, stop the others and raise its exception.

        delays: how many seconds each peer waits before it starts."""
        if not self.peers:
            self.build()
        async with asyncio.timeout(50):
            tasks = [
                asyncio.create_task(self._run(i, delays[i] if delays else 0.0), name=f"peer-{i}")
                for i in range(len(self.peers))
            ]
            done, _ = await asyncio.wait(tasks, return_when=asyncio.FIRST_EXCEPTION)
            if any(task.exception() for task in done):
                for peer in self.peers:
                    peer.request_stop("another peer failed")
            results = await asyncio.gather(*tasks, return_exceptions=True)
        for result in results:
            if isinstance(result, BaseException):
                raise result
        return [result for result in results if isinstance(result, PeerSummary)]

    async def _run(self, i: int, delay: float) -> PeerSummary:
        await asyncio.sleep(delay)
        return await self.peers[i].run(self.address_book)

    @property
    def address_book(self) -> Callable[[BoundPorts], Awaitable[Mapping[int, str]]]:
        """A function that each peer calls when it accepts connections. It waits until all peers do so, and returns their addresses."""

        async def book(bound: BoundPorts) -> Mapping[int, str]:
            self._addresses[bound.peer] = bound.address
            while len(self._addresses) < self.config.peers:
                await asyncio.sleep(0.005)
            return dict(self._addresses)

        return book
