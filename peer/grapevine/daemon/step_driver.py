"""Runs the loader-sharding protocol (shared_batch) on one peer, connecting it to the network and the training loop.

Small gradients are sent inside protocol messages. Large ones use the all-reduce in allreduce/vector_sum.py.
"""

import asyncio
import logging
from collections.abc import Callable, Coroutine
from typing import Any, Final, Protocol

from torch import Tensor

from grapevine.allreduce.decision import AllReducePlan, weighted_mean
from grapevine.allreduce.factor_sum import LowRankAllReduce, Project
from grapevine.allreduce.low_rank import compressed_bytes
from grapevine.allreduce.vector_sum import VectorAllReduce, time_limit, wait_for
from grapevine.balancing.pace import SpeedupMeter, slow_link_fix
from grapevine.daemon.control_links import ControlLinks, Handlers, Progress
from grapevine.daemon.watches.link_watch import longest_round_trip
from grapevine.shared_batch.events import Begin, Copy, Donate, Failed, Result, StepEvent, Transfer
from grapevine.shared_batch.leader import SMALL_BYTES
from grapevine.shared_batch.leading.roster import OTHER_MODEL
from grapevine.shared_batch.messages import Done, Gradient, Message, Offer, Origin, decode, encode
from grapevine.shared_batch.rules import MAX_MISSED
from grapevine.shared_batch.steps import Steps
from grapevine.system.stopping import SLOW_DISK_BYTES
from grapevine.transport.base import ExchangeKey, Transport

log = logging.getLogger("grapevine.peer")

#: The exchange phase for state transfers. It sorts after all gradient exchanges of the same step.
STATE_PHASE: Final = 1 << 30
#: The final state is sent after the exchanges of all steps.
FINAL_STATE: Final = Origin(1 << 52)
SEND_STATE: Final = "send the state"
#: The transfer of a state fails after this many seconds without progress.
STALLED_SECONDS: Final = 300.0
#: A state with Adam's moments has this many bytes for each element of the gradient.
STATE_BYTES: Final = 12
#: How long a finished peer waits for others that need its final state, and the polling interval, in seconds. It also waits for the
#: duration of MAX_MISSED of its own passes, because a straggler first has to finish its pass.
FINAL_SECONDS: Final = 60.0
FINAL_PAUSE_SECONDS: Final = 0.02


class Loop(Protocol):
    """The training loop of this peer: that of a script (`LoopLink`), or that of a task (`TaskSteps`)."""

    def handle(self, event: StepEvent) -> None:
        """Handle an event for which the loop waits. If other peers need the state of the loop, call `StepDriver.saved`."""

    async def allocate(self, num_bytes: int) -> Tensor:
        """Return memory for the state of another peer. The loop loads it at the next event `Load`."""


class StepDriver:
    """Does the I/O for one peer's synchronous training steps. All methods run on the event loop.

    Args:
        loop: The training loop.
        neighbors: Other peers of the same run in this process, which need no network.
        on_change: Called after each step.
        project: Asks a script for the second PowerSGD factor (`LoopLink.project`); None for a task.

    Attributes:
        pace: The measured speed of the steps.
        small_bytes: Gradients up to this size are sent to the leader.
        num_elements: The size of the largest gradient, from which the time to save a state is estimated.
    """

    def __init__(
        self,
        steps: Steps,
        transport: Transport,
        loop: Loop,
        neighbors: dict[int, StepDriver],
        on_change: Callable[[], object] = lambda: None,
        project: Project | None = None,
    ) -> None:
        self.steps = steps
        self.pace = SpeedupMeter(fix=slow_link_fix(steps.ratio))
        self.small_bytes = SMALL_BYTES
        self.num_elements = 0
        self.has_quantized = False  # whether any vector was quantized to int8
        self._asked: tuple[float, Gradient, int] | None = None  # (time, gradient, steps run alone before it)
        self._transport = transport
        self._loop = loop
        self._neighbors = neighbors
        self._on_change = on_change
        self._events = asyncio.get_running_loop()
        self._timer: asyncio.TimerHandle | None = None
        self._tasks: set[asyncio.Task[None]] = set()
        self._vector: Tensor | None = None  # the gradient of the loop while it waits
        self._vectors = VectorAllReduce(steps.slot, transport)
        self._factors = LowRankAllReduce(steps.slot, transport, steps.ratio, project)
        self._summing = asyncio.Lock()  # all all-reduces use the same memory
        self._donates_to: tuple[int, ...] = ()
        self._state_of = Origin()  # which state the loop saves next
        self._offers: dict[int, Offer] = {}
        self._offered = asyncio.Event()
        self._copying: asyncio.Task[None] | None = None
        self._adding: tuple[int, asyncio.Task[None]] | None = None  # the step of the last all-reduce
        self._mean: tuple[AllReducePlan, asyncio.Future[Tensor]] | None = None
        self._is_closed = False
        neighbors[steps.slot] = self

    @property
    def now(self) -> float:
        return self._events.time()

    def attach(self, control: ControlLinks) -> None:
        """Receive the messages without a prefix and the link events of a peer."""
        control.register(b"", Handlers(self.receive, self.link_up, self.link_down, self.close))

    def progress(self) -> Progress:
        steps = self.steps
        parts = {} if steps.plan is None else {peer: part.size for peer, part in steps.plan.parts.items()}
        return Progress(steps.num_steps, parts, self.pace.gain, self.limit)

    def close(self) -> None:
        """Run no more steps."""
        self._is_closed = True
        self._neighbors.pop(self.steps.slot, None)
        if self._timer is not None:
            self._timer.cancel()
        for task in self._tasks:
            task.cancel()

    def limit(self) -> tuple[str, str]:
        """Return the bottleneck that limits the speedup, if the speedup is poor."""
        self.pace.num_gone = max(self.pace.num_peers - 1 - len(self.steps.links), 0)
        return self.pace.limit()

    # events of the loop

    def begin(
        self, after: str, origin: Origin | None = None, whole_seconds: float = 0.0, num_elements: int = 0
    ) -> None:
        """Join the training once the loop has a model. The arguments are passed to `Steps.begin`."""
        self.num_elements = max(self.num_elements, num_elements)
        self.steps.begin(self.now, after, origin, whole_seconds, num_elements)
        if whole_seconds:
            self.pace.whole_seconds.append(whole_seconds)
        self._handle()

    def add(self, gradient: Gradient, vector: Tensor) -> None:
        """Submit the loop's gradient for the all-reduce.

        Args:
            vector: Must not change before the event `Result`. Unless it is small or another peer takes part, it is not copied, and is
                itself the vector of the result.
        """
        self._vector, self.num_elements = vector, max(self.num_elements, vector.numel())
        self._asked = self.now, gradient, gradient.step - self.steps.next_step
        is_small = vector.is_cpu and vector.nbytes <= self.small_bytes
        is_small &= not (gradient.about.shapes and self._factors.project)
        self.steps.add(gradient._replace(vector=vector) if is_small else gradient, self.now)
        self._handle()

    def may_change(self, mean: Tensor) -> bool:
        """Return whether the loop may change the vector of a `Result` until its next `add`, because nothing else uses its memory."""
        return self._vectors.is_done_with(mean)

    def expect(self, num_peers: int) -> None:
        """Delay the first step until this many peers have joined."""
        self.steps.start_with(num_peers)
        self._tick()

    def saved(self, state: Tensor) -> None:
        """Send the state of the loop, as bytes, to the peers that need it."""
        peers, self._donates_to = self._donates_to, ()
        self._spawn(self._send_state(state, peers, self._state_of), SEND_STATE)

    def end(self) -> None:
        """Called when the loop ends normally."""
        self.steps.end(self.now)
        self._handle()

    async def wait_until_needless(self) -> None:
        """Wait until no other peer needs this peer's final state, or until a deadline. A running transfer has its own deadline."""
        until = self.now + FINAL_SECONDS + (0.0 if self._asked is None else MAX_MISSED * self._asked[1].seconds)
        while self.steps.is_needed and (self.now < until or self._sending):  # noqa: ASYNC110
            await asyncio.sleep(FINAL_PAUSE_SECONDS)
        if self._sending and not self.steps.has_ended:  # a peer that has just joined continues with this state
            await asyncio.wait(self._sending)

    @property
    def _sending(self) -> list[asyncio.Task[None]]:
        return [task for task in self._tasks if task.get_name() == SEND_STATE]

    # events of the links

    def link_up(self, peer: int) -> None:
        self.steps.link_up(peer, self.now)
        self._handle()

    def link_down(self, peer: int) -> None:
        self.steps.link_down(peer, self.now)
        self._handle()

    def receive(self, peer: int, data: bytes) -> str:
        """Handle a message of another peer. Return "" if it is valid, otherwise what is wrong with it."""
        message = decode(data)
        if message is None:
            return "it sent an invalid message"
        self.receive_message(peer, message)
        return ""

    def receive_message(self, peer: int, message: Message) -> None:
        if isinstance(message, Offer):
            self._receive_offer(peer, message)
        else:
            self.steps.receive(peer, message, self.now)
            self._handle()

    def _tick(self) -> None:
        self.steps.tick(self.now)
        self._handle()

    # actions

    def _handle(self) -> None:
        """Send the protocol's pending messages and handle its events."""
        if self._is_closed:
            return
        self.steps.drain(self._send, self._execute)
        if self._timer is not None:
            self._timer.cancel()
        when = self.steps.next_at()
        self._timer = None if when is None else self._events.call_at(when, self._tick)

    def _send(self, peer: int, message: Message) -> None:
        if (neighbor := self._neighbors.get(peer)) is not None:
            self._events.call_soon(neighbor.receive_message, self.steps.slot, message)
        else:
            self._transport.send(peer, encode(message))

    def _execute(self, event: StepEvent) -> None:
        match event:
            case Transfer(close):
                if self._adding is not None and self._adding[0] == close.step:
                    self._adding[1].cancel()  # a peer was lost, so the other ones may not answer in this attempt
                self._adding = close.step, self._spawn(self._sum(close), "all-reduce gradients")
                return
            case Copy():
                if self._copying is not None:
                    self._copying.cancel()  # the state that it waits for is too old now
                self._copying = self._spawn(self._copy(event), "copy the state")
                return
            case Begin(donates_to):
                self._donates_to, self._state_of = donates_to, Origin()
            case Result(done) if not self._fits(done.vector):
                event = Failed(OTHER_MODEL)
            case Result(done):
                self._donates_to, self._state_of = done.donates_to, done.after
                self._measure(done)
                self._on_change()
            case Donate(to):
                self._donates_to, self._state_of = (*self._donates_to, to), FINAL_STATE
        if not isinstance(event, Result) or event.done.plan is not None:
            self.pace.use(self.steps.share)
        self._loop.handle(event)

    def _fits(self, mean: Tensor | None) -> bool:
        return mean is None or self._vector is None or mean.numel() == self._vector.numel()

    def _measure(self, done: Done) -> None:
        assert self._asked is not None
        asked_at, own, num_alone = self._asked
        num_bytes = 0 if done.vector is None else done.vector.nbytes
        if num_bytes and own.about.shapes:
            num_bytes = compressed_bytes(own.about.shapes, own.about.num_exact, self.steps.ratio)
        self.pace.round_trip = longest_round_trip(self._transport)
        waiting = (self.now - asked_at) / (1 + max(num_alone, 0))
        size = max(done.sum.weight, own.about.batch_size) if own.about.batch_size > 0 else 0.0
        self.pace.is_unshardable = own.about.has_own_batch and not self.pace.is_whole
        self.pace.add(waiting, own.samples, done.sum.weight, num_bytes, own.seconds, size=size)

    def _spawn(self, work: Coroutine[Any, Any, None], name: str) -> asyncio.Task[None]:
        task = asyncio.create_task(work, name=name)
        self._tasks.add(task)
        task.add_done_callback(self._ended)
        return task

    def _ended(self, task: asyncio.Task[None]) -> None:
        self._tasks.discard(task)
        if (
            not task.cancelled() and (error := task.exception()) is not None
        ):  # without its result, the loop would wait forever
            log.error("peer %d can't %s", self.steps.slot, task.get_name(), exc_info=error)
            self._loop.handle(Failed(f"the Grapevine daemon of this loop can't {task.get_name()}: {error}", False))

    # state transfer

    async def _send_state(self, state: Tensor, peers: tuple[int, ...], origin: Origin) -> None:
        for peer in peers:
            self._send(peer, Offer(origin.step, state.numel()))
        key = ExchangeKey(origin.step, STATE_PHASE)
        handles = {j: self._transport.exchange(j, key, state, None, atomic=False) for j in peers}
        await wait_for(handles, time_limit(len(peers) * state.numel()), STALLED_SECONDS)

    def _receive_offer(self, peer: int, offer: Offer) -> None:
        self._offers[peer] = offer
        self._offered.set()

    async def _copy(self, copy: Copy) -> None:
        """Receive the state of another peer for the loop."""
        try:
            # Nothing arrives while the donor saves its state.
            async with asyncio.timeout(time_limit(0) + STATE_BYTES * self.num_elements / SLOW_DISK_BYTES):
                offer = await self._wait_for_offer(copy)
            state = await self._loop.allocate(offer.num_bytes)
            key = ExchangeKey(offer.step, STATE_PHASE)
            handle = self._transport.exchange(copy.donor, key, None, state, atomic=False)
            seconds = min(time_limit(offer.num_bytes), STALLED_SECONDS)
            lost = await wait_for({copy.donor: handle}, seconds, STALLED_SECONDS)
        except (TimeoutError, OSError, ValueError) as error:
            log.warning(
                "peer %d can't copy the state of peer %d: %s", self.steps.slot, copy.donor, str(error) or "no answer"
            )
            lost = copy.donor
        self.steps.copied(lost is None, self.now)
        self._handle()

    async def _wait_for_offer(self, copy: Copy) -> Offer:
        """Wait until the other peer announces the wanted state."""
        while True:
            offer = self._offers.pop(copy.donor, None)
            if offer is not None and (copy.origin is None or offer.step == copy.origin.step):
                return offer
            self._offered.clear()
            await self._offered.wait()

    # large vectors

    async def _sum(self, close: AllReducePlan) -> None:
        """All-reduce a large gradient with the other peers, and report the outcome to the leader."""
        async with self._summing:
            peers, vector = {*close.weights, *close.receivers}, self._vector
            if vector is not None and not vector.is_cpu and self.steps.slot in close.owners and len(peers) > 1:
                vector = await asyncio.to_thread(vector.cpu)
            if len(peers) == 1:
                total, lost = vector, None
            elif close.shapes and self.steps.ratio:
                total, lost = await self._factors.all_reduce(close, vector)
            elif self._neighbors.keys() >= peers:
                lost = None
                # A peer that leaves must not cancel the all-reduce for the others.
                shared = self._neighbors[close.owners[0]].mean_of_neighbors(close)
                total = await asyncio.shield(shared)
            else:
                self.has_quantized |= close.wire != "fp32"
                total, lost = await self._vectors.all_reduce(close, vector)
            self.steps.transferred(close, total, lost, self.now)
            self._handle()

    def mean_of_neighbors(self, close: AllReducePlan) -> asyncio.Future[Tensor]:
        """Return the mean of the gradients of a step whose peers are all in this process. It is computed once for all of them."""
        if self._mean is None or self._mean[0] != close:
            weights = {owner: close.weights[owner] for owner in close.owners}
            vectors = {owner: vector for owner in weights if (vector := self._neighbors[owner]._vector) is not None}
            self._mean = close, asyncio.ensure_future(asyncio.to_thread(weighted_mean, vectors, weights))
        return self._mean[1]
