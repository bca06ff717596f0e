"""Adds up large vectors with the other machines of a step.

Each machine adds up one part of the vector: it receives this part from all others, and sends them the mean. So every machine sends and
receives about two vectors, no matter how many machines there are, and needs only two exchanges with each of them.

On slow links, the vectors are sent with 8 bits for each value. What the rounding loses is added to the next vector (error feedback), both
where a gradient is sent and where the mean is sent. The last elements of the vector, which are no gradients, are never rounded.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Collection, Mapping
from typing import Final

import torch
from torch import Tensor

from grapevine.gossip.compression import WireFormat, pieces, wire_format
from grapevine.gossip.wire_dtype import WireDtype
from grapevine.sharing.lead import weighted_mean
from grapevine.sharing.messages import Close
from grapevine.transport.base import ExchangeHandle, ExchangeKey, LossReason, Transport

#: An exchange fails after so many seconds, and one more for each of so many bytes.
EXCHANGE_SECONDS: Final = 60.0
SLOWEST_BYTES: Final = 1_000_000
#: If equal exchanges have taken place before, it fails when it takes so many times as long as the longest of the last ones, but not before
#: so many seconds. So a machine that is paused in the middle of a sum does not stop the others for long.
PATIENCE: Final = 4.0
MIN_SECONDS: Final = 1.0
NUM_LAST: Final = 10
#: So long a sum waits until late machines have received the last one.
LATE_SECONDS: Final = 0.5


class Rounded:
    """One part of a vector, as it is sent with fewer bits. exact: how many elements at its end are not rounded.

    error: what the last rounding has lost."""

    def __init__(self, wire: WireFormat, size: int, exact: int) -> None:
        self._wire = wire
        self._num_rounded = size - exact
        self.num_bytes = wire.num_bytes(self._num_rounded) + 4 * exact
        self.error = torch.zeros(self._num_rounded)

    def encode(self, part: Tensor, *, reads_back: bool) -> Tensor:
        """Return the bytes to send. reads_back: replace the part by the values that the receivers get."""
        payload = torch.empty(self.num_bytes, dtype=torch.uint8)
        code = payload[: self._wire.num_bytes(self._num_rounded)]
        wanted = self.error.add_(part[: self._num_rounded])
        self._wire.encode(wanted, code)
        sent = torch.empty_like(wanted)
        self._decode(code, sent)
        wanted.sub_(sent)
        if reads_back:
            part[: self._num_rounded] = sent
        payload[code.numel() :] = part[self._num_rounded :].contiguous().view(torch.uint8)
        return payload

    def decode(self, payload: Tensor, part: Tensor) -> None:
        """Write the values of a received payload into `part`. Raises ValueError if they are invalid."""
        code, exact = payload.split([self._wire.num_bytes(self._num_rounded), 4 * (part.numel() - self._num_rounded)])  # type: ignore[no-untyped-call]
        if not self._wire.is_valid(code, self._num_rounded):
            raise ValueError("invalid vector")
        self._decode(code, part[: self._num_rounded])
        part[self._num_rounded :] = exact.clone().view(torch.float32)

    def _decode(self, code: Tensor, out: Tensor) -> None:
        for start, stop in pieces(out.numel()):
            self._wire.decode_piece(code, start, out[start:stop])


class VectorSum:
    """Adds up the large vectors of one machine with those of the others. slot: the number of this machine."""

    def __init__(self, slot: int, transport: Transport) -> None:
        self._slot = slot
        self._transport = transport
        self._total = torch.zeros(0)
        self._sending: Mapping[int, ExchangeHandle] = {}  # exchanges with machines that only receive the sum
        self._rounded: dict[tuple[int, int, int], Rounded] = {}  # for each part that is sent
        self._kind: object = None  # of the last exchanges
        self._seconds: deque[float] = deque(maxlen=NUM_LAST)  # how long they have taken

    async def add_up(self, close: Close, vector: Tensor | None) -> tuple[Tensor | None, int | None]:
        """Return (the mean of the vectors of all machines, None), or (None, a machine with which an exchange failed).

        vector: that of this machine; None if it only receives the mean. The result is valid until the next call."""
        if self._sending:  # a late machine may still receive the last sum from this memory
            await wait_for(self._sending, LATE_SECONDS)
        size, owners = close.size[0], close.owners
        if self._total.numel() < size:
            self._total = torch.empty(size)
        total = self._total[:size]
        parts = dict(zip(owners, total.tensor_split(len(owners)), strict=True))
        try:
            lost = None
            if self._slot in parts:
                assert vector is not None
                lost = await self._reduce(close, vector, parts)
            if lost is None:
                lost = await self._distribute(close, parts)
        except ValueError:  # a vector was invalid, or an exchange of a later step has begun
            lost = self._slot
        return (total, None) if lost is None else (None, lost)

    async def _reduce(self, close: Close, vector: Tensor, parts: Mapping[int, Tensor]) -> int | None:
        """Compute the mean of this machine's part."""
        own = dict(zip(parts, vector.tensor_split(len(parts)), strict=True))
        others = [owner for owner in parts if owner != self._slot]
        send = {j: await self._encode(close, 0, j, own[j]) for j in others}
        payloads = {j: self._buffer(close, self._slot, parts[self._slot]) for j in others}
        lost = await self._exchange(close, 0, send, payloads)
        if lost is None:
            vectors = {
                j: await self._decode(close, self._slot, payload, torch.empty_like(own[self._slot]))
                for j, payload in payloads.items()
            }
            weights = {owner: close.weights[owner] for owner in parts}
            vectors[self._slot] = own[self._slot]
            await asyncio.to_thread(weighted_mean, vectors, weights, parts[self._slot])
        return lost

    async def _distribute(self, close: Close, parts: Mapping[int, Tensor]) -> int | None:
        """Send the mean of this machine's part to all others, and receive the other parts."""
        send: dict[int, Tensor] = {}
        if self._slot in parts:
            payload = await self._encode(close, 1, self._slot, parts[self._slot])
            send = {j: payload for j in (*close.weights, *close.receivers) if j != self._slot}
        payloads = {j: self._buffer(close, j, part) for j, part in parts.items() if j != self._slot}
        lost = await self._exchange(close, 1, send, payloads)
        if lost is None:
            for j, payload in payloads.items():
                await self._decode(close, j, payload, parts[j])
        return lost

    # formats

    def _format(self, close: Close, phase: int, owner: int, size: int) -> Rounded | None:
        """Return how the part of this owner is sent; None: as it is."""
        if close.wire == "fp32":
            return None
        is_last = owner == close.owners[-1]
        exact = min(close.size[1], size) if is_last else 0
        key = phase, owner, size
        if key not in self._rounded:
            if len(self._rounded) > 2 * len(close.owners) + 2:
                self._rounded.clear()  # the machines have changed
            self._rounded[key] = Rounded(wire_format(WireDtype.parse(close.wire)), size, exact)
        return self._rounded[key]

    async def _encode(self, close: Close, phase: int, owner: int, part: Tensor) -> Tensor:
        rounded = self._format(close, phase, owner, part.numel())
        return part if rounded is None else await asyncio.to_thread(rounded.encode, part, reads_back=phase == 1)

    def _buffer(self, close: Close, owner: int, part: Tensor) -> Tensor:
        """Return memory for the payload of a part. The mean can be received directly into the result."""
        rounded = self._format(close, 1, owner, part.numel())
        if rounded is not None:
            return torch.empty(rounded.num_bytes, dtype=torch.uint8)
        return torch.empty_like(part) if owner == self._slot else part

    async def _decode(self, close: Close, owner: int, payload: Tensor, part: Tensor) -> Tensor:
        """Return the vector in a payload. `part` is memory for it, which is used if the payload has another format."""
        rounded = self._format(close, 1, owner, part.numel())
        if rounded is None:
            return payload
        await asyncio.to_thread(rounded.decode, payload, part)
        return part

    # exchanges

    async def _exchange(
        self, close: Close, phase: int, send: Mapping[int, Tensor], receive: Mapping[int, Tensor]
    ) -> int | None:
        key = ExchangeKey(close.step + 1, 2 * close.attempt + phase)
        handles = {
            j: self._transport.exchange(j, key, send.get(j), receive.get(j), atomic=False)
            for j in sorted({*send, *receive})
        }
        self._sending = {j: handle for j, handle in handles.items() if j not in receive}
        awaited, limit = {j: handles[j] for j in receive}, time_limit(4 * close.size[0])
        if self._slot not in close.owners:  # it waits for both exchanges of the others, and nobody waits for it
            return await wait_for(awaited, limit)
        if (kind := (close.size, close.wire, close.owners)) != self._kind:
            self._kind = kind
            self._seconds.clear()
        if len(self._seconds) > phase:
            limit = min(max(PATIENCE * max(self._seconds), MIN_SECONDS), limit)
        clock = asyncio.get_running_loop().time
        began = clock()
        lost = await wait_for(awaited, limit)
        self._seconds.append(clock() - began)
        return lost


def time_limit(num_bytes: int) -> float:
    """Return after how many seconds a transfer of so many bytes is given up."""
    return EXCHANGE_SECONDS + num_bytes / SLOWEST_BYTES


async def wait_for(handles: Mapping[int, ExchangeHandle], seconds: float) -> int | None:
    """Wait until these exchanges have ended. Return a machine with which one failed, or None. Cancel them after so many seconds."""
    waiting = [handle.outcome for handle in handles.values()]
    if waiting:
        unfinished: Collection[object] = waiting
        try:
            _, unfinished = await asyncio.wait(waiting, timeout=seconds)
        finally:
            if unfinished:  # nothing may write to their memory any more
                for handle in handles.values():
                    handle.cancel(LossReason.DEADLINE)
                await asyncio.wait(waiting)
    return next((j for j, handle in handles.items() if handle.outcome.result().lost is not None), None)
