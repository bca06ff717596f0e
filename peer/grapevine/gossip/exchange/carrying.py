"""Non-blocking communication: an exchange of models that is unfinished when its round ends is carried into later rounds.

When it completes, both ends add w (x_j - x_i) of the models that they sent, which preserves the mean of all models. An edge has at most one
open exchange, so each edge runs at its own rate.

In each round, the interpreter calls `open` before the computation, and `close_round` after it. It waits briefly (core/link_model.py), and
then calls `carry` for the unfinished exchanges and `collect` for the others.

**Failures.** An exchange counts once each end has the other's model and its confirmation, called a vote. Otherwise it is dropped, and the
weight of its edge goes to the peer's own model.

**Pairing.** The two ends may notice the end of an exchange in different rounds. So exchanges are numbered per link, not by round. A peer
also answers an exchange that only its neighbour has planned.

**Weights.** Each end proposes a weight (weights.py) in the vote that confirms the exchange, and both use the smaller one.

**Bounds.** A peer waits for an exchange that has reached `--max-staleness`. Each open exchange needs a receive buffer, and a late one also
a copy of the sent vector. A peer with L links starts an exchange only while fewer than L are open, and answers up to L more.
"""

import math
import mmap
from collections import defaultdict
from collections.abc import Callable, Collection
from dataclasses import dataclass
from typing import Final

import torch
from torch import Tensor

from grapevine.gossip.core.effects import Mix, MixResult, ModelPair
from grapevine.gossip.core.link_model import LinkModel
from grapevine.gossip.exchange.exchanges import CarriedExchange, Exchanger, PeerExchange
from grapevine.gossip.exchange.weights import late_weight, slice_weight
from grapevine.wire.slice_header import SliceHeader

#: A healthy neighbour answers an exchange that it has not planned within this many of its rounds.
ANSWER_ROUNDS: Final = 3
#: A buffer of this size has its own pages. malloc would keep those of all the smaller buffers that growing slices leave behind.
MAPPED_BYTES: Final = 1 << 20


@dataclass(slots=True, eq=False)
class _Transfer:
    """An exchange whose result the algorithm has not received yet.

    Attributes:
        sent: The algorithm's own vector, or a copy of it once the exchange is carried.
        memory: The buffers that hold the received vector and that copy.
        opened_after: The number of rounds in which this peer had trained before.
        closed_at: When the computation of the exchange's first round ended.
        is_overlapped: Whether the round never waits for it.
        times_carried: In how many rounds a `Mix` effect has ended without it. `carried_in` is the last of them.
    """

    exchange: CarriedExchange
    sent: Tensor
    header: SliceHeader | None
    memory: list[Tensor]
    late_weight: float
    opened_after: int
    opened_at: float
    is_overlapped: bool
    weight: float
    closed_at: float = math.inf
    times_carried: int = 0
    carried_in: int = -1

    @property
    def is_open(self) -> bool:
        return self.exchange.ended_at == math.inf

    @property
    def is_copied(self) -> bool:
        return len(self.memory) > 1 and self.sent.data_ptr() == self.memory[1].data_ptr()


class CarriedExchanges:
    """The exchanges of one peer for the effect `Mix`. `RoundInterpreter` calls the methods in the order in which they are defined.

    Attributes:
        rounds_trained: The clock of staleness. Empty rounds, with which a peer catches up, do not count.
        buffers: The memory for received vectors and copies, as bytes. Later exchanges reuse it.
        links: The model of the link to each neighbour.
    """

    def __init__(self, exchanger: Exchanger, max_staleness: int, model_size: int) -> None:
        self.links = defaultdict[int, LinkModel](LinkModel)
        self.rounds_trained = 0
        self.buffers: list[Tensor] = []
        self._exchanger = exchanger
        self._model_size = model_size
        self._max_staleness = max_staleness
        self._transfers: dict[int, _Transfer] = {}
        self._carried: set[int] = set()  # the neighbours whose last exchange was carried
        self._waiting = frozenset[int]()  # those that waited at the last call of `collect`
        # Neighbours whose exchange of this round was paired with an earlier one. Another one would keep the two ends a round apart.
        self._served: dict[int, int] = {}

    def open(self, effect: Mix, round: int, num_links: int, now: float) -> None:
        """Open the exchanges of an effect. The vectors of the previous result become invalid."""
        offers = self._exchanger.carrier.offers()
        for peer, vector in sorted(effect.send.items()):
            if peer in self._transfers or (self._served.pop(peer, None) == round and peer not in offers):
                continue
            if len(self._transfers) >= num_links * (2 if peer in offers else 1):
                continue
            weight, reduced = self._weights(effect, peer, num_links)
            buffer, header = self._free_buffer(vector.nbytes), effect.headers.get(peer)
            exchange = self._exchanger.open_carried(peer, vector, _shaped(buffer, vector), weight, header)
            if exchange is not None:
                self._exchanger.carrier.update_link(peer, self.links[peer])
                self._transfers[peer] = _Transfer(
                    exchange,
                    vector,
                    header,
                    [buffer],
                    reduced,
                    self.rounds_trained,
                    now,
                    peer in effect.overlapped,
                    weight,
                )

    def _weights(self, effect: Mix, peer: int, num_links: int) -> tuple[float, float]:
        """Return the weight that this peer proposes for a new exchange, and that for when it becomes late."""
        planned = effect.weights.get(peer, 1.0)
        if peer in effect.headers:
            headers = {**effect.headers, **{j: each.header for j, each in self._transfers.items() if each.header}}
            reduced = min(planned, slice_weight(headers.pop(peer), headers.values(), self._model_size))
            is_late = peer in effect.overlapped
        else:
            reduced, is_late = late_weight(planned, num_links), peer in self._carried
        return reduced if is_late or peer not in effect.weights else planned, reduced

    def has_unanswered(self) -> bool:
        """Return whether a neighbour has not begun an exchange that this peer opened in this round."""
        new = (each for each in self._transfers.values() if each.is_open and not each.times_carried)
        return any(each.exchange.progress_at == -math.inf for each in new)

    def has_changed(self, round: int) -> bool:
        """Return whether an exchange has ended, or another neighbour waits, since the last call of `collect`."""
        return not (all(each.is_open for each in self._transfers.values()) and self._offers(round) <= self._waiting)

    def close_round(self, now: float, seconds: float) -> list[PeerExchange]:
        """Handle the end of a computation. Return the new exchanges that are expected to end within these seconds."""
        awaited: list[PeerExchange] = []
        for peer, each in self._transfers.items():
            if not each.times_carried:
                each.closed_at = now
                # The ends of a sliced edge have agreed that its bandwidth suffices.
                ends_at = each.opened_at + self.links[peer].seconds(0 if each.header else self._num_bytes(each))
                if each.is_open and not each.is_overlapped and ends_at <= now + seconds:
                    awaited.append(each.exchange)
        return awaited

    def cancel_stalled(self, now: float, deadline: Callable[[PeerExchange, float], float]) -> None:
        """Cancel the exchanges that make no progress.

        Args:
            deadline: Returns when an exchange times out, given the end of its first round.
        """
        for each in self._transfers.values():
            if each.is_open and each.times_carried >= ANSWER_ROUNDS and now >= deadline(each.exchange, each.closed_at):
                each.exchange.cancel("deadline")

    def overdue(self, *, is_last_round: bool) -> list[PeerExchange]:
        """Return the open exchanges that can't be carried any further."""
        limit = 0 if is_last_round else self._max_staleness
        return [each.exchange for each in self._transfers.values() if each.is_open and self._staleness(each) >= limit]

    def next_copy(self) -> tuple[Tensor, Tensor] | None:
        """Return (a vector of the algorithm that an open exchange still uses, a buffer for its copy), or None. Then call `use_copy`."""
        for each in self._transfers.values():
            if each.is_open and len(each.memory) == 1:
                each.memory.append(self._free_buffer(each.sent.nbytes))
                return each.sent, _shaped(each.memory[1], each.sent)
        return None

    def use_copy(self, vector: Tensor, copy: Tensor) -> None:
        """Let the open exchanges continue with a copy of this vector, so that the algorithm may change it."""
        sharing = [each for each in self._transfers.values() if each.sent is vector]
        memory = next(each.memory[1] for each in sharing if len(each.memory) > 1)
        for each in sharing:
            if each.is_open:
                each.sent, each.memory[1:] = copy, [memory]
                each.exchange.carry(copy, each.weight)

    def carry(self, round: int) -> None:
        """Carry the open exchanges beyond a `Mix` effect of this round."""
        for each in self._transfers.values():
            if each.is_open and each.carried_in != round:
                each.times_carried, each.carried_in = each.times_carried + 1, round
                each.exchange.carry(each.sent, each.late_weight)

    def collect(self, round: int, observe: Callable[[int, float], None]) -> MixResult:
        """Remove the exchanges that have ended, and return their results.

        Args:
            observe: Called with each neighbour and the seconds by which its exchange outlasted the computation.
        """
        ended = {peer: each for peer, each in sorted(self._transfers.items()) if not each.is_open}
        inbox = self._exchanger.results(each.exchange for each in ended.values())
        pairs = {}
        for peer, each in ended.items():
            del self._transfers[peer]
            exchange = each.exchange
            (self._carried.add if each.times_carried else self._carried.discard)(peer)
            if peer in inbox.vectors:
                staleness = self._exchanger.completed[peer] = self._staleness(each)
                weight, link = _agreed(*exchange.weights), self._measure(peer, each)
                weight = self._exchanger.own_weight(exchange, weight, each.header)
                headers = each.header, exchange.remote_header
                pairs[peer] = ModelPair(
                    each.sent, inbox.vectors[peer], weight, staleness, *headers, link, each.is_copied
                )
                observe(peer, max(exchange.ended_at - each.closed_at, 0.0))
                if exchange.remote_round == round + 1:
                    self._served[peer] = round + 1
        self._waiting = self._offers(round)
        return MixResult(pairs, inbox.lost, frozenset(self._transfers), self._waiting)

    def cancel_all(self) -> None:
        """Give up all exchanges, because this peer stops or replaces its model."""
        transfers, self._transfers, self.buffers = self._transfers, {}, []
        for each in transfers.values():
            each.exchange.cancel("left")

    @property
    def neighbors(self) -> Collection[int]:
        """The peers with which an exchange is open, or not yet mixed."""
        return self._transfers.keys()

    def _offers(self, round: int) -> frozenset[int]:
        return frozenset(peer for peer, offered in self._exchanger.carrier.offers().items() if offered <= round)

    def _num_bytes(self, transfer: _Transfer) -> int:
        """Return the size of each of the two vectors, or 0 if they differ."""
        if transfer.header is None:
            return transfer.sent.nbytes or 4 * self._model_size  # the task `timing` has empty vectors
        own, remote = transfer.header, transfer.exchange.remote_header
        return own.num_bytes if remote is not None and remote.num_bytes == own.num_bytes else 0

    def _measure(self, peer: int, transfer: _Transfer) -> LinkModel:
        """Add a completed exchange to the model of its link, and return that."""
        link, exchange, since = self.links[peer], transfer.exchange, transfer.opened_at
        if transfer.header is None:  # the ends can't compare their estimates, so leave out the wait for the neighbour
            since = max(since, exchange.began_at - link.round_trip / 2)
        link.observe(self._num_bytes(transfer), exchange.ended_at - since)
        return link

    def _staleness(self, transfer: _Transfer) -> int:
        return max(self.rounds_trained - transfer.opened_after, 1) if transfer.times_carried else 0

    def _free_buffer(self, num_bytes: int) -> Tensor:
        """Return a buffer that no exchange uses, with room for these bytes. It replaces one that is too small, or far too large."""
        used = {id(buffer) for each in self._transfers.values() for buffer in each.memory}
        free = [at for at, buffer in enumerate(self.buffers) if id(buffer) not in used]
        for at in free:
            if num_bytes <= len(self.buffers[at]) <= 2 * num_bytes:
                return self.buffers[at]
        if free:
            del self.buffers[free[0]]
        self.buffers.append(_new_buffer(num_bytes))
        return self.buffers[-1]


def _new_buffer(num_bytes: int) -> Tensor:
    if num_bytes < MAPPED_BYTES:
        return torch.empty(num_bytes, dtype=torch.uint8, device="cpu")
    return torch.frombuffer(mmap.mmap(-1, num_bytes, access=mmap.ACCESS_COPY), dtype=torch.uint8)


def _shaped(buffer: Tensor, like: Tensor) -> Tensor:
    return buffer[: like.nbytes].view(like.dtype) if like.numel() else like


def _agreed(own: float, remote: float) -> float:
    """Return the proposed weight that is closer to 0. A faulty neighbour can't make it larger, or change its sign."""
    return sorted((0.0, own, remote))[1]
