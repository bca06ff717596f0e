"""Performs the default engine's large all-reduces, hierarchically.

The daemon first reduces the vectors of its own scripts (host_sum.py). The node leader then all-reduces the result with the other
hosts (allreduce/vector_sum.py).

A script that streams its vector gets each range of the result as soon as it is ready. Otherwise the result is buffered until the script
requests it.
"""

import asyncio
from collections.abc import Callable, Mapping
from concurrent.futures import Executor, Future
from functools import partial
from typing import Final

import torch
from torch import Tensor

from grapevine.allreduce.decision import AllReducePlan
from grapevine.allreduce.vector_sum import MIN_LATE_SECONDS, VectorAllReduce, time_limit
from grapevine.scripts.forward.daemon.host_sum import DECISION_SECONDS, INLINE, HostReduce, ReduceFailed
from grapevine.scripts.forward.protocol.local_messages import FAILED, StreamProgress
from grapevine.scripts.forward.protocol.messages import Position, Route
from grapevine.scripts.forward.protocol.routes import between_node_leaders, role_of, senders_of
from grapevine.transport.base import ExchangeKey, Transport

#: The limit for buffered results, although one result is always kept. A script that misses a result copies another peer's state.
MAX_KEPT_BYTES: Final = 1 << 29
#: A node leader tracks this many all-reduces, because the other peers of its daemon can learn of them later.
MAX_SUMS: Final = 8
#: An all-reduce fails if it is still running this many seconds after a later one was scheduled.
OVERTAKEN_SECONDS: Final = 2.0
#: On a single host, the result is delivered in ranges of at most this many elements.
MAX_RANGE: Final = 1 << 21


class CallReducer:
    """Performs one peer's side of the large all-reduces, including the work of the node leader if it has that role.

    Args:
        slot: The peer's id.
        transport: The connections to other peers.
        neighbors: Returns the instances of all peers of this daemon, by id.
        writer: The single thread that writes large ranges to `memory`.
        report: Sends a progress message to the script.

    Attributes:
        memory: The buffer that the script shares with the daemon, as bytes.
        dtype: The type of the vector in that buffer.
    """

    def __init__(
        self,
        slot: int,
        transport: Transport,
        neighbors: Callable[[], Mapping[int, CallReducer]],
        writer: Executor,
        report: Callable[[StreamProgress], object],
    ) -> None:
        self.memory = torch.zeros(0, dtype=torch.uint8, device="cpu")
        self.dtype = torch.float32
        self._slot = slot
        self._transport = transport
        self._neighbors = neighbors
        self._writer = writer
        self._report = report
        self._remote = VectorAllReduce(slot, transport)
        self._lock = asyncio.Lock()  # a node leader's all-reduces use the same buffer
        self._contributors: set[int] = set()  # the contributors to the last all-reduce
        self._sums: dict[int, HostReduce] = {}  # the all-reduces that this peer leads, by serial number
        self._stream: HostReduce | None = None  # the all-reduce to which the script is streaming
        self._delivery: Future[object] | None = None  # the last write that was submitted to the thread
        self._buffered: dict[Position, tuple[Tensor, int]] = {}  # buffered results; the sum is tensor * factor
        self._total = torch.zeros(0, device="cpu")

    @property
    def _vector(self) -> Tensor:
        return self.memory[: len(self.memory) // 4 * 4].view(self.dtype)

    # on every peer

    def join(self, reduce_plan: AllReducePlan, route: Route) -> HostReduce | None:
        """Begin an all-reduce. Return the argument for `all_reduce`, or None if the daemon has nothing to do or can't take part."""
        role = role_of(self._slot, route, reduce_plan)
        size = reduce_plan.size[0]
        if role == "group":
            return None
        if self._stream is not None and self._stream.lacks(self._slot):  # the others have gone on without it
            self._stream.fail()
        host_sum = self._host_sum(reduce_plan, route)
        if host_sum is None or (self._slot in host_sum.senders and len(self._vector) < size):
            self.refuse(reduce_plan, route)
            if role:  # the script must get its role first
                asyncio.get_running_loop().call_soon(self._writer.submit, self._report, StreamProgress(FAILED))
            return None
        if role:
            self._join_stream(host_sum, size, has_vector=role != "member")
        else:
            host_sum.fill(self._slot, self._vector, size)
        return host_sum

    async def all_reduce(
        self, host_sum: HostReduce, position: Position, reduce_plan: AllReducePlan, route: Route
    ) -> None:
        """Run an all-reduce to its end, and buffer the result unless it was streamed. After a failure, there is no result."""
        role = role_of(self._slot, route, reduce_plan)
        size = reduce_plan.size[0]
        try:
            if route.node_leaders[self._slot] == self._slot:
                await self._run_as_node_leader(host_sum, reduce_plan, route)
            result = await asyncio.shield(host_sum.result)
        finally:
            if role or self._slot in (*host_sum.senders, route.node_leaders[self._slot]):
                host_sum.fail()
        buffered_bytes = sum(buffered.nbytes for buffered, _ in self._buffered.values())
        node_leader = self._neighbors().get(route.node_leaders[self._slot])
        # If the node leader no longer has this all-reduce, its buffer was already reused.
        is_valid = node_leader is None or node_leader._sums.get(reduce_plan.step) is host_sum
        has_room = not buffered_bytes or buffered_bytes + 4 * size <= MAX_KEPT_BYTES
        if result is not None and is_valid and not role and has_room:
            self._buffered[position] = result

    def _join_stream(self, host_sum: HostReduce, size: int, *, has_vector: bool) -> None:
        """Subscribe the script to the end of a streamed all-reduce and, with `has_vector`, to each range of the result."""
        self._stream = host_sum
        vector = self._vector

        def deliver(total: Tensor, part: slice, factor: int) -> None:
            _write(total[part], factor, vector[part])
            if part.stop < size:
                self._report(StreamProgress(part.stop))

        def listen(total: Tensor, part: slice, factor: int) -> None:
            if self._stream is host_sum:
                self._write_in_order(
                    len(host_sum.listeners) * (part.stop - part.start), partial(deliver, total, part, factor)
                )

        def end(result: asyncio.Future[tuple[Tensor, int] | None]) -> None:
            if self._stream is host_sum:
                self._stream = None
                if result.result() is None:  # the script must get its role first
                    self._writer.submit(self._report, StreamProgress(FAILED))
                else:
                    self._write_in_order(0, partial(self._report, StreamProgress(size)))

        if has_vector:
            host_sum.listeners.append(listen)
        host_sum.result.add_done_callback(end)

    def _write_in_order(self, num_elements: int, work: Callable[[], object]) -> None:
        """Run a write to the script after all earlier ones: inline if it is small and none is pending, otherwise on the thread."""
        if num_elements <= INLINE and (self._delivery is None or self._delivery.done()):
            work()
        else:
            self._delivery = self._writer.submit(work)

    def fill(self, progress: StreamProgress) -> None:
        """Handle the script's report that more of its vector is ready, or that it aborted the all-reduce."""
        if self._stream is not None and progress.stop == FAILED:
            self._stream.fail()
        elif self._stream is not None:
            self._stream.fill(self._slot, self._vector, progress.stop)

    def leave_stream(self) -> None:
        """Abort the current streamed all-reduce, because the script moved on or exited."""
        stream, self._stream = self._stream, None
        if stream is not None:
            stream.fail()

    def refuse(self, reduce_plan: AllReducePlan, route: Route) -> None:
        """Decline an all-reduce, so that peers that depend on this one fail immediately instead of timing out."""
        self._transport.advance(ExchangeKey(reduce_plan.step + 2, 0))
        is_needed = self._slot in reduce_plan.owners or route.node_leaders[self._slot] == self._slot
        if is_needed and (host_sum := self._host_sum(reduce_plan, route)) is not None:
            host_sum.fail()

    def _host_sum(self, reduce_plan: AllReducePlan, route: Route) -> HostReduce | None:
        """Return this host's local reduction for an all-reduce, creating it if needed. Return None if the node leader left."""
        if (node_leader := self._neighbors().get(route.node_leaders[self._slot])) is None:
            return None
        if reduce_plan.step not in node_leader._sums:
            grace = max(reduce_plan.grace, MIN_LATE_SECONDS) if route.is_streamed else DECISION_SECONDS
            node_leader._sums[reduce_plan.step] = host_sum = HostReduce(
                senders_of(node_leader._slot, route, reduce_plan), reduce_plan.size[0], grace
            )
            host_sum.on_failure = lambda: node_leader._transport.advance(ExchangeKey(reduce_plan.step + 2, 0))
            if len(node_leader._sums) > MAX_SUMS:
                del node_leader._sums[next(iter(node_leader._sums))]
        return node_leader._sums[reduce_plan.step]

    # on the node leader

    async def _run_as_node_leader(self, host_sum: HostReduce, reduce_plan: AllReducePlan, route: Route) -> None:
        """Reduce the vectors of this host, all-reduce them with any other hosts, and publish the result to the local peers."""
        size = reduce_plan.size[0]
        between = between_node_leaders(route, reduce_plan)
        host_sum.begin(time_limit(4 * size) + 10 * reduce_plan.grace)
        if self._lock.locked():
            # An earlier all-reduce may have failed elsewhere, or be waiting for a dropped peer. Don't wait for its long timeout.
            seconds = OVERTAKEN_SECONDS + reduce_plan.grace if self._contributors <= {*reduce_plan.owners} else 0.0
            asyncio.get_running_loop().call_later(
                seconds, self._transport.advance, ExchangeKey(reduce_plan.step + 1, 0)
            )
        async with self._lock:
            self._contributors = {*reduce_plan.owners}
            await self._recycle_buffer()
            try:
                if len(between.weights) + len(between.receivers) > 1:
                    await self._all_reduce_between_hosts(host_sum, between)
                    return
                total = self._memory_for(size)
                start = 0
                while start < size:
                    _, stop = await host_sum.all_reduce(start + 1, total, min(start + MAX_RANGE, size))
                    host_sum.publish(total, slice(start, stop), 1)
                    start = stop
                host_sum.end((total, 1))
            except ReduceFailed:
                host_sum.fail()

    async def _all_reduce_between_hosts(self, host_sum: HostReduce, between: AllReducePlan) -> None:
        """Stream this host's sum into the all-reduce between hosts. Raises ReduceFailed."""
        total = self._memory_for(between.size[0]) if len(host_sum.senders) > 1 else None
        factor = len(between.owners)

        async def local_sum(stop: int) -> Tensor:
            return (await host_sum.all_reduce(stop, total))[0]

        mean, _ = await self._remote.stream(between, local_sum, lambda mean, part: host_sum.publish(mean, part, factor))
        if mean is None:
            raise ReduceFailed
        host_sum.end((mean, factor))

    async def _recycle_buffer(self) -> None:
        """Prepare the result buffer for reuse, which is faster than new memory. Replace it if a script still needs its contents."""
        await asyncio.sleep(0)  # lets the tasks that wait for the last result buffer it first
        neighbors = list(self._neighbors().values())
        for delivery in [each._delivery for each in neighbors]:
            if delivery is not None and not delivery.done():
                await asyncio.wait([asyncio.wrap_future(delivery)])
        self._sums = {number: each for number, each in self._sums.items() if not each.result.done()}
        if any(each._buffered for each in neighbors):
            self._total = torch.zeros(0, device="cpu")
            self._remote.release()

    def _memory_for(self, size: int) -> Tensor:
        if len(self._total) < size:
            self._total = torch.empty(size, device="cpu")
        return self._total[:size]

    # buffered results

    def has(self, position: Position) -> bool:
        """Return whether a result for this position is buffered and fits into the script's vector."""
        return position in self._buffered and len(self._buffered[position][0]) <= len(self._vector)

    def deliver(self, position: Position, reply: Callable[[], object], *, is_short: bool) -> None:
        """Write a buffered result to the waiting script's vector, and then call `reply`. With `is_short`, the reply can't block."""
        total, factor = self._buffered[position]
        self._write_in_order(len(total), partial(_write, total, factor, self._vector[: len(total)]))
        if is_short:
            self._write_in_order(0, reply)
        else:
            self._writer.submit(reply)

    def forget_before(self, position: Position) -> None:
        self._buffered = {at: buffered for at, buffered in self._buffered.items() if at >= position}


def _write(total: Tensor, factor: int, vector: Tensor) -> None:
    if factor == 1:
        vector.copy_(total)
    else:
        torch.mul(total, factor, out=vector)
