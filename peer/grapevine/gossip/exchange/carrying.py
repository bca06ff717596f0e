"""Non-blocking communication: an exchange of models that is unfinished when its round ends is carried into later rounds.

When it completes, both ends add w (x_j - x_i) of the models that they sent, which preserves the mean of all models. An edge has at most one
open exchange, so each edge runs at its own rate.

In each round, the interpreter calls `open` before the computation, and `close_round` after it. It waits for a short grace time, and then
calls `carry` for the unfinished exchanges and `collect` for the others.

**Failures.** An exchange counts once each end has the other's model and its confirmation, called a vote. Otherwise it is dropped, and the
weight of its edge goes to the peer's own model.

**Pairing.** The two ends may notice the end of an exchange in different rounds. So exchanges are numbered per link, not by round. A peer
also answers an exchange that only its neighbour has planned.

**Weights.** With full weights, delayed corrections overshoot, and the models can diverge. So the weight of a late edge is halved
(`late_weight`). Each end proposes a weight in the vote that confirms the exchange, and both use the smaller one.

**Bounds.** A peer waits for an exchange that has reached `--max-staleness`. Each open exchange needs a receive buffer, and a late one also
a copy of the sent vector. A peer with L links starts an exchange only while fewer than L are open, and answers up to L more.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Collection
from dataclasses import dataclass
from typing import Final

import torch
from torch import Tensor

from grapevine.gossip.core.effects import Mix, MixResult, ModelPair
from grapevine.gossip.exchange.exchanges import CarriedExchange, Exchanger, PeerExchange
from grapevine.wire.slice_header import SliceHeader

#: After its computation, a round waits for the edges that are usually on time: for this fraction of the computation's duration, but at
#: least for this many seconds. So peers on a fast network run the synchronous algorithm, also with very short rounds.
GRACE_FRACTION: Final = 0.2
GRACE_SECONDS: Final = 0.05
#: Up to this much unused grace time is saved for later rounds, so that jitter does not make a fast edge late.
RESERVE_SECONDS: Final = 0.5
#: A healthy neighbour answers an exchange that it has not planned within this many of its rounds.
ANSWER_ROUNDS: Final = 3


def late_weight(weight: float, num_links: int) -> float:
    """Return the weight that a peer proposes for a late edge.

    MATCHA and time-varying graphs have large weights because few edges are active in a round. But late exchanges can be open on all links
    at once. So the weight is first limited to the Metropolis weight of all links.
    """
    return min(weight, 1 / (1 + num_links)) / 2


@dataclass(slots=True, eq=False)
class _Transfer:
    """An exchange whose result the algorithm has not received yet.

    Attributes:
        sent: The algorithm's own vector, or a copy of it once the exchange is carried.
        memory: The buffers that hold the received vector and that copy.
        opened_after: The number of rounds in which this peer had trained before.
        closed_at: When the computation of the exchange's first round ended.
        due_at: The end of that round's grace period.
        seconds: For how long the peer computed in that round.
        times_carried: In how many rounds a `Mix` effect has ended without it. `carried_in` is the last of them.
    """

    exchange: CarriedExchange
    sent: Tensor
    header: SliceHeader | None
    memory: list[Tensor]
    late_weight: float
    opened_after: int
    opened_at: float
    closed_at: float = math.inf
    due_at: float = math.inf
    seconds: float = 0.0
    times_carried: int = 0
    carried_in: int = -1

    @property
    def is_open(self) -> bool:
        return self.exchange.ended_at == math.inf

    @property
    def was_slow(self) -> bool:
        """Whether waiting for the next exchange on this edge would be in vain.

        If the neighbour has only begun a slice late, a wait brings the two into step. Otherwise all its slices would stay late.
        """
        exchange, header = self.exchange, self.header
        if not self.times_carried or exchange.ended_at <= self.due_at:
            return False
        if header is None or exchange.lost or not header.num_bytes:
            return True
        overlap = self.seconds if header.num_bytes < header.max_bytes else 0.0
        return exchange.ended_at - exchange.began_at > overlap + self.due_at - self.closed_at


class CarriedExchanges:
    """The exchanges of one peer for the effect `Mix`. `RoundInterpreter` calls the methods in the order in which they are defined.

    Attributes:
        rounds_trained: The clock of staleness. Empty rounds, with which a peer catches up, do not count.
        buffers: The memory for received vectors and copies, as bytes. Later exchanges reuse it.
    """

    def __init__(self, exchanger: Exchanger, max_staleness: int) -> None:
        self.rounds_trained = 0
        self.buffers: list[Tensor] = []
        self._exchanger = exchanger
        self._reserve = RESERVE_SECONDS
        self._max_staleness = max_staleness
        self._transfers: dict[int, _Transfer] = {}
        self._late: set[int] = set()  # the neighbours whose last exchange was carried beyond its grace period
        self._carried: set[int] = set()  # those whose last exchange was carried
        # Neighbours whose exchange of this round was paired with an earlier one. Another one would keep the two ends a round apart.
        self._served: dict[int, int] = {}

    def open(self, effect: Mix, round: int, num_links: int, now: float) -> None:
        """Open the exchanges of an effect. The vectors of the previous result become invalid."""
        offers = self._exchanger.offers()
        for peer, vector in sorted(effect.send.items()):
            if peer in self._transfers or (self._served.pop(peer, None) == round and peer not in offers):
                continue
            if len(self._transfers) >= num_links * (2 if peer in offers else 1):
                continue
            reduced = late_weight(effect.weights.get(peer, 1.0), num_links)
            weight = reduced if peer in self._carried else effect.weights.get(peer, reduced)
            buffer, header = self._free_buffer(vector.nbytes), effect.headers.get(peer)
            exchange = self._exchanger.open_carried(peer, vector, _shaped(buffer, vector), weight, header)
            if exchange is not None:
                self._transfers[peer] = _Transfer(exchange, vector, header, [buffer], reduced, self.rounds_trained, now)

    def has_unanswered(self) -> bool:
        """Return whether a neighbour has not begun an exchange that this peer opened in this round."""
        new = (each for each in self._transfers.values() if each.is_open and not each.times_carried)
        return any(each.exchange.progress_at == -math.inf for each in new)

    def mixable_at(self) -> float:
        """Return from when on the algorithm can mix a result, because no open exchange reads its model. Infinity means not yet."""
        new = [each.exchange.ended_at for each in self._transfers.values() if not each.times_carried]
        return max(new) if new else min((each.exchange.ended_at for each in self._transfers.values()), default=math.inf)

    def close_round(self, now: float, seconds: float) -> tuple[list[PeerExchange], float]:
        """Handle the end of a computation that took `seconds`. Return the exchanges that are worth a short wait, and until when."""
        due_at = now + max(GRACE_FRACTION * seconds, GRACE_SECONDS)
        new = {peer: transfer for peer, transfer in self._transfers.items() if not transfer.times_carried}
        for transfer in new.values():
            transfer.closed_at, transfer.due_at, transfer.seconds = now, due_at, seconds
        return [
            each.exchange for peer, each in new.items() if each.is_open and peer not in self._late
        ], due_at + self._reserve

    def save_grace(self, seconds: float) -> None:
        """Record how much of the time that `close_round` has allowed is left."""
        self._reserve = min(max(seconds, 0.0), RESERVE_SECONDS)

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
                each.exchange.carry(copy, each.late_weight)

    def carry(self, round: int) -> None:
        """Carry the open exchanges beyond a `Mix` effect of this round."""
        for each in self._transfers.values():
            if each.is_open and each.carried_in != round:
                each.times_carried, each.carried_in = each.times_carried + 1, round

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
            _set_member(self._late, peer, each.was_slow)
            _set_member(self._carried, peer, each.times_carried > 0)
            if peer in inbox.vectors:
                staleness = self._exchanger.completed[peer] = self._staleness(each)
                weight, seconds = _agreed(*exchange.weights), max(exchange.ended_at - each.opened_at, 0.0)
                headers = each.header, exchange.remote_header
                pairs[peer] = ModelPair(each.sent, inbox.vectors[peer], weight, staleness, *headers, seconds)
                observe(peer, max(exchange.ended_at - each.closed_at, 0.0))
                if exchange.remote_round == round + 1:
                    self._served[peer] = round + 1
        offers = {peer for peer, offered in self._exchanger.offers().items() if offered <= round}
        return MixResult(pairs, inbox.lost, frozenset(self._transfers), frozenset(offers))

    def cancel_all(self) -> None:
        """Give up all exchanges, because this peer stops or replaces its model."""
        transfers, self._transfers, self.buffers = self._transfers, {}, []
        for each in transfers.values():
            each.exchange.cancel("left")

    @property
    def neighbors(self) -> Collection[int]:
        """The peers with which an exchange is open, or not yet mixed."""
        return self._transfers.keys()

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
        self.buffers.append(torch.empty(num_bytes, dtype=torch.uint8))
        return self.buffers[-1]


def _shaped(buffer: Tensor, like: Tensor) -> Tensor:
    return buffer[: like.nbytes].view(like.dtype) if like.numel() else like


def _agreed(own: float, remote: float) -> float:
    """Return the proposed weight that is closer to 0. A faulty neighbour can't make it larger, or change its sign."""
    return sorted((0.0, own, remote))[1]


def _set_member(peers: set[int], peer: int, is_member: bool) -> None:
    (peers.add if is_member else peers.discard)(peer)
