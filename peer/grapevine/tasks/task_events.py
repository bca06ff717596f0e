"""Gives a real peer's task its events (training/events/), and keeps its log of the validations equal to that of the others.

With gossip, a peer trains on during a validation, and gets the events when the log has its entry. Peers that train one model wait for the
entry, so all of them apply it before the same step.
"""

import asyncio
import json
import logging
import math
import time
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Final

import torch
from torch import Tensor

from grapevine.daemon.control_links import Change, ControlLinks
from grapevine.daemon.copying import copying_from
from grapevine.daemon.round_runner import RoundRunner
from grapevine.gossip.core.algorithm import PeerState
from grapevine.members.records import State
from grapevine.members.validation_log import MAX_BYTES, Entry, ValidationLog, decode, encode
from grapevine.system.event_loop import IsCancelled
from grapevine.system.exit_codes import ExitCode, Fatal
from grapevine.training.evaluate import EvaluationResult, Evaluator
from grapevine.training.events.delivery import Events
from grapevine.transport.client import PeerUnreachable

log = logging.getLogger("grapevine.evaluation")

#: The request for the log. The length and the head of the own one follow.
QUESTION: Final = b"validations "
RETRY_SECONDS: Final = 0.5
#: If nobody validates for this long, the first waiting peer does, and after twice that time the second one.
PATIENCE_SECONDS: Final = 3.0


class TaskEvents:
    """The driver of one peer's `Events`. All methods run on the event loop.

    Args:
        timeout: How long a copy of the log may keep failing.

    Attributes:
        is_synchronous: Whether this peer waits for each validation.
        on_due: Called when the log awaits an entry.
        is_evaluating: Returns whether an evaluation of this peer may hold the module.
    """

    def __init__(
        self,
        events: Events,
        control: ControlLinks,
        runner: RoundRunner,
        state: PeerState,
        timeout: float,
        *,
        is_synchronous: bool,
    ) -> None:
        self.events, self.is_synchronous = events, is_synchronous and events.gets_validations
        self.on_due: Callable[[], object] = lambda: None
        self.is_evaluating: Callable[[], bool] = bool
        self._may_postpone, self._has_caught_up = not is_synchronous, True
        self._control, self._runner, self._state, self._timeout = control, runner, state, timeout
        self._now, self._records_changed = asyncio.get_running_loop().time, Change()
        self._progress, self._waits_since = (0, 0), math.inf

    # for the rounds

    async def before_round(self, should_stop: Callable[[], bool], is_hung: Callable[[], bool]) -> bool:
        """Deliver the events that are due. Return False if the peer must stop before it has them. Raises TaskError.

        While the trainer hangs, the events wait, and the peer only mixes. With gossip, they also wait for an evaluation.
        """
        self._progress = round, clock = self._runner.master.rounds, self._state.samples_clock
        if self.events.awaits_entry(round, clock):
            self.on_due()
        self._waits_since = self._now()
        try:
            while self.is_synchronous and self.events.awaits_entry(round, clock):
                if should_stop():
                    return False
                await self._control.state_changed.next(RETRY_SECONDS)
        finally:
            self._waits_since = math.inf
        if self.events.has_due(clock):
            if is_hung() or (self._may_postpone and self.is_evaluating()):
                return True
            if not await self._with_model(partial(self.events.deliver, clock), lambda: should_stop() or is_hung()):
                return not should_stop()
        if not (self._has_caught_up or self._runner.interpreter.catching_up.is_behind):
            self._has_caught_up = True
            self.on_due()
        return True

    async def finish(
        self,
        evaluator: Evaluator | None,
        cancelled: IsCancelled,
        free: Callable[[], None],
        validate: Callable[[Evaluator, IsCancelled], Awaitable[EvaluationResult]],
    ) -> None:
        """Deliver the end of the last epoch of a complete run, however slow its validation is. Raises TaskError and Cancelled.

        Args:
            evaluator: None if this peer has missed steps.
            free: Takes the module from a thread that has kept it for the timeout.
            validate: Evaluates this peer's model.
        """
        until = time.monotonic() + self._timeout
        if not await self._with_model(lambda _: None, lambda: cancelled() or time.monotonic() > until):
            if cancelled():
                return
            await self._runner.on_math_thread(free)
        round, clock = self._runner.master.rounds, self._state.samples_clock
        result = None
        if evaluator is not None and self.events.awaits_last_entry(round, clock):
            result = await validate(evaluator, cancelled)

        def finish(model: Tensor) -> None:
            # The limits may have changed meanwhile, so that a validation is due only now.
            evaluate = None if evaluator is None else lambda: result or evaluator.evaluate(model)
            self.events.finish(round, clock, model, evaluate)

        await self._with_model(finish, cancelled)

    async def restore(self, saved: object, clock: int) -> None:
        """See `Events.restore`."""
        await self._with_model(
            partial(self.events.restore, saved, clock), lambda: self._runner.interpreter.waits.is_stopping
        )
        self._publish()

    async def _with_model(self, work: Callable[[Tensor], None], cancelled: Callable[[], bool]) -> bool:
        """Call a function with the peer's model when no pass runs. Return False if it was cancelled before that."""

        def locked() -> bool:
            if not (lock := self.events.lock).acquire(cancelled=cancelled):
                return False
            try:
                with self._runner.master.lock:
                    work(self._runner.master.params)
            finally:
                lock.release()
            return True

        return await self._runner.on_math_thread(locked)

    # for the validator

    @property
    def awaits_entry(self) -> bool:
        """Whether the next event needs an entry that no reachable peer has. With gossip, a peer first gets the events of its last one."""
        return self._has_caught_up and self.events.awaits_entry(*self._progress) and not self._sources()

    @property
    def is_overdue(self) -> bool:
        """Whether this peer must make the awaited validation itself, unless another one is making it."""
        rank = sum(j < self._control.peer for j in self._control.coordination.connected())
        return self._now() >= self._waits_since + PATIENCE_SECONDS * (1 + rank)

    def skip_if_needless(self) -> bool:
        """Append the awaited entry if it needs no validation, and return whether it does not."""
        round, clock = self._progress
        if is_needless := not self.events.needs_validation(round):
            self.append(Entry(clock, round))
        return is_needless

    def append(self, entry: Entry) -> None:
        if not self._sources():  # otherwise another peer has taken over meanwhile
            self.events.log.append(entry)
            self._has_caught_up = not self._may_postpone
            self._publish()

    # the logs of the other peers

    def on_membership(self) -> None:
        self._records_changed.set()

    async def keep_following(self) -> None:
        """Copy each log with a higher head. Never returns, but raises Fatal."""
        copied_at = self._now()
        while True:
            sources = self._sources()
            for source in sources[:2]:
                if await self._copy(source):
                    copied_at = self._now()
                    break
            else:
                if sources and self._now() > copied_at + 2 * self._timeout:
                    raise Fatal(
                        ExitCode.LOST,
                        f"peer {self._control.peer} can't copy the validations of the run from peer {sources[0]}",
                    )
                await (asyncio.sleep(RETRY_SECONDS) if sources else self._records_changed.next(self._timeout))
                copied_at = copied_at if sources else self._now()

    def _sources(self) -> list[int]:
        """Return the peers whose logs have a higher head, beginning with the highest, and then with the nearest."""
        control, held = self._control, self._control.coordination.members.held
        records = (held[j].member for j in control.coordination.connected() & control.neighbors.addresses.keys())
        better = [each for each in records if each.log_head > self.events.log.head and each.state <= State.FINISHED]
        return [
            each.slot for each in sorted(better, key=lambda m: (m.log_head, -abs(m.slot - control.peer)), reverse=True)
        ]

    async def _copy(self, source: int) -> bool:
        entries = [*self.events.log.entries]
        question = QUESTION + json.dumps([len(entries), *self.events.log.head]).encode()
        try:
            async with copying_from(self._control, source) as donor:
                reply = bytes(await donor.ask_script(question, MAX_BYTES, self._timeout))
            found = ValidationLog((entries if reply[:1] == b"+" else []) + decode(reply[1:]))
        except (PeerUnreachable, ValueError) as error:
            log.info("the validations were not copied from peer %d: %s", source, error)
            return False
        if is_better := found.head > self.events.log.head:
            self.events.log = found
            self._publish()
        return is_better

    async def answer(self, question: bytes) -> Tensor | None:
        """Return "+" and the entries that the other peer lacks, or "=" and all entries if its log has taken another course."""
        try:
            length, *head = json.loads(question.removeprefix(QUESTION))
            is_prefix = length >= 0 and self.events.log.head_at(length) == tuple(head)
        except ValueError, TypeError, RecursionError:
            return None
        text = "+" + encode(self.events.log.entries[length:]) if is_prefix else "=" + encode(self.events.log.entries)
        return torch.frombuffer(bytearray(text.encode()), dtype=torch.uint8)

    def _publish(self) -> None:
        own = self._control.coordination.members.own
        if own.log_head != self.events.log.head and own.state <= State.FINISHED:
            self._control.announce(own.state, log_head=self.events.log.head)
