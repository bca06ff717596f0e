"""Simulates the exchanges that outlive their round (gossip/exchange/carrying.py).

Each end sends its vector when it opens the exchange. It votes when it has opened the exchange and the other vector has arrived. The
exchange ends with the arrival of the other end's vote.
"""

import math
from collections.abc import Callable
from dataclasses import dataclass

from torch import Tensor

from grapevine.sim.event_queue import EventQueue
from grapevine.wire.slice_header import SliceHeader


@dataclass(slots=True, eq=False)
class SimCarriedExchange:
    """One end of a carried exchange. Implements `CarriedExchange`.

    Attributes:
        latency: The seconds that a vote needs to the neighbour.
        snapshot: Returns a copy of `sent` for the neighbour.
        other: The neighbour's end, once it is opened.
        arrives_at: When `sent` arrives at the neighbour. Infinite if it is lost.
        is_announced: Whether the neighbour knows that this end waits for it.
    """

    peer: int
    round: int
    sent: Tensor
    weights: tuple[float, float]
    events: EventQueue
    latency: float
    snapshot: Callable[[Tensor], Tensor]
    on_end: Callable[[SimCarriedExchange], None]
    header: SliceHeader | None = None
    remote_header: SliceHeader | None = None
    other: SimCarriedExchange | None = None
    began_at: float = -math.inf
    arrives_at: float = math.inf
    remote_round: int = -1
    vector: Tensor | None = None
    lost: str = ""
    ended_at: float = math.inf
    is_announced: bool = False
    _has_arrived: bool = False
    _has_vote: bool = False

    @property
    def is_open(self) -> bool:
        return self.ended_at == math.inf

    @property
    def progress_at(self) -> float:
        last = math.inf if self.other is None else max(self.arrives_at, self.other.arrives_at)
        return -math.inf if last == math.inf else min(last, self.events.now)

    def pair(self, other: SimCarriedExchange) -> None:
        """Join the end that the neighbour has opened before."""
        self.other, self.remote_round, other.other, other.remote_round = other, other.round, self, self.round
        self.remote_header, other.remote_header = other.header, self.header
        self.began_at, other.began_at = self.events.now, self.events.now + self.latency
        if other._has_arrived:
            other.deliver()

    def deliver(self) -> None:
        """Handle the arrival of this end's vector at the neighbour."""
        self._has_arrived = True
        if self.is_open and (other := self.other) is not None and other.is_open:
            other.vector = self.snapshot(self.sent)
            self.events.call_at(self.events.now + other.latency, self._receive_vote, other.weights[0])
            other._update()

    def carry(self, copy: Tensor, weight: float) -> None:
        self.sent = copy
        if self.vector is None:
            self.weights = weight, self.weights[1]

    def cancel(self, reason: str) -> None:
        if self.is_open and self.other is not None:
            remote_reason = "left" if reason == "left" else "declined"
            self.events.call_at(self.events.now + self.latency, self.other.fail, remote_reason)
        self.fail(reason)

    def fail(self, reason: str) -> None:
        if self.is_open:
            self.lost = reason
            self._end()

    def _receive_vote(self, weight: float) -> None:
        self._has_vote, self.weights = True, (self.weights[0], weight)
        self._update()

    def _update(self) -> None:
        if self.is_open and self._has_vote and self.vector is not None:
            self._end()

    def _end(self) -> None:
        self.ended_at, self.other = self.events.now, None
        self.on_end(self)
