"""Transfers the vectors of a real peer over its transport, and supplies the memory for the received ones."""

import asyncio
import math
import time
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from statistics import fmean

import torch
from torch import Tensor

from grapevine.daemon.control_links import ControlLinks
from grapevine.gossip.core.effects import Exchange
from grapevine.gossip.core.link_model import LinkModel
from grapevine.monitoring.report.totals import Exchanges
from grapevine.transport.base import ExchangeHandle, ExchangeKey, LossReason, Outcome
from grapevine.wire.slice_header import SliceHeader


@dataclass(slots=True, eq=False)
class LinkExchange:
    """An exchange over a link of the transport. It is a `PeerExchange`."""

    peer: int
    round: int
    handle: ExchangeHandle
    vector: Tensor | None = None
    lost: str = ""
    ended_at: float = math.inf

    @property
    def progress_at(self) -> float:
        return self.handle.progress_at

    @property
    def weights(self) -> tuple[float, float]:
        return self.handle.weight, self.handle.remote_weight or 0.0

    @property
    def remote_round(self) -> int:
        return self.handle.remote_round

    @property
    def began_at(self) -> float:
        return self.handle.began_at

    @property
    def remote_header(self) -> SliceHeader | None:
        return self.handle.remote_header

    def carry(self, copy: Tensor, weight: float) -> None:
        self.handle.carry(copy, weight)

    def reply(self, vector: Tensor) -> None:
        self.handle.reply(vector)

    def cancel(self, reason: str) -> None:
        self.handle.cancel(LossReason(reason))


class LinkCarrier:
    """Opens one peer's vector exchanges on the transport. Implements `Carrier` for the `RoundInterpreter`.

    The buffers for received vectors are used again in later rounds, also for other neighbours. So a peer needs only as many buffers as it
    has neighbours in one round, even if its neighbours change from round to round. Each sender of requests has its own buffer.

    Args:
        on_change: Called when the vector of an exchange has arrived, or the exchange has ended.

    Attributes:
        totals: The statistics of the finished exchanges.
        inboxes: The buffers for the vectors of an `Exchange`.
    """

    def __init__(self, control: ControlLinks, on_change: Callable[[LinkExchange], None]) -> None:
        self.totals = Exchanges()
        self.inboxes: dict[int, Tensor] = {}
        self.report_loss = control.report_loss
        self._transport, self._loop_lags = control.transport, control.loop_lags
        self._ring_watch = control.ring_watch
        self._spans = control.spans
        self._on_change = on_change
        self._requests: dict[int, Tensor] = {}

    def open_exchanges(self, round: int, effect: Exchange, peers: Mapping[int, float]) -> list[LinkExchange]:
        exchanges: list[LinkExchange] = []
        key = ExchangeKey(round, effect.phase)
        for peer in sorted(peers):
            inbox = effect.buffers.get(peer)
            if inbox is None and peer in effect.receive:
                inbox = _buffer(self.inboxes, len(exchanges), effect.receive[peer], effect.dtype)
            handle = self._transport.exchange(
                peer, key, effect.send.get(peer), inbox, atomic=effect.atomic, weight=peers[peer]
            )
            if peer in effect.send and not effect.atomic:
                self._transport.abort_on_next_link(peer, key)
            exchanges.append(self._watch(peer, effect, handle, inbox))
        return exchanges

    def open_carried(
        self, peer: int, round: int, vector: Tensor, buffer: Tensor, weight: float, header: SliceHeader | None
    ) -> LinkExchange:
        key = self._transport.carried_key(peer)
        handle = self._transport.exchange(
            peer, key, vector, buffer, atomic=True, weight=weight, round=round, header=header
        )
        return self._watch(peer, Exchange.swap((peer,), vector), handle, buffer)

    def offers(self) -> Mapping[int, int]:
        return self._transport.offers()

    def update_link(self, peer: int, link: LinkModel) -> None:
        if peer in self._transport.linked():
            traffic = self._transport.traffic()[peer]
            if not math.isnan(seconds := traffic.min_round_trip_seconds or traffic.round_trip_seconds):
                link.round_trip = seconds
            link.loop_lag = fmean(self._loop_lags)
            link.is_loopback = not self._transport.uses_network(peer)

    def open_request(self, peer: int, round: int, size: int, *, atomic: bool) -> LinkExchange | None:
        def on_received() -> None:
            request.vector = inbox
            self._on_change(request)

        inbox, key = _buffer(self._requests, peer, size, torch.float32), ExchangeKey(round, 0)
        try:
            handle = self._transport.exchange(peer, key, None, inbox, atomic=atomic, on_received=on_received)
        except ValueError:  # the round of the request is not newer than that of the peer's previous request
            return None
        request = self._watch(peer, Exchange(0, {}, {peer: size}, atomic), handle, inbox)
        return request

    def _watch(self, peer: int, effect: Exchange, handle: ExchangeHandle, inbox: Tensor | None) -> LinkExchange:
        """Wrap a transport handle in a `LinkExchange`, whose result is filled in when the transfer ends."""
        exchange, opened_at = LinkExchange(peer, handle.round, handle), time.monotonic()

        def on_outcome(future: asyncio.Future[Outcome]) -> None:
            outcome = future.result()
            exchange.ended_at = opened_at + outcome.seconds
            if outcome.lost is None:
                exchange.vector = torch.empty(0, device="cpu") if handle.is_discarded else inbox
                self.totals.add(peer, outcome.seconds)
            else:
                exchange.lost = str(outcome.lost)
            self._on_change(exchange)

        if self._ring_watch is not None:
            self._ring_watch.watch(peer, handle, sends=peer in effect.send, receives=inbox is not None)
        handle.outcome.add_done_callback(on_outcome)
        if self._spans is not None and (traceparent := self._spans.exchange(peer, effect, handle)):
            self._transport.send_trace(peer, handle.key, traceparent)
        return exchange


def _buffer(buffers: dict[int, Tensor], slot: int, num_elements: int, dtype: torch.dtype) -> Tensor:
    """Return memory [num_elements] from one of the buffers. Replace the buffer if it is too small or has another type."""
    buffer = buffers.get(slot)
    if buffer is None or buffer.numel() < num_elements or buffer.dtype != dtype:
        buffer = buffers[slot] = torch.empty(num_elements, dtype=dtype, device="cpu")
    return buffer[:num_elements]
