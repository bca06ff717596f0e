"""Runs the rounds of a real peer.
It executes the actions of the `RoundInterpreter` (gossip/interpreter.py) with the trainer and the transport.

The clock of the rounds is `time.monotonic`. That of uvloop does not advance during a callback, and its unit is a millisecond.
"""

import asyncio
import logging
import time
from collections.abc import Awaitable, Callable
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from typing import Any, Final

import torch
from torch import Tensor

from grapevine.daemon.control_links import Change, ControlLinks
from grapevine.daemon.exchanging import LinkCarrier, LinkExchange
from grapevine.daemon.parts import Parts
from grapevine.gossip.actions import (
    Action,
    Advance,
    CatchUp,
    CloseBatch,
    Compute,
    FinishChunk,
    OpenBatch,
    Stopped,
    Superseded,
    WaitForChange,
    WaitForExchanges,
)
from grapevine.gossip.core.algorithm import RoundBroken, Update
from grapevine.gossip.core.effects import (
    AllReduceGradient,
    ComputeShard,
    Effect,
    Inbox,
    Publish,
)
from grapevine.gossip.core.round import RoundReport, advance
from grapevine.gossip.ending import is_hung
from grapevine.gossip.interpreter import RoundInterpreter, RoundSettings
from grapevine.gossip.round_closing.policies import AllSites
from grapevine.members.digest import MAX_SHARES
from grapevine.monitoring.report.totals import Totals
from grapevine.system.logs import event
from grapevine.system.torch_internals import version_of
from grapevine.training.devices import CPU, ModelLock
from grapevine.transport.base import ExchangeKey

log = logging.getLogger("grapevine.peer")


#: An operation runs on the event loop if it reads at most this many elements. That takes less time than passing it to another thread.
INLINE: Final = 1 << 18
#: Shorter waits for other peers are not shown on the web page, because every round has some.
SHOWN_WAIT_SECONDS: Final = 1.0
#: An algorithm that overlaps with the trainer waits at most this long until the trainer has copied the model.
START_SECONDS: Final = 1.0


@dataclass(slots=True)
class Master:
    """The main copy of the model, which the updates of the algorithm change.

    Attributes:
        lock: Hold it to use the algorithm, or to read the model from another thread.
        rounds: The number of rounds that were applied to `params` [d].
    """

    params: Tensor
    lock: ModelLock
    rounds: int = 0


class RoundRunner:
    """Runs the rounds of one peer in sequence. Implements `Driver` for the `RoundInterpreter` in `interpreter`.

    Args:
        delegate: Executes the actions that need more than the trainer and the transport: `CatchUp`, and those of a shared batch.

    Attributes:
        totals: Statistics of the finished rounds.
        exchanges: Statistics of the finished exchanges.
    """

    def __init__(
        self,
        parts: Parts,
        control: ControlLinks,
        settings: RoundSettings,
        delegate: Callable[[Action], Awaitable[object]],
    ) -> None:
        algorithm, state = parts.algorithm, parts.algorithm.state
        self.carrier = LinkCarrier(control, self._on_exchange_changed)
        self.interpreter = RoundInterpreter(
            algorithm, parts.schedule, control.coordination, self, self.carrier, settings
        )
        self.totals = Totals(parts.trainer.quota_chunks)
        self.exchanges = self.carrier.totals
        self.exchanges.waited = self.interpreter.waits.waited
        self.master = Master(state.params, ModelLock(state.params.device))
        self.num_parameters = state.num_parameters
        self._algorithm = algorithm
        self._schedule = parts.schedule
        self._trainer = parts.trainer
        self._control = control
        self._delegate = delegate
        self._loop = asyncio.get_running_loop()
        self._exchanges_changed = Change()
        self._is_small = state.params.is_cpu and state.params.numel() <= INLINE // state.wire.work
        self._step_lock = parts.step_lock
        self._num_queued = 0  # of the calls on the math thread
        self._math_thread = ThreadPoolExecutor(1, thread_name_prefix="grapevine-math")
        self._math_calls, self._is_in_math = 0, False
        self._view_timer: asyncio.TimerHandle | None = None
        self._num_advances = 0  # of the algorithm in the current round
        self._versions_before: list[int] = []
        self._is_batch_cut = False
        self._excuses_hung = isinstance(parts.closing, AllSites)
        self._has_span = False  # whether the span of the current round has begun

    @property
    def is_state_whole(self) -> bool:
        """Whether the algorithm has not begun its update, so that a snapshot is valid even if the current round is cancelled."""
        if self.interpreter.views or self._algorithm.broadcast or self._algorithm.shares_batches:
            return True
        return not self._num_advances or (self._num_advances == 1 and self._versions() == self._versions_before)

    def _versions(self) -> list[int]:
        """Return numbers that change with the algorithm's vectors."""
        saved = [getattr(self._algorithm, name) for name in self._algorithm.saved_attributes]
        return [id(each) + version_of(each) for each in (self.master.params, *saved) if isinstance(each, Tensor)]

    def request_stop(self) -> None:
        """Cancel the current round as soon as possible. `run_round` then raises Stopped."""
        self.interpreter.waits.is_stopping = True
        self._exchanges_changed.set()
        self._control.state_changed.set()

    def cut_batch(self) -> None:
        """Let the last round end with the gradients that the trainer has finished so far."""
        self._is_batch_cut = True
        self._control.state_changed.set()

    def close(self) -> None:
        self._math_thread.shutdown()
        if self._view_timer is not None:
            self._view_timer.cancel()

    async def off_loop[T](self, work: Callable[[], T]) -> T:
        """Run a function on the math thread, so that it does not block the event loop.

        With small vectors, run it directly, unless an optimizer step might have to wait for `Parts.step_lock`.
        """
        if self._is_small and not (self._num_queued or self._is_in_math):
            if self._step_lock is None:
                return work()
            if self._step_lock.acquire(0):
                try:
                    return work()
                finally:
                    self._step_lock.release()
        return await self.on_math_thread(work)

    async def on_math_thread[T](self, work: Callable[[], T]) -> T:
        """Like `off_loop`, for a function that may take long with any model."""
        self._num_queued += 1
        try:
            return await self._loop.run_in_executor(self._math_thread, self._tracked, work)
        finally:
            self._num_queued -= 1

    def current_work(self) -> int | None:
        """Return a number that changes with each function on the math thread, such as an optimizer step, or None if none runs."""
        return self._math_calls if self._is_in_math else None

    def _tracked[T](self, work: Callable[[], T]) -> T:
        self._math_calls, self._is_in_math = self._math_calls + 1, True
        try:
            return work()
        finally:
            self._is_in_math = False

    def free_memory(self) -> None:
        """Let the algorithm free the memory of received broadcast messages, unless another thread uses the algorithm."""
        if self.master.lock.mutex.acquire(blocking=False):
            try:
                self._algorithm.free_memory()
            finally:
                self.master.lock.mutex.release()

    def read(self, place: slice = slice(0, None)) -> Tensor:
        """Return a copy of a slice of the model, as the run validates and saves it. Hold the lock while rounds may continue."""
        return self._algorithm.state.evaluated(self.master.params[place].to(CPU, copy=True), place.start)

    async def snapshot(self) -> tuple[int, Tensor]:
        """Return the number of finished rounds, and a copy [d] of the model after them, as from `read`."""

        def copy() -> tuple[int, Tensor]:
            with self.master.lock:
                return self.master.rounds, self.read()

        return await self.off_loop(copy)

    async def resume(self, round: int, state: tuple[int, Tensor] | None = None) -> None:
        """Continue the training at the start of this round, for instance with the state of a checkpoint or of another peer.

        Args:
            state: (the number of samples in all updates of the cluster so far, the model [d]). None: keep the current state.
        """

        def take_over() -> None:
            with self.master.lock:
                self.master.rounds = round
                if state is not None:
                    samples_clock, vector = state
                    self._algorithm.state.continue_from(round, samples_clock)
                    self._algorithm.continue_with(vector)

        if state is not None:
            self.interpreter.carried.cancel_all()
        if self._control.broadcast_links is None:
            await self.off_loop(take_over)
        else:  # on the event loop, because messages of the broadcast also change the model there
            take_over()
            self._control.broadcast_links.flush()
        neighbors = self._schedule.links(round, self._control.peer)
        is_worker = any(map(self._algorithm.required_role, neighbors))
        # A parameter server without common rounds expects that each new process of a worker begins with round 0.
        if self._algorithm.has_rounds or not is_worker:
            self._control.round = round
        self.totals.first_round = round - self.totals.rounds

    def awaited_peers(self) -> dict[str, Any]:
        """Return the `Digest` fields that say for whom this peer is waiting and for how long. The dict is empty for a short wait."""
        peers, seconds = self.interpreter.waits.awaited(time.monotonic())
        if not peers or seconds < SHOWN_WAIT_SECONDS:
            return {}
        return {"waits_for": tuple(sorted(peers)[:MAX_SHARES]), "waits_seconds": seconds}

    async def run_round(self) -> RoundReport | None:
        """Run the next round and return its report. Return None if the other peers finished the round without this peer.

        Raises Stopped if the peer must stop, RoundBroken if the algorithm needs a peer that was lost, and Fatal."""
        interpreter, spans = self.interpreter, self._control.spans
        result: object = None
        self._has_span = False
        self._num_advances, self._versions_before = 0, self._versions()
        interpreter.begin()
        try:
            while not isinstance(action := interpreter.resume(time.monotonic(), result), RoundReport):
                result = await self._execute(action)
        except BaseException as error:
            interpreter.cancel_round(error)
            if isinstance(error, Superseded):
                return None
            if spans is not None and self._has_span and isinstance(error, Stopped | RoundBroken):
                spans.round_broken(error)
            raise
        self.totals.add(action)
        if self._control.ring_watch is not None:
            self._control.ring_watch.round_ends(action.round, action.timing.total)
        if spans is not None:
            spans.round_ends(action)
        return action

    # `Driver`

    def round_begins(self, round: int) -> None:
        if self._algorithm.has_rounds:
            self._control.transport.advance(ExchangeKey(round, 0))
        if self._control.spans is not None:
            self._control.spans.round_begins(round)
            self._has_span = True

    def is_batch_done(self) -> bool:
        coordination = self._control.coordination
        is_excused = self._excuses_hung and coordination.ahead >= 0 and is_hung(coordination.members.own)
        return self._trainer.quota_done or self._is_batch_cut or is_excused

    def num_started(self) -> int:
        return self._trainer.samples.started

    def computes_whole_batch(self) -> bool:
        return self._trainer.computes_whole_batch

    def revoke(self, num_samples: int, fate: str) -> None:
        self._trainer.revoke(num_samples, fate)

    def reset_optimizer(self) -> None:
        self._trainer.reset_optimizer()

    def typical_round_seconds(self) -> float:
        return self.totals.typical_round_seconds

    def update_view(self) -> None:
        """Advance the agreement on the ring's members. This also runs during computation, so that other peers need not wait."""
        views, control, now = self.interpreter.views, self._control, time.monotonic()
        if views is None:
            return
        if self._view_timer is not None:
            self._view_timer.cancel()
        before = views.view
        if (again_at := self.interpreter.update_view(now)) is not None:
            self._view_timer = self._loop.call_later(again_at - now, self.update_view)
        if self.interpreter.waits.is_sum_broken:
            self._exchanges_changed.set()
        if (view := views.view) is not None and view is not before:
            members = ", ".join(map(str, view.members))
            fields = event("view", epoch=view.epoch, members=list(view.members), round=control.round)
            log.info("peer %d: the members of the ring are now peers %s", control.peer, members, extra=fields)
        control.state_changed.set()

    # actions

    async def _execute(self, action: Action) -> object:
        """Execute an action of the `RoundInterpreter`, and return its result."""
        control, trainer, round = self._control, self._trainer, self._control.round
        match action:
            case Advance():
                return await self._advance(action)
            case WaitForExchanges():
                if self.interpreter.exchanger.pending:
                    await self._exchanges_changed.next(action.until - time.monotonic())
                return not self.interpreter.exchanger.pending
            case WaitForChange():
                await control.state_changed.next(action.until - time.monotonic())
            case OpenBatch(overlaps):
                await self.off_loop(lambda: self._open_batch(round, overlaps))
            case CloseBatch(reason):
                return await self.off_loop(lambda: trainer.close(round, reason))
            case FinishChunk(until):
                was_in_flight = trainer.hold()
                while trainer.in_flight and (left := until - time.monotonic()) > 0:
                    self.interpreter.waits.check_stop()
                    await control.state_changed.next(left)
                return was_in_flight
            case Compute(work):
                return await self.off_loop(lambda: self._locked(work))
            case Publish(message):
                assert control.broadcast_links is not None
                control.broadcast_links.publish(message)
                return Inbox({})
            case CatchUp() | ComputeShard() | AllReduceGradient():
                return await self._delegate(action)
        return None

    def _open_batch(self, round: int, overlaps: bool) -> None:
        self._trainer.open(round, self.master.params, self.master.lock, self._algorithm.state.samples_clock)
        if overlaps and not self._is_small:
            self._trainer.wait_for_pass(START_SECONDS)  # otherwise the algorithm may take the lock first, and delay it

    def _locked[T](self, work: Callable[[], T]) -> T:
        with self.master.lock:
            return work()

    async def _advance(self, action: Advance) -> Effect | Update:
        def work() -> Effect | Update:
            with self.master.lock, torch.no_grad():
                step = advance(action.generator, action.answer)
                self.master.rounds += isinstance(step, Update)
                self._num_advances *= not isinstance(step, Update)
                if only_mixes:
                    self._versions_before = self._versions()
                return step

        spans = self._control.spans
        began = spans.now() if spans is not None else 0
        only_mixes = self.interpreter.is_overlapping
        self._num_advances += not only_mixes
        step = await self.off_loop(work)
        if spans is not None:
            spans.mixed(began)
        return step

    def _on_exchange_changed(self, exchange: LinkExchange) -> None:
        if self.interpreter.exchanger.update(exchange, time.monotonic()):
            self._control.state_changed.set()
        elif not self.interpreter.exchanger.pending:
            self._exchanges_changed.set()
