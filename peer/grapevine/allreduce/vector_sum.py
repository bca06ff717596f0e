"""A pipelined all-reduce of large vectors between peers: a direct reduce-scatter followed by an all-gather.

Each contributing peer owns one chunk of the vector. It receives that chunk from the others, and sends back the mean. A peer thus sends and
receives about twice the vector's size regardless of the cluster size, in two exchanges with each other peer.

The vector is split into segments. While one is in transit, the next is computed or quantized, and the previous one is reduced.
"""

import asyncio
import time
from collections import deque
from collections.abc import Awaitable, Callable, Collection, Mapping
from itertools import pairwise
from typing import Final, NamedTuple

import torch
from torch import Tensor

from grapevine.allreduce.decision import AllReducePlan, WireName, weighted_mean
from grapevine.allreduce.rounding import FINE_BLOCK, BFloat16Codec, FactorInt8Codec, Int8Codec
from grapevine.transport.base import ExchangeHandle, ExchangeKey, LossReason, Transport

#: An exchange times out after EXCHANGE_SECONDS, plus its transfer time at SLOWEST_BYTES per second.
EXCHANGE_SECONDS: Final = 60.0
SLOWEST_BYTES: Final = 1_000_000
#: Later exchanges with the same peers time out sooner. The expected wait is the longest of the last NUM_LAST all-reduces. An exchange may
#: exceed it by the same time again, by `AllReducePlan.grace`, or by the time of a TCP retransmission, whichever is longest.
NUM_LAST: Final = 10
MIN_LATE_SECONDS: Final = 0.25
#: How long stragglers have to receive a result, provided that this delays the next all-reduce by at most `AllReducePlan.grace`.
LATE_SECONDS: Final = 0.5
#: The target size of a pipeline segment. Segments are larger if there would be more than MAX_SEGMENTS.
SEGMENT_ELEMENTS: Final = 1 << 21
MAX_SEGMENTS: Final = 64
#: Smaller vectors are quantized and reduced on the event loop, because a thread would cost more than the work itself.
THREAD_ELEMENTS: Final = 1 << 18
#: Error-feedback state is kept for this many distinct vectors, for instance those of several optimizers.
MAX_KINDS: Final = 8

#: Returns this peer's vector once the elements before an index are ready. Raises ValueError if they never will be.
type AwaitInput = Callable[[int], Awaitable[Tensor]]
#: Called with the mean and its newly completed range. The all-reduce no longer reads that range of this peer's input.
type OnMean = Callable[[Tensor, slice], object]


class _Segment:
    """One pipeline segment of the vector, split into a chunk for each owner.

    Args:
        span: The segment's range in the vector.
        owners: The peers that each reduce a chunk.
        exact_from: The index from which elements are never quantized to int8.
        wire: The wire format.
    """

    def __init__(self, span: slice, owners: list[int], exact_from: int, wire: WireName) -> None:
        self.span = span
        self.parts = dict(zip(owners, _split(span, len(owners), wire), strict=True))
        self.quantizers: dict[int, BFloat16Codec | FactorInt8Codec | Int8Codec] = {}
        for owner, part in self.parts.items():
            size = part.stop - part.start
            num_exact = max(part.stop - max(exact_from, part.start), 0)
            if wire == "bf16":
                self.quantizers[owner] = BFloat16Codec(size)
            elif wire == "factors":
                self.quantizers[owner] = FactorInt8Codec(size, num_exact)
            elif wire != "fp32":
                self.quantizers[owner] = Int8Codec(size, num_exact)

    def encode(self, owner: int, vector: Tensor, *, decodes_in_place: bool = False) -> Tensor:
        """Return an owner's chunk of the vector in the wire format."""
        part = vector[self.parts[owner]]
        return self.quantizers[owner].encode(part, decodes_in_place=decodes_in_place) if self.quantizers else part

    def payload_for(self, owner: int, part: Tensor) -> Tensor:
        """Return a receive buffer for an owner's chunk. With float32, this is the destination `part` itself."""
        return (
            torch.empty(self.quantizers[owner].num_bytes, dtype=torch.uint8, device="cpu") if self.quantizers else part
        )

    def decode(self, owner: int, payload: Tensor, part: Tensor) -> Tensor:
        return self.quantizers[owner].decode(payload, part) if self.quantizers else payload


class _Exchanges(NamedTuple):
    """The pending receives for one segment and their buffers, by peer id."""

    handles: Mapping[int, ExchangeHandle]
    payloads: Mapping[int, Tensor]


class _VectorHistory:
    """The state that persists between all-reduces of the same vector: its codecs and its timing history.

    Attributes:
        waits: For each recent all-reduce, the longest wait in seconds and the number of owners.
        peers: The peers that were owners in a successful all-reduce.
    """

    def __init__(self) -> None:
        self.waits: deque[tuple[float, int]] = deque(maxlen=NUM_LAST)
        self.peers: set[int] = set()
        self._owners: list[int] = []
        self._segments: list[_Segment] = []

    def segments(self, close: AllReducePlan) -> list[_Segment]:
        """Return the pipeline segments. A change of owners rebuilds them, which resets the error feedback."""
        if close.owners != self._owners:
            size, num_exact = close.size
            self._owners = close.owners
            ranges = _split(slice(0, size), min(size // SEGMENT_ELEMENTS + 1, MAX_SEGMENTS), close.wire)
            self._segments = [_Segment(each, close.owners, size - num_exact, close.wire) for each in ranges]
        return self._segments

    def limit(self, close: AllReducePlan, slot: int) -> float:
        """Return this peer's timeout for an exchange, in seconds.

        A peer that only receives gets the full timeout: it has to wait for both phases, and it delays no other peer.
        """
        limit = time_limit(4 * close.size[0])
        if slot not in close.owners or not self.peers.issuperset(close.owners):
            return limit
        # With fewer owners, each has a larger chunk.
        longest = max(seconds * max(num_owners / len(close.owners), 1.0) for seconds, num_owners in self.waits)
        return min(longest + max(longest, close.grace, MIN_LATE_SECONDS), limit)


class _ExchangeFailed(Exception):
    """The exchange with the peer in `args[0]` failed."""


class VectorAllReduce:
    """Runs one peer's side of the all-reduce.

    Args:
        slot: This peer's id.
        transport: The connections to the other peers.
    """

    def __init__(self, slot: int, transport: Transport) -> None:
        self._slot = slot
        self._transport = transport
        self._total = torch.zeros(0, device="cpu")
        self._opened: list[tuple[ExchangeHandle, bool]] = []  # (exchange, whether it receives) of the last all-reduce
        self._working: asyncio.Future[Tensor] | None = None  # in a thread
        self._ended_at = 0.0  # when the last all-reduce ended
        self._histories: dict[object, _VectorHistory] = {}

    async def all_reduce(self, close: AllReducePlan, vector: Tensor | None) -> tuple[Tensor | None, int | None]:
        """Compute the weighted mean of the peers' vectors.

        Args:
            close: The participants, weights and wire format.
            vector: This peer's input, or None if it only receives the mean.

        Returns:
            (mean, None) on success, or (None, the id of a peer whose exchange failed). The mean is valid until the next call.
        """
        if self._slot in close.owners and (vector is None or vector.numel() != close.size[0]):
            return None, self._slot

        async def own(stop: int) -> Tensor:
            assert vector is not None
            return vector

        return await self.stream(close, own, lambda total, part: None)

    def is_done_with(self, mean: Tensor) -> bool:
        """Return whether a vector is the last result, and no peer is still receiving it."""
        return mean.data_ptr() == self._total.data_ptr() and all(handle.outcome.done() for handle, _ in self._opened)

    def release(self) -> None:
        """Hand the result buffer over to the caller, so that the next all-reduce does not overwrite it."""
        self._total = torch.zeros(0, device="cpu")

    async def stream(self, close: AllReducePlan, own: AwaitInput, on_mean: OnMean) -> tuple[Tensor | None, int | None]:
        """All-reduce a vector that is still being written.

        Args:
            close: The participants, weights and wire format.
            own: Returns this peer's vector once it is ready up to the given index.
            on_mean: Called for each completed range of the mean.

        Returns:
            (mean, None) on success, or (None, the id of a peer whose exchange failed).
        """
        if not close.owners or not 0 <= close.size[1] <= close.size[0]:
            return None, self._slot
        await self._finish_previous(close.grace)
        # A straggler's training loop may still be using the previous result.
        if self._total.numel() < close.size[0] or self._slot not in close.weights:
            self._total = torch.empty(close.size[0], device="cpu")
        total = self._total[: close.size[0]]
        kind = self._history_of(close)
        waits = [0.0]
        try:
            await self._run_pipeline(close, kind, own, on_mean, total, waits)
        except _ExchangeFailed as lost:
            return None, lost.args[0]
        except ValueError:  # a vector was invalid, or an exchange of a later step has begun
            return None, self._slot
        finally:
            self._ended_at = _now()
            if self._slot in close.owners:  # also after a failure, because the link may have become slower
                kind.waits.append((max(waits), len(close.owners)))
        if self._slot in close.owners:
            kind.peers.update(close.owners)
        return total, None

    async def _finish_previous(self, grace: float) -> None:
        """Wait until the buffers of the previous all-reduce are free. Stragglers may still be receiving its result.

        If it failed, its remaining exchanges are cancelled only now. Cancelling earlier would make other peers report this one as lost.
        """
        if self._working is not None and not self._working.done():
            await asyncio.wait([self._working])
        late_seconds = min(max(self._ended_at + LATE_SECONDS - _now(), 0.0), grace)
        for receives, seconds in ((True, 0.0), (False, late_seconds)):
            handles = [handle for handle, kind in self._opened if kind == receives and not handle.outcome.done()]
            await wait_for(dict(enumerate(handles)), seconds)
        self._opened.clear()

    async def _run_pipeline(
        self,
        close: AllReducePlan,
        kind: _VectorHistory,
        own: AwaitInput,
        on_mean: OnMean,
        total: Tensor,
        waits: list[float],
    ) -> None:
        """Write the mean into `total`, and add the duration of each wait to `waits`."""
        slot = self._slot
        segments = kind.segments(close)
        limit = kind.limit(close, slot)
        is_owner = slot in close.owners
        others = [j for j in close.owners if j != slot]

        async def received(exchanges: _Exchanges) -> Mapping[int, Tensor]:
            began = _now()
            try:
                lost = await wait_for(exchanges.handles, limit)
            finally:
                waits.append(_now() - began)
            if lost is not None:
                raise _ExchangeFailed(lost)
            return exchanges.payloads

        gradients = deque[_Exchanges]()
        means = deque[_Exchanges]()
        is_large = close.size[0] > THREAD_ELEMENTS
        is_quantized = is_large and close.wire != "fp32"
        vector = total
        # Turn i starts to scatter segment i, reduces segment i - 1, and finishes the all-gather of segment i - 2.
        for turn in range(len(segments) + 2):
            if is_owner and turn < len(segments):
                segment = segments[turn]
                vector = await own(segment.span.stop)
                send = {j: await self._work(segment.encode, j, vector, is_long=is_quantized) for j in others}
                receive = {j: segment.payload_for(slot, torch.empty_like(total[segment.parts[slot]])) for j in others}
                gradients.append(self._exchange(close, 2 * turn, send, receive))
            if 0 < turn <= len(segments):
                segment = segments[turn - 1]
                send = {}
                if is_owner:
                    payloads = await received(gradients.popleft())
                    mean = await self._work(
                        self._reduce_chunk, close, segment, payloads, vector, total, is_long=is_large
                    )
                    send = {j: mean for j in (*close.weights, *close.receivers) if j != slot}
                receive = {j: segment.payload_for(j, total[segment.parts[j]]) for j in others}
                means.append(self._exchange(close, 2 * turn + 1, send, receive))
            if turn > 1:
                segment = segments[turn - 2]
                for j, payload in (await received(means.popleft())).items():
                    await self._work(segment.decode, j, payload, total[segment.parts[j]], is_long=is_quantized)
                on_mean(total, segment.span)

    def _reduce_chunk(
        self, close: AllReducePlan, segment: _Segment, payloads: Mapping[int, Tensor], vector: Tensor, total: Tensor
    ) -> Tensor:
        """Reduce this peer's chunk of a segment into `total`, and return its payload for the all-gather."""
        slot = self._slot
        part = segment.parts[slot]
        vectors = {j: segment.decode(slot, payload, torch.empty_like(total[part])) for j, payload in payloads.items()}
        weighted_mean({**vectors, slot: vector[part].float()}, {j: close.weights[j] for j in close.owners}, total[part])
        return segment.encode(slot, total, decodes_in_place=True)

    def _history_of(self, close: AllReducePlan) -> _VectorHistory:
        if len(self._histories) > MAX_KINDS:
            self._histories.clear()
        return self._histories.setdefault((close.kind, close.size, close.wire), _VectorHistory())

    async def _work(self, function: Callable[..., Tensor], *args: object, is_long: bool = True) -> Tensor:
        """Call a function, in a thread if `is_long`. The thread outlives a cancellation, so the next all-reduce waits for it."""
        if not is_long:
            return function(*args)
        self._working = asyncio.ensure_future(asyncio.to_thread(function, *args))
        return await asyncio.shield(self._working)

    def _exchange(
        self, close: AllReducePlan, phase: int, send: Mapping[int, Tensor], receive: Mapping[int, Tensor]
    ) -> _Exchanges:
        """Start the sends and receives of one pipeline phase, and return the receives."""
        key = ExchangeKey(close.step + 1, 2 * (MAX_SEGMENTS + 1) * close.attempt + phase)
        handles = {}
        for j in sorted({*send, *receive}):
            handles[j] = self._transport.exchange(j, key, send.get(j), receive.get(j), atomic=False)
            self._opened.append((handles[j], j in receive))
        return _Exchanges({j: handles[j] for j in receive}, receive)


def _now() -> float:
    return asyncio.get_running_loop().time()


def _split(span: slice, count: int, wire: WireName) -> list[slice]:
    """Split a range into `count` nearly equal chunks. PowerSGD factors are split at quantization blocks."""
    unit = FINE_BLOCK if wire == "factors" else 1
    bounds = [span.start + (span.stop - span.start) * i // count // unit * unit for i in range(count)]
    return [slice(*pair) for pair in pairwise([*bounds, span.stop])]


def time_limit(num_bytes: int) -> float:
    """Return the timeout in seconds for a transfer of this size."""
    return EXCHANGE_SECONDS + num_bytes / SLOWEST_BYTES


async def wait_for(handles: Mapping[int, ExchangeHandle], seconds: float, stalled: float = 0.0) -> int | None:
    """Wait for these exchanges, and cancel them after `seconds`. Return the id of a peer whose exchange failed, or None.

    Args:
        stalled: They continue beyond that time until none has made progress for this many seconds.
    """
    waiting = [handle.outcome for handle in handles.values()]
    if waiting:
        unfinished: Collection[object] = waiting
        try:
            _, unfinished = await asyncio.wait(waiting, timeout=seconds)
            while unfinished and stalled:
                idle = time.monotonic() - max(handle.progress_at for handle in handles.values())
                if idle >= stalled:
                    break
                _, unfinished = await asyncio.wait(waiting, timeout=max(stalled - idle, MIN_LATE_SECONDS))
        finally:
            if unfinished:  # nothing may write to their memory any more
                for handle in handles.values():
                    handle.cancel(LossReason.DEADLINE)
                await asyncio.wait(waiting)
    return next((j for j, handle in handles.items() if handle.outcome.result().lost is not None), None)
