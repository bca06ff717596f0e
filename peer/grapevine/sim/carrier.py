"""Transfers the vectors of a simulated peer, with the rules of a real link (grapevine/transport/link.py).

An atomic exchange counts at both ends or at neither. It counts when each end has received the vector of the other end, and also a vote: the
confirmation that the other end has received its vector. An exchange that is not atomic ends as soon as the expected vector has arrived.

Votes need no events. A peer records its vote at the other end at once, with the time at which it will arrive. So an exchange can have an
end that is still in the future.
"""

import math
from collections.abc import Mapping, Sequence
from typing import Final, Protocol

from torch import Tensor

from grapevine.gossip.core.effects import Exchange
from grapevine.gossip.core.link_model import LinkModel
from grapevine.gossip.exchange.exchanges import PeerExchange
from grapevine.sim.carried import SimCarriedExchange
from grapevine.sim.event_queue import EventQueue
from grapevine.sim.network import NetworkModel
from grapevine.wire.slice_header import SliceHeader

Key = tuple[int, int]  # the round, and the number of the exchange within the round (phase)

#: The parts of an exchange that can be missing, as bit flags. REPLY is the vector of this peer in the exchange for a request.
VECTOR: Final = 1
VOTE: Final = 2
REPLY: Final = 4


class Endpoint(Protocol):
    """The part of a simulated peer (`SimPeer`) that carriers use."""

    peer: int
    carrier: SimCarrier
    has_stopped: bool
    bytes_sent: int

    def exchange_changed(self, exchange: PeerExchange) -> None: ...

    def offer_arrives(self) -> None: ...

    def vector_arrives(self, sender: int, round: int, num_bytes: int) -> None: ...


class Fabric(Protocol):
    """The part of a `Simulation` that carriers use: its clock, its network and the peers in it."""

    event_queue: EventQueue
    network: NetworkModel

    @property
    def peers(self) -> Sequence[Endpoint]: ...

    def linked_peers(self, peer: int) -> set[int]: ...

    def vector_bytes(self, vector: Tensor, num_members: int = 0) -> int: ...


class SimExchange:
    """A simulated exchange with one neighbour. Implements `PeerExchange`.

    Attributes:
        missing: Bit flags for the messages that are still outstanding, or 0 after the exchange ended.
        buffer: The receive buffer, or None.
    """

    __slots__ = (
        *("_latest", "_carrier", "atomic", "buffer", "ended_at"),
        *("key", "lost", "missing", "peer", "round", "vector", "weights"),
    )

    def __init__(
        self, carrier: SimCarrier, peer: int, key: Key, missing: int, buffer: Tensor | None, weight: float = 0.0
    ) -> None:
        self.peer = peer
        self.key = key
        self.round = key[0]
        self.missing = missing
        self.atomic = missing & VOTE
        self.buffer = buffer
        self.vector: Tensor | None = None
        self.lost = ""
        self.ended_at = math.inf
        self.weights = weight, 0.0
        self._carrier = carrier
        self._latest = 0.0  # when the latest part arrives

    @property
    def progress_at(self) -> float:
        return self._carrier.progress_at(self.peer, self.key)

    def add(self, part: int, when: float) -> None:
        """Record that a part of the exchange arrives at this time."""
        self.missing &= ~part
        if when > self._latest:
            self._latest = when
        if not self.missing:
            self.ended_at = self._latest
        if not self.missing or self.missing & REPLY:
            self._carrier.on_change(self)

    def fail(self, reason: str) -> None:
        if self.missing:
            self.missing, self.lost, self.ended_at = 0, reason, self._carrier.events.now
            self._carrier.on_change(self)

    def reply(self, vector: Tensor) -> None:
        if self.missing:
            self._carrier.send(self.peer, self.key, vector.clone())
            self.add(REPLY, self._carrier.events.now)

    def cancel(self, reason: str) -> None:
        if self.missing:
            self._carrier.refuse(self.peer, self.key, "left" if reason == "left" else "declined")
            self.fail(reason)


class SimCarrier:
    """Opens the exchanges of one simulated peer. Implements `Carrier`.

    Attributes:
        num_members: The size of this peer's ring, or 0 until the peers agree on one.
    """

    def __init__(self, owner: Endpoint, simulation: Fabric) -> None:
        self.events = simulation.event_queue
        self.num_members = 0
        self.on_change = owner.exchange_changed
        self._owner = owner
        self._simulation = simulation
        self._network = simulation.network
        self._peers = simulation.peers
        self._linked = simulation.linked_peers(owner.peer)
        self._newest: dict[int, SimExchange] = {}  # the newest exchange with each neighbour
        self._early: dict[tuple[int, Key], Tensor] = {}  # vectors that have arrived before their exchange was opened
        self._sending: dict[int, tuple[Key, float]] = {}  # the newest vector for each neighbour, and when it arrives
        self._carried: dict[int, SimCarriedExchange] = {}  # the newest carried exchange with each neighbour
        self._offers: dict[int, SimCarriedExchange] = {}  # the neighbours' ends that wait for this peer
        self._unsent: list[
            tuple[int, SimCarriedExchange]
        ] = []  # those that were opened in this event, with their sizes
        self._oldest_round = 0  # the exchanges of earlier rounds are over
        self._kept: tuple[Tensor, Tensor] | None = None  # a vector of the current exchanges, and its copy

    # `Carrier`

    def open_exchanges(self, round: int, effect: Exchange, peers: Mapping[int, float]) -> list[SimExchange]:
        key, missing = (round, effect.phase), VECTOR | VOTE if effect.atomic else VECTOR
        self._kept = None
        exchanges, buffers = [], effect.buffers or {}
        for peer in peers:
            exchange = self._newest[peer] = SimExchange(self, peer, key, missing, buffers.get(peer), peers[peer])
            exchanges.append(exchange)
            if peer not in self._linked:
                exchange.fail("link_down")
                continue
            if (vector := effect.send.get(peer)) is not None:
                # The vector of an atomic exchange does not change before the exchange is decided. Others may change at once.
                self.send(peer, key, vector if effect.atomic or not vector.numel() else vector.clone())
            if peer not in effect.receive:
                exchange.missing, exchange.ended_at = 0, self.events.now
        if self._early:
            for exchange in exchanges:
                self._accept_early(exchange)
        return exchanges

    def open_carried(
        self, peer: int, round: int, vector: Tensor, buffer: Tensor, weight: float, header: SliceHeader | None
    ) -> SimCarriedExchange:
        own, remote, self._kept = self._owner.peer, self._peers[peer].carrier, None
        latency = self._network.latency(own, peer)
        end = SimCarriedExchange(
            peer, round, vector, (weight, 0.0), self.events, latency, self._copy_of, self.on_change, header
        )
        self._carried[peer] = end
        if peer not in self._linked:
            end.fail("link_down")
            return end
        if not self._unsent:
            self.events.call_at(self.events.now, self._transmit_carried)
        self._unsent.append((self._simulation.vector_bytes(vector) if header is None else header.num_bytes, end))
        if (offer := self._offers.pop(peer, None)) is not None and offer.is_open:
            end.pair(offer)
        else:
            remote._offers[own] = end
            self.events.call_at(self.events.now + latency, remote._receive_offer, end)
        return end

    def _transmit_carried(self) -> None:
        """Send the vectors of the carried exchanges that this peer has just opened. They share its uplink equally, as TCP streams do."""
        unsent, self._unsent = sorted(self._unsent, key=lambda each: each[0], reverse=True), []
        own, now = self._owner.peer, self.events.now
        while unsent:
            num_bytes, end = unsent.pop()
            self._owner.bytes_sent += num_bytes
            end.arrives_at = self._network.vector_arrival(own, end.peer, num_bytes, now)
            end.arrives_at += self._network.uplink_seconds(num_bytes * len(unsent))
            self.events.call_at(end.arrives_at, self._peers[end.peer].carrier._receive_carried, own, end, num_bytes)

    def offers(self) -> dict[int, int]:
        return {peer: offer.round for peer, offer in self._offers.items() if offer.is_open and offer.is_announced}

    def update_link(self, peer: int, link: LinkModel) -> None:
        link.round_trip = self._network.round_trip(self._owner.peer, peer)

    def open_request(self, peer: int, round: int, size: int, *, atomic: bool) -> SimExchange:
        missing = VECTOR | REPLY | VOTE if atomic else VECTOR | REPLY
        request = self._newest[peer] = SimExchange(self, peer, (round, 0), missing, None)
        if peer not in self._linked:
            request.fail("link_down")
        self._accept_early(request)
        return request

    def report_loss(self, peer: int, reason: str, *, is_new_suspect: bool) -> None:
        """Do nothing, because a simulated peer has no log."""

    def progress_at(self, peer: int, key: Key) -> float:
        """Return when the vectors of an exchange were last in transit. Minus infinity if the neighbour is silent."""
        now, sending = (
            self.events.now,
            (self._sending.get(peer), self._peers[peer].carrier._sending.get(self._owner.peer)),
        )
        own, remote = (each[1] if each and each[0] == key and each[1] < math.inf else -math.inf for each in sending)
        return now if own >= now else min(remote, now)

    # events of this peer

    def advance(self, round: int) -> None:
        """Begin a round: refuse the vectors of earlier rounds whose exchanges this peer has not opened."""
        self._oldest_round = round
        if self._early:
            self.refuse_early(round, "stale")

    def refuse_early(self, before_round: float, reason: str) -> None:
        """Refuse the vectors that wait for an exchange of a round before this one."""
        for peer, key in [(peer, key) for peer, key in self._early if key[0] < before_round]:
            del self._early[peer, key]
            self.refuse(peer, key, reason)

    def refuse_offers(self) -> None:
        """Refuse the carried exchanges that wait for this peer, because it leaves."""
        while self._offers:
            offer = self._offers.popitem()[1]
            self.events.call_at(self.events.now + offer.latency, offer.fail, "left")

    def link_down(self, peer: int) -> None:
        self._early = {edge: vector for edge, vector in self._early.items() if edge[0] != peer}
        if (exchange := self._newest.pop(peer, None)) is not None:
            exchange.fail("link_down")
        self._offers.pop(peer, None)
        if (carried := self._carried.pop(peer, None)) is not None:
            carried.fail("link_down")

    # messages

    def send(self, to: int, key: Key, vector: Tensor) -> None:
        num_bytes, arrives_at = self._transmit(to, vector)
        self._sending[to] = key, arrives_at
        self.events.call_at(arrives_at, self._peers[to].carrier._receive, self._owner.peer, key, vector, num_bytes)

    def _transmit(self, to: int, vector: Tensor) -> tuple[int, float]:
        """Occupy the network with a vector. Return its size in bytes, and when it arrives."""
        owner, num_bytes = self._owner, self._simulation.vector_bytes(vector, self.num_members)
        owner.bytes_sent += num_bytes
        return num_bytes, self._network.vector_arrival(owner.peer, to, num_bytes, self.events.now)

    def refuse(self, to: int, key: Key, reason: str) -> None:
        """Send a neighbour the message that this peer does not complete an exchange."""
        arrives_at = self.events.now + self._network.latency(self._owner.peer, to)
        self.events.call_at(arrives_at, self._peers[to].carrier._receive_refusal, self._owner.peer, key, reason)

    def _receive(self, sender: int, key: Key, vector: Tensor, num_bytes: int) -> None:
        """Handle a vector that arrives: use it, keep it until its exchange is opened, or refuse it."""
        if sender not in self._linked:
            return
        if self._owner.has_stopped:
            self.refuse(sender, key, "left")
            return
        self._owner.vector_arrives(sender, key[0], num_bytes)
        exchange = self._newest.get(sender)
        if exchange is not None and exchange.key == key and exchange.missing:
            self._accept(exchange, vector)
        elif key[0] >= self._oldest_round and (exchange is None or exchange.key < key):
            self._early[sender, key] = vector
        else:
            self.refuse(sender, key, "stale")

    def _receive_offer(self, remote_end: SimCarriedExchange) -> None:
        remote_end.is_announced = True
        if remote_end.is_open and remote_end.other is None:
            self._owner.offer_arrives()

    def _receive_carried(self, sender: int, remote_end: SimCarriedExchange, num_bytes: int) -> None:
        if sender not in self._linked:
            return
        if self._owner.has_stopped:
            self.events.call_at(self.events.now + remote_end.latency, remote_end.fail, "left")
            return
        self._owner.vector_arrives(sender, remote_end.round, num_bytes)
        remote_end.deliver()

    def _receive_refusal(self, sender: int, key: Key, reason: str) -> None:
        exchange = self._newest.get(sender)
        if exchange is not None and exchange.key == key:
            exchange.fail(reason)

    def _accept_early(self, exchange: SimExchange) -> None:
        vector = self._early.pop((exchange.peer, exchange.key), None)
        if vector is not None and exchange.missing:
            self._accept(exchange, vector)

    def _accept(self, exchange: SimExchange, vector: Tensor) -> None:
        """Store the vector of an open exchange. If the exchange is atomic, vote for it, unless the sender has given it up."""
        now, own = self.events.now, self._owner.peer
        if not exchange.atomic:
            exchange.vector = vector if exchange.buffer is None else exchange.buffer.copy_(vector)
            exchange.add(VECTOR, now)
            return
        sender = self._peers[exchange.peer].carrier
        other_end = sender._newest.get(own)
        if other_end is None or other_end.key != exchange.key or not other_end.missing:
            exchange.fail("stale" if sender._oldest_round > exchange.round else "declined")
            return
        # The algorithm may change a request, so a request gets its own copy.
        exchange.vector = vector.clone() if exchange.missing & REPLY else sender._copy_of(vector)
        exchange.weights = exchange.weights[0], other_end.weights[0]
        other_end.add(VOTE, now + self._network.latency(own, exchange.peer))
        exchange.add(VECTOR, now)

    def _copy_of(self, vector: Tensor) -> Tensor:
        """Return a copy of a vector that this peer sends, because the receivers may still need the vector after this peer has changed it.
        All receivers of the same vector get the same copy."""
        if self._kept is None or self._kept[0] is not vector:
            self._kept = vector, vector.clone() if vector.numel() else vector
        return self._kept[1]
