"""Connects several peers for tests of the transport, which transfers data between them. `Recorder` stores the events that a transport
reports."""

import asyncio
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field

import torch
from torch import Tensor

from grapevine.members.records import Closed, Tally
from grapevine.members.records import Member as Record
from grapevine.security.keyring import Keyring
from grapevine.transport.base import ExchangeHandle, ExchangeKey, Identity, LossReason, Outcome, Transport
from grapevine.transport.grpc import GrpcTransport
from grapevine.wire import gossip_pb2 as wire
from tests.transport.faulty import FaultyWiring
from tests.transport.memory import MemoryNetwork

PATIENCE_SECONDS = 10.0
KEYRING = Keyring(("a-secret-of-the-tests-0123456789abcdef",))


class Recorder:
    """Stores all events that the transport of one peer reports. A test can wait for them with `until`."""

    def __init__(self) -> None:
        self.tallies: list[Tally] = []
        self.closed: list[tuple[int, Closed]] = []
        self.links: list[tuple[int, str]] = []  # (peer, "up" or the reason why the link ended)
        self.refused: list[tuple[int | None, str, str]] = []
        self.dropped: list[str] = []
        self.first_frames: list[tuple[int, int]] = []  # (peer, round)
        self.members: list[tuple[int, Record]] = []
        self.messages: list[tuple[int, bytes]] = []
        self.traces: list[tuple[int, ExchangeKey, str]] = []
        self._changed = asyncio.Event()

    def on_tally(self, peer: int, tally: Tally) -> None:
        self.tallies.append(tally)

    def on_closed(self, peer: int, closed: Closed) -> None:
        self.closed.append((peer, closed))
        self._changed.set()

    def on_link_up(self, peer: int, process: int) -> None:
        self.links.append((peer, "up"))
        self._changed.set()

    def on_link_down(self, peer: int, reason: str) -> None:
        self.links.append((peer, reason))
        self._changed.set()

    def on_refused(self, peer: int | None, field: str, sentence: str) -> None:
        self.refused.append((peer, field, sentence))
        self._changed.set()

    def on_dropped(self, peer: int | None, reason: str) -> None:
        self.dropped.append(reason)
        self._changed.set()

    def on_first_frame(self, peer: int, round: int) -> None:
        self.first_frames.append((peer, round))
        self._changed.set()

    def on_members(self, peer: int, members: Sequence[Record]) -> None:
        self.members.extend((peer, member) for member in members)
        self._changed.set()

    def on_message(self, peer: int, data: bytes) -> str:
        self.messages.append((peer, data))
        self._changed.set()
        return "it sent an invalid message" if data == b"invalid" else ""

    def on_trace(self, peer: int, key: ExchangeKey, traceparent: str) -> None:
        self.traces.append((peer, key, traceparent))
        self._changed.set()

    async def until(self, condition: Callable[[], bool]) -> None:
        """Wait until the condition is true. The method checks it after each event."""
        async with asyncio.timeout(PATIENCE_SECONDS):
            while not condition():
                self._changed.clear()
                await self._changed.wait()


class StubService:
    """Answers all requests to a peer with fixed values, as its `PeerService`."""

    def __init__(self, reply: wire.StatusReply | None = None, vector: Tensor | None = None) -> None:
        self.reply = reply or wire.StatusReply()
        self.vector = torch.zeros(0) if vector is None else vector

    def status(self) -> wire.StatusReply:
        return self.reply

    def introduce(self, member: Record) -> Sequence[Record]:
        return [member]

    def on_caller(self, member: Record, run: str) -> None:
        pass

    def evict(self, order: wire.Eviction) -> str:
        return ""

    def invitation(self, client: int = 0) -> wire.Invitation:
        return wire.Invitation()

    async def complete_snapshot(self, *, of_script: bool = False) -> Tensor | None:
        return self.vector.view(torch.uint8).clone() if self.vector.numel() else None

    async def answer(self, question: bytes) -> Tensor | None:
        return None

    async def script_weights(self) -> Tensor | None:
        return None


@dataclass
class Member:
    """One peer of a `Rig`: its transport, the stored events, and its address."""

    transport: Transport
    recorder: Recorder
    address: str

    def open(
        self, peer: int, key: ExchangeKey, send: Tensor | None, receive: Tensor | None, *, atomic: bool = True
    ) -> ExchangeHandle:
        return self.transport.exchange(peer, key, send, receive, atomic=atomic)

    async def linked_to(self, *peers: int) -> None:
        """Wait until this peer is connected to all of these peers."""
        await self.recorder.until(lambda: set(peers) <= set(self.transport.linked()))

    async def not_linked_to(self, *peers: int) -> None:
        """Wait until this peer is connected to none of these peers."""
        await self.recorder.until(lambda: set(peers).isdisjoint(self.transport.linked()))


def identity(peer: int, num_peers: int = 2, **settings: str) -> Identity:
    """Return the identity with which a test peer introduces itself.

    settings: options that replace the default ones or are added to them. Peers refuse each other if their options differ."""
    return Identity("run", peer, num_peers, "f00d", {"lr": "0.1", **settings})


@dataclass
class Rig:
    """Several connected peers in this process. They do not train.

    connection: the kind of their connections: "memory", "grpc", or "local" for gRPC with shared memory.
    wiring: causes faults in connections of the kind "memory".
    grace_seconds: how long a cancelled exchange waits for the confirmation of the other peer."""

    connection: str
    wiring: FaultyWiring = field(default_factory=FaultyWiring)
    grace_seconds: float = 1.0
    members: list[Member] = field(default_factory=list)
    network: MemoryNetwork | None = None

    async def start(self, me: Identity, listen: str = "127.0.0.1:0") -> Member:
        """Start one peer with the identity `me`. listen: the address on which it accepts connections. It has no effect with "memory"."""
        transport: Transport
        if self.connection == "memory":
            self.network = self.network or MemoryNetwork(self.wiring)
            transport = self.network.transport(me)
        else:
            transport = GrpcTransport(me, listen, service=StubService(), credentials=KEYRING.credentials(me.peer))
        transport.grace_seconds = self.grace_seconds
        recorder = Recorder()
        member = Member(transport, recorder, await transport.start(recorder))
        if self.connection == "grpc":
            vars(transport)["_local_socket"].name = ""  # so that vectors take gRPC
        self.members.append(member)
        return member

    async def pair(self) -> tuple[Member, Member]:
        """Start two peers and connect them."""
        a, b = await self.cluster(2)
        return a, b

    async def cluster(self, num_peers: int) -> list[Member]:
        """Start several peers, and connect each of them with all others."""
        members = [await self.start(identity(i, num_peers)) for i in range(num_peers)]
        addresses = {i: member.address for i, member in enumerate(members)}
        for i, member in enumerate(members):
            member.transport.connect(without(addresses, i))
        for i, member in enumerate(members):
            await member.linked_to(*without(addresses, i))
        return members

    async def stop(self) -> None:
        for member in self.members:
            await member.transport.stop()


def without(addresses: Mapping[int, str], peer: int) -> dict[int, str]:
    """Return these addresses without that of `peer`."""
    return {other: address for other, address in addresses.items() if other != peer}


async def loss_reasons(*handles: ExchangeHandle) -> list[LossReason | None]:
    """Wait until these exchanges have ended. Return for each one why it failed, or None if it succeeded."""
    async with asyncio.timeout(PATIENCE_SECONDS):
        return [(await handle.outcome).lost for handle in handles]


async def outcome_of(handle: ExchangeHandle) -> Outcome:
    """Wait until this exchange has ended, and return its result."""
    async with asyncio.timeout(PATIENCE_SECONDS):
        return await handle.outcome
