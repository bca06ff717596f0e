"""`ExchangeHandle`: two peers send each other a vector. This module decides whether the exchange has succeeded.

Without `atomic`, an exchange succeeds as soon as this peer has written its own vector and received the vector of the remote peer
completely. With `atomic`, either both peers succeed or both fail. Each peer sends a vote when it has received the complete vector. It
succeeds when it has also received the vote of the remote peer:

    open --vector received--> voted --vote received and vector written--> succeeded
     |  cancel, ABORT, invalid data  |  ABORT, or grace period over after cancel
     +------------> failed <---------+

A peer that has not voted can cancel the exchange at once, because the remote peer can not succeed without this vote. After the vote, the
remote peer may already have succeeded. So `cancel` then waits some time (the grace period) for the vote of the remote peer. The results of
the two peers differ only if that vote is lost with the link or arrives after the grace period. No protocol can exclude this (the two
generals' problem).
"""

import asyncio
import enum
import math
import time
from collections.abc import Callable
from typing import Final, NamedTuple, Protocol

import numpy as np
import torch
from torch import Tensor

from grapevine.transport.codec import FRAME_BYTES, Assembly, DType, ExchangeKey, Frame
from grapevine.transport.control import ControlSender
from grapevine.transport.handshake import Handshake
from grapevine.wire import gossip_pb2 as wire
from grapevine.wire.slice_header import SliceHeader

DTYPES: Final = {torch.float32: DType.FLOAT32, torch.uint8: DType.BYTES}
"""The dtypes that a vector can have, with their codes in the messages between peers."""


class LossReason(enum.StrEnum):
    """Why an exchange with a neighbour failed."""

    DEADLINE = "deadline"  # this peer cancelled the exchange, usually at its deadline
    DECLINED = "declined"  # the neighbour cancelled the exchange or does not participate in it
    STALE = "stale"  # the neighbour or this peer has already continued with later exchanges
    LINK_DOWN = "link_down"  # there is no link to the neighbour, or it broke during the exchange
    LEFT = "left"  # the neighbour has left the run, or this peer is stopping
    CORRUPT = "corrupt"  # the received vector has the wrong size or dtype, or invalid values


class Outcome(NamedTuple):
    """The result of an exchange with `peer`.

    Attributes:
        lost: Why it failed; None if it succeeded.
        seconds: How long it took.
    """

    peer: int
    lost: LossReason | None
    seconds: float


class ExchangeLink(Protocol):
    """The part of a `Link` that its exchanges use."""

    session: Handshake
    control: ControlSender

    def send_payload(self, exchange: ExchangeHandle) -> None: ...

    def send_abort(self, key: ExchangeKey, reason: wire.AbortReason.ValueType) -> None: ...

    def on_exchange_ended(self, exchange: ExchangeHandle) -> None: ...


class ExchangeHandle:
    """An exchange with another peer. It uses the memory of the vectors until it ends. For the parameters, see `Transport.exchange`.

    Attributes:
        outcome: Resolves to the result. It never holds an exception, and the transport never cancels it.
        payload: The vector to send, until the link has written it.
        link: None before the link has opened the exchange.
        round: The round in which this peer has opened it.
        remote_round: The round in which the remote peer has opened it, or -1 until that is known.
        weight: The mixing weight in the vote of this peer.
        remote_weight: That in the vote of the remote peer, or None until it arrives.
        progress_at: When data was last transferred (`time.monotonic`). Minus infinity until the remote peer has begun the exchange.
        began_at: When both peers had begun it, likewise.
        remote_header: The header of the remote peer, if it has sent one.
        is_discarded: Whether the remote peer has sent another slice, which is not in the receive buffer.
    """

    def __init__(
        self,
        peer: int,
        key: ExchangeKey,
        send: Tensor | None,
        receive: Tensor | None,
        *,
        atomic: bool,
        on_received: Callable[[], None] | None = None,
        weight: float = 0.0,
        round: int | None = None,
        header: SliceHeader | None = None,
    ) -> None:
        self.key = key
        self.round = key.round if round is None else round
        self.remote_round = -1
        self.weight = weight
        self.remote_weight: float | None = None
        self.progress_at = self.began_at = -math.inf
        self.header = header
        self.remote_header: SliceHeader | None = None
        self.is_discarded = False
        self.outcome: asyncio.Future[Outcome] = asyncio.get_running_loop().create_future()
        self.payload: memoryview | None = None if send is None else byte_view(send)
        self.dtype = DType.FLOAT32 if send is None else DTYPES[send.dtype]
        self.link: ExchangeLink | None = None
        self.atomic = atomic
        self.is_open = True
        self._peer = peer
        max_discarded = -1 if header is None else header.max_bytes
        self._inbound = None if receive is None else Assembly(byte_view(receive), DTYPES[receive.dtype], max_discarded)
        self._on_received = on_received
        self._awaits_reply = on_received is not None  # the caller has not supplied the vector to send yet
        self._opened_at = time.monotonic()  # uvloop's clock has a resolution of 1 ms only
        self._has_voted = False
        self._grace_timer: asyncio.TimerHandle | None = None

    # methods for the daemon

    def reply(self, send: Tensor) -> None:
        """Supply the vector [k] to send, in an exchange that was opened with `on_received`. Do nothing if it has ended."""
        if not self.is_open or not self._awaits_reply:
            return
        self._awaits_reply = False
        self.payload, self.dtype = byte_view(send), DTYPES[send.dtype]
        assert self.link is not None
        self.link.send_payload(self)

    def carry(self, copy: Tensor, weight: float) -> None:
        """Send the rest of the vector from a copy of it, and vote for this weight unless this peer has voted already."""
        if self.payload is not None:
            self.payload = byte_view(copy)
        if not self._has_voted:
            self.weight = weight

    def cancel(
        self,
        reason: LossReason = LossReason.DEADLINE,
        abort_reason: wire.AbortReason.ValueType = wire.ABORT_REASON_DECLINED,
    ) -> None:
        """Cancel the exchange, and send the remote peer `abort_reason`. After the vote of this peer, it can still succeed."""
        if not self.is_open or self._grace_timer is not None:
            return
        if self._has_voted and self.link is not None:
            seconds = self.link.session.grace_seconds
            self._grace_timer = asyncio.get_running_loop().call_later(seconds, self.fail, reason, abort_reason)
        else:
            self.fail(reason, abort_reason)

    # methods for the link

    def remote_begins(self, round: int, header: SliceHeader | None) -> None:
        self.remote_round, self.remote_header = round, header
        self.progress_at = self.began_at = time.monotonic()

    def frame_written(self) -> None:
        if self.progress_at > -math.inf:  # until then, frames only fill the buffers of the connection
            self.progress_at = time.monotonic()

    def add_frame(self, frame: Frame) -> str | None:
        """Copy a received piece of the vector into the buffer of the exchange. Return None, or the reason to refuse the piece."""
        if self._inbound is None:
            return "size"
        refusal = self._inbound.add(frame)
        self.is_discarded = self._inbound.is_discarded
        if refusal is None and len(frame.payload) == FRAME_BYTES:  # a trickle of tiny frames is no progress
            self.progress_at = time.monotonic()
        if refusal is None and self._inbound.is_complete:
            if self._on_received is not None:
                self._on_received()
            self.update()
        return refusal

    @property
    def has_received_all(self) -> bool:
        """Whether the vector of the remote peer has arrived completely, or this exchange expects none."""
        return self._inbound is None or self._inbound.is_complete

    def fail(self, reason: LossReason, abort_reason: wire.AbortReason.ValueType | None = None) -> None:
        """End the exchange without success.

        Args:
            abort_reason: The reason that is sent to the remote peer. None: send nothing.
        """
        if self.is_open:
            if abort_reason is not None and self.link is not None:
                self.link.send_abort(self.key, abort_reason)
            self._end(reason)

    def update(self, *, remote_vote: float | None = None) -> None:
        """Continue after a change: vote if that is due, and end the exchange if it has succeeded."""
        if self.remote_weight is None:
            self.remote_weight = remote_vote
        if not self.is_open or not self.has_received_all:
            return
        is_sent = self.payload is None and not self._awaits_reply
        if not self.atomic:
            if is_sent:
                self._end(None)
            return
        if not self._has_voted and self.link is not None:
            self._has_voted = True
            vote = wire.Vote(round=self.key.round, phase=self.key.phase, weight=self.weight)
            self.link.control.put(wire.ControlMessage(vote=vote))
        if self.remote_weight is not None and is_sent:  # a vote for a vector that was not sent is invalid
            self._end(None)

    def _end(self, lost: LossReason | None) -> None:
        self.is_open = False
        self.payload = None
        self._inbound = None
        self._on_received = None
        if self._grace_timer is not None:
            self._grace_timer.cancel()
        if self.link is not None:
            self.link.on_exchange_ended(self)
        if not self.outcome.done():
            self.outcome.set_result(Outcome(self._peer, lost, time.monotonic() - self._opened_at))


def byte_view(tensor: Tensor) -> memoryview:
    """Return the memory of a tensor [k] as bytes, without a copy. Raises ValueError if it can't be sent."""
    if tensor.dtype not in DTYPES or not tensor.is_contiguous() or tensor.device.type != "cpu":
        layout = "contiguous" if tensor.is_contiguous() else "not contiguous"
        raise ValueError(
            f"a vector to exchange must be float32 or uint8, contiguous and on the CPU, but this one is {tensor.dtype}, "
            f"{layout} and on {tensor.device}"
        )
    return tensor.detach().numpy().reshape(-1).view(np.uint8).data
