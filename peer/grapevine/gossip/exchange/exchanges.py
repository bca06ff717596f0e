"""The exchanges of one peer with its neighbours: with whom it opens one, which vectors have arrived, and when it gives up.

`RoundInterpreter` (gossip/interpreter.py) uses this module for `Exchange`, carrying.py for `Mix`, and requests.py for `Gather` and `Reply`.
The daemon or the simulator transfers the vectors.
"""

import math
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Final, Protocol

import torch
from torch import Tensor

from grapevine.gossip.core.algorithm import Algorithm
from grapevine.gossip.core.coordination import Coordination
from grapevine.gossip.core.effects import Exchange, Gather, Inbox, Reply
from grapevine.gossip.core.link_model import LinkModel
from grapevine.wire.slice_header import SliceHeader
from grapevine_topology import RoundPlan

#: An atomic exchange needs a vector from each end. On a directed edge, the receiver sends this one, which no algorithm sees.
PLACEHOLDERS: Final = {dtype: torch.zeros(1, dtype=dtype, device="cpu") for dtype in (torch.float32, torch.uint8)}


class PeerExchange(Protocol):
    """An exchange with one neighbour. After each change of its attributes, the driver calls `Exchanger.update`.

    Attributes:
        round: The round to which the exchange belongs.
        vector: [k] The vector of the neighbour. None until it has arrived.
        lost: Why the exchange has failed; otherwise "".
        ended_at: When it has succeeded or failed. Infinite until then.
    """

    peer: int
    round: int
    vector: Tensor | None
    lost: str
    ended_at: float

    @property
    def progress_at(self) -> float:
        """When data was last transferred. Minus infinity until the neighbour has begun the exchange."""

    @property
    def weights(self) -> tuple[float, float]:
        """The mixing weights in the votes of this peer and of the neighbour. 0 stands for none."""

    def cancel(self, reason: str) -> None:
        """Give up the exchange. It may end later, and can still succeed if the neighbour already counts it."""


class Request(PeerExchange, Protocol):
    """An exchange in which this peer receives first."""

    def reply(self, vector: Tensor) -> None:
        """Send the vector [k] of this peer."""


class CarriedExchange(PeerExchange, Protocol):
    """An exchange that may outlive its round."""

    @property
    def remote_round(self) -> int:
        """The round in which the neighbour has opened it."""

    @property
    def began_at(self) -> float:
        """When both ends had opened it."""

    @property
    def remote_header(self) -> SliceHeader | None:
        """The header of the neighbour. If its slice does not fit the receive buffer, `vector` has another size."""

    def carry(self, copy: Tensor, weight: float) -> None:
        """Continue with a copy of the sent vector, and vote for this weight unless this peer has voted already."""


class Carrier(Protocol):
    """Transfers the vectors of one peer. Without a link to a neighbour, an exchange fails with the reason `link_down`."""

    def open_exchanges(self, round: int, effect: Exchange, peers: Mapping[int, float]) -> Sequence[PeerExchange]:
        """Open the exchanges of an effect with these peers, each with the weight for its vote."""

    def open_carried(
        self, peer: int, round: int, vector: Tensor, buffer: Tensor, weight: float, header: SliceHeader | None
    ) -> CarriedExchange:
        """Open an atomic exchange that outlives its round. It pairs with the neighbour's next such exchange on the link."""

    def offers(self) -> Mapping[int, int]:
        """Return the neighbours that wait for `open_carried`, each with the round in which it has opened its end."""

    def update_link(self, peer: int, link: LinkModel) -> None:
        """Write what the transport knows about the link to a neighbour into its model."""

    def open_request(self, peer: int, round: int, size: int, *, atomic: bool) -> Request | None:
        """Open an exchange in which this peer receives a vector [size], the request, and replies later. Return None if the link has had
        an exchange for this round or a later one."""

    def report_loss(self, peer: int, reason: str, *, is_new_suspect: bool) -> None:
        """Report that an exchange has failed.

        Args:
            is_new_suspect: Whether this peer has stopped waiting for the neighbour because of it.
        """


class Exchanger:
    """Opens the exchanges of one peer, and collects their results.

    Args:
        weigh: `Weighing.weight`.

    Attributes:
        pending: The exchanges that must end before the algorithm gets its answer, by neighbour.
        expected: The requests that have not arrived yet, by neighbour.
        arrivals: (neighbour, time) for the requests that have arrived since the last call of `inbox`.
        completed: The staleness of the exchanges that have brought a vector in this round, by neighbour.
        is_watching: Whether the round waits for the trainer and for the end of any exchange.
    """

    def __init__(
        self,
        algorithm: Algorithm,
        coordination: Coordination,
        carrier: Carrier,
        weigh: Callable[[int, float, SliceHeader | None], float],
    ) -> None:
        self.pending: dict[int, PeerExchange] = {}
        self.expected: dict[int, Request] = {}
        self.arrivals: list[tuple[int, float]] = []
        self.completed: dict[int, int] = {}
        self.is_watching = False
        self._algorithm, self._weigh = algorithm, weigh
        self._coordination = coordination
        self.carrier = carrier
        self._arrived: dict[int, Request] = {}  # requests that wait for a reply, in the order of arrival
        self._lost: dict[int, str] = {}  # failed exchanges that were in no answer yet
        self._outgoing: list[PeerExchange] = []  # the exchanges that receive only a placeholder

    def update(self, exchange: PeerExchange, now: float) -> bool:
        """Handle an exchange whose vector has arrived, or that has ended. Return whether that ends a `WaitForChange`."""
        peer = exchange.peer
        if self.pending.get(peer) is exchange:
            if exchange.ended_at < math.inf:
                del self.pending[peer]
            return False
        if exchange is not (self.expected.get(peer) or self._arrived.get(peer)):
            return self.is_watching
        if exchange.lost:
            self.expected.pop(peer, None)
            self._arrived.pop(peer, None)
            self._drop(peer, exchange.lost)
        elif exchange.vector is not None and peer in self.expected:
            self._arrived[peer] = self.expected.pop(peer)
            self.arrivals.append((peer, now))
        return True

    def cancel_all(self) -> None:
        """Cancel all exchanges that have not ended, because this peer ends its round without an update, or stops."""
        self.is_watching = False
        for exchanges in (self.pending, self.expected, self._arrived):
            while exchanges:
                exchanges.popitem()[1].cancel("left")

    # Exchange

    def open(self, effect: Exchange, plan: RoundPlan) -> Sequence[PeerExchange]:
        """Open an exchange with each neighbour of the effect that participates in the round, and return these exchanges."""
        # An atomic exchange can fail after its vector has arrived. So the received vector must not change anything before the end.
        assert not (effect.atomic and effect.buffers)
        coordination = self._coordination
        peers: Iterable[int] = {**effect.send, **effect.receive}
        senders = effect.receive
        if effect.atomic and effect.send.keys() != senders.keys():
            effect = effect._replace(
                send={j: effect.send.get(j, PLACEHOLDERS[effect.dtype]) for j in peers},
                receive={j: senders.get(j, 1) for j in peers},
            )
        if not coordination.is_undisturbed:
            peers = [peer for peer in peers if self._takes_part(peer, coordination.round)]
        is_symmetric = effect.atomic and plan.out_weights is None
        weights = dict(zip(plan.neighbors, plan.weights, strict=False)) if is_symmetric else {}
        exchanges = self.carrier.open_exchanges(coordination.round, effect, {j: weights.get(j, 0.0) for j in peers})
        if senders is not effect.receive:
            self._outgoing = [exchange for exchange in exchanges if exchange.peer not in senders]
        for exchange in exchanges:
            if exchange.peer in coordination.new_links:
                self._use_new_link(exchange.peer)
            if exchange.ended_at == math.inf:
                self.pending[exchange.peer] = exchange
        return exchanges

    def open_carried(
        self, peer: int, vector: Tensor, buffer: Tensor, weight: float, header: SliceHeader | None
    ) -> CarriedExchange | None:
        """Open an exchange that outlives its round. Return None if the neighbour does not participate in the round."""
        coordination = self._coordination
        if not (coordination.is_undisturbed or self._takes_part(peer, coordination.round)):
            return None
        if peer in coordination.new_links:
            self._use_new_link(peer)
        return self.carrier.open_carried(peer, coordination.round, vector, buffer, weight, header)

    def own_weight(self, exchange: CarriedExchange, agreed: float, header: SliceHeader | None) -> float:
        """Return this peer's weight for a completed exchange: the agreed one, unless an end is behind or the masses differ."""
        catching_up, remote = self._coordination.catching_up, exchange.remote_header
        if catching_up is None or any(each is not None and not each.num_bytes for each in (header, remote)):
            return agreed
        return catching_up.weight(
            exchange.peer, self._weigh(exchange.peer, agreed, header), exchange.round, exchange.remote_round, header
        )

    def results(self, exchanges: Iterable[PeerExchange], *, same_weights: bool = False) -> Inbox:
        """Return the received vectors and the losses of exchanges that have all ended.

        Args:
            same_weights: Whether to drop an exchange whose ends have planned different weights, because their views of the graph differ.
        """
        vectors = {}
        for exchange in exchanges:
            if exchange.lost:
                self._drop(exchange.peer, exchange.lost)
            elif same_weights and all(exchange.weights) and not math.isclose(*exchange.weights, rel_tol=1e-6):
                self._drop(exchange.peer, "stale")
            elif exchange.vector is not None:
                if exchange not in self._outgoing:
                    vectors[exchange.peer] = exchange.vector
                self.completed.setdefault(exchange.peer, 0)
        return Inbox(vectors, self.take_losses())

    # Gather, Reply

    def expect(self, effect: Gather, now: float) -> None:
        """Open an exchange with each peer whose request the algorithm wants to receive, unless there is one already.

        If `effect.any_round` is set, only peers that have already started to send a request are included, whatever their round is."""
        coordination = self._coordination
        requests = coordination.requests
        for peer in sorted(effect.receive.keys() & requests.keys() if effect.any_round else effect.receive):
            if effect.any_round and peer in self.expected:
                self.expected.pop(peer).cancel("left")  # the peer has sent a new request in its place
            if peer in self.expected or peer in self._arrived:
                continue
            round = requests.pop(peer) if effect.any_round else effect.stamps.get(peer, coordination.round)
            if not self._takes_part(peer, round):
                continue
            request = self.carrier.open_request(peer, round, effect.receive[peer], atomic=effect.atomic)
            if request is None:
                self._drop(peer, "stale")
                continue
            if peer in coordination.new_links:
                self._use_new_link(peer)
            self.expected[peer] = request
            self.update(request, now)

    def has_enough(self, effect: Gather) -> bool:
        """Return whether at least `effect.enough` requests wait for a reply. Return False if the effect has no such number."""
        return effect.enough is not None and len(self._arrived) >= effect.enough

    def give_up(self, peer: int, reason: str) -> None:
        """Stop waiting for the request of a peer, and cancel the exchange with it."""
        self.expected.pop(peer).cancel(reason)
        self._drop(peer, reason)

    def drop_departed_peers(self) -> None:
        """Stop waiting for the requests of peers that have left the run. A peer still participates in the rounds before its exit."""
        members = self._coordination.members
        for peer in [peer for peer in self.expected if members.has_left(peer)]:
            if not members.takes_part(peer, self.expected[peer].round):
                self.give_up(peer, "left")

    def inbox(self) -> Inbox:
        """Return the requests that wait for a reply, and the losses since the last answer."""
        self.arrivals.clear()
        vectors = {peer: request.vector for peer, request in self._arrived.items() if request.vector is not None}
        return Inbox(vectors, self.take_losses())

    def reply(self, effect: Reply) -> list[Request]:
        """Send the replies, and return the exchanges for which the algorithm waits. A peer whose exchange has failed gets no reply."""
        awaited = []
        for peer, vector in effect.send.items():
            request = self._arrived.pop(peer, None) or self.expected.pop(peer, None)
            if request is None:
                continue
            request.reply(vector)
            if request.vector is not None:
                self.completed[peer] = 0
            if effect.waits:
                awaited.append(request)
                if request.ended_at == math.inf:
                    self.pending[peer] = request
        return awaited

    def take_losses(self) -> dict[int, str]:
        """Return the peers with which an exchange has failed since the last answer, each with the reason."""
        lost, self._lost = self._lost, {}
        return lost

    def _takes_part(self, peer: int, round: int) -> bool:
        """Return whether a peer participates in the exchanges of a round. Record a loss if it does not."""
        takes_part, why = self._coordination.takes_part(peer, round)
        if not takes_part:
            self._lost[peer] = why
        return takes_part

    def _use_new_link(self, peer: int) -> None:
        # Both peers of a new link do this before the same exchange. So they make the same decisions about outliers.
        self._coordination.new_links.discard(peer)
        self._algorithm.outliers.forget(peer)

    def _drop(self, peer: int, reason: str) -> None:
        self._lost[peer] = reason
        is_new_suspect = reason == "deadline" and self._coordination.mark_timed_out(peer)
        self.carrier.report_loss(peer, reason, is_new_suspect=is_new_suspect)
