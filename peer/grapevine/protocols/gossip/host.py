"""The interpreter that runs the rounds of all algorithms, for real and for simulated peers. It has no clock, socket or thread.

An algorithm yields effects (effects.py). `RoundInterpreter` contains the rules for them: when a round closes, how long a peer waits for a
neighbour, what happens after a failure, and how the time of a round is counted. It turns each effect into simple actions, which a driver
executes. The drivers are grapevine/daemon/round_runner.py and grapevine/sim/driver.py. A driver runs a round like this:

    host.begin()
    result = None
    while not isinstance(action := host.resume(now, result), RoundReport):
        result = ...  # execute the action

If `resume` or an action raises an exception, the driver calls `cancel_round`. Meanwhile, the driver passes control messages and changes of
links to `Coordination`, and changes of exchanges to `Exchanger`.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Collection, Generator, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Any, Final, Protocol, TypeAlias, TypeVar

from grapevine.members.deadlines import DeadlineBounds, NeighborDeadlines
from grapevine.protocols.gossip.algorithm import Algorithm, RoundBroken, RoundGenerator, Update, zeros
from grapevine.protocols.gossip.carrying import GRACE_FRACTION, GRACE_SECONDS, CarriedExchanges
from grapevine.protocols.gossip.closing import CloseReason
from grapevine.protocols.gossip.coordination import Coordination
from grapevine.protocols.gossip.effects import (
    Accumulate,
    Accumulated,
    AllReduceGradient,
    Answer,
    Both,
    ComputeShard,
    Effect,
    Either,
    EitherAnswer,
    Exchange,
    FinishStep,
    Gather,
    GetView,
    Inbox,
    Mix,
    MixResult,
    Publish,
    Reply,
    View,
)
from grapevine.protocols.gossip.exchanges import Carrier, Exchanger, PeerExchange
from grapevine.protocols.gossip.ring import RingAlgorithm
from grapevine.protocols.gossip.round import RoundReport, Timing
from grapevine.protocols.gossip.screening import Screening, Witnesses, withheld
from grapevine.protocols.gossip.views import StateId, Views
from grapevine.system.exit_codes import ExitCode, Fatal
from grapevine_topology import RoundPlan, Schedule

#: The pause between two attempts to copy the state of another member of the ring.
RETRY_SECONDS: Final = 0.2
#: If the all-reduce of a round fails although no member was lost, the peers repeat it. After this number of repetitions, the peer stops.
MAX_REPEATS: Final = 3
#: The reasons for such a failure: a neighbour missed its deadline, or its vector was invalid.
OWN_REASONS: Final = ("deadline", "corrupt")


class Stopped(Exception):
    """Raised when a round was cancelled, because the peer must stop."""


class Superseded(Exception):
    """Raised when the other peers have finished the round without this peer. The driver then begins another round."""


@dataclass(slots=True)
class Advance:
    """Action: run the calculations of the algorithm until its next effect. The result is that of `round.advance`."""

    generator: RoundGenerator
    answer: Answer | None


class OpenBatch:
    """Action: let the trainer begin to compute the gradients of this round."""


class FinishChunk:
    """Action: wait until the trainer has finished its current chunk, and let it start no other. The result is whether there was one."""


@dataclass(slots=True)
class CloseBatch:
    """Action: close the round of the trainer. The result is the `Accumulated` gradients."""

    reason: str


@dataclass(slots=True)
class WaitForChange:
    """Action: wait for an event, such as a control message, a request or a finished batch. Wait at most until this time."""

    until: float


@dataclass(slots=True)
class WaitForExchanges:
    """Action: wait until all pending exchanges have ended, which gives the result True. The result is False if this time comes first, or
    if `is_stopping` or `is_sum_broken` is set meanwhile."""

    until: float


@dataclass(slots=True)
class Compute:
    """Action: run an operation on vectors, which may take too long for an event loop, and return its result. It may change the model."""

    work: Callable[[], object]


@dataclass(slots=True)
class CatchUp:
    """Action: copy the state `target` from one of the sources, and continue in this round. Without sources, this peer has the state
    already. The result is whether it has the state now."""

    target: StateId
    round: int
    sources: Sequence[int]


#: Effects of other protocols, which the driver executes directly. Its result is passed to the algorithm. For `ComputeShard`, it may return
#: None instead, which makes the trainer compute the shard as its next batch.
Delegated: TypeAlias = Publish | ComputeShard | AllReduceGradient
Wait: TypeAlias = WaitForChange | WaitForExchanges
Action: TypeAlias = Advance | OpenBatch | FinishChunk | CloseBatch | Wait | Compute | CatchUp | Delegated
T = TypeVar("T")
Actions: TypeAlias = Generator[Action, Any, T]


class Driver(Protocol):
    """What a `RoundInterpreter` needs from the daemon or the simulator besides actions. These methods return at once."""

    def round_begins(self, round: int) -> None: ...

    def is_batch_done(self) -> bool:
        """Return whether the trainer has finished all chunks of the open round."""

    def revoke(self, num_samples: int, fate: str) -> None:
        """Count samples that the trainer has returned as `dropped` or `abandoned`, because they are in no update of the model."""

    def reset_optimizer(self) -> None:
        """Discard the state of the optimizer that takes local steps, if there is one."""

    def typical_round_seconds(self) -> float: ...

    def update_view(self) -> None:
        """Call `RoundInterpreter.update_view` now, and again at the time that it returns."""


@dataclass(frozen=True, slots=True)
class RoundSettings:
    """The options of a `RoundInterpreter`.

    Attributes:
        drains: Whether a round waits for the chunk that is being computed when it closes (`--in-flight drain`).
        round_timeout: The value of `--round-timeout`, in seconds.
        start_timeout: The value of `--start-timeout`, in seconds.
        bounds: The shortest and the longest time to wait until a neighbour begins an exchange.
        max_staleness: For how many rounds an exchange of models may continue. With 0, it ends with its round.
        max_rounds: The value of `--max-rounds`. The last round waits for all exchanges.
        max_samples: The value of `--max-samples`, likewise.
    """

    drains: bool
    round_timeout: float
    start_timeout: float
    bounds: DeadlineBounds
    max_staleness: int = 0
    max_rounds: float = math.inf
    max_samples: float = math.inf

    @property
    def agreement_timeout(self) -> float:
        """How many seconds a peer waits until all agree on the members of a ring."""
        return max(self.start_timeout, self.round_timeout)


class RoundInterpreter:
    """Runs the rounds of one peer. The number of the round is `Coordination.round`.

    Attributes:
        origin: The time at which the training started. The times in reports are relative to it.
        is_stopping: Set this to cancel the round as soon as possible. `resume` then raises Stopped.
        views: The agreement on the members of the ring; None for algorithms without a ring.
        is_sum_broken: Whether the all-reduce in progress can't be completed, because a member of the ring was lost.
        gradients: What the trainer has computed in this round, or None.
        waited: The total seconds spent waiting for each neighbour. A wait is attributed to the neighbour whose exchange ended last.
        began: When this round began.
        computing: Seconds of this round spent computing gradients.
        accumulating: Seconds from the start of the first gradient until the round closed.
        exchanging: Seconds of this round spent exchanging vectors.
        mixing: Seconds of this round spent in the algorithm's own calculations.
    """

    def __init__(
        self,
        algorithm: Algorithm,
        schedule: Schedule,
        coordination: Coordination,
        driver: Driver,
        carrier: Carrier,
        settings: RoundSettings,
    ) -> None:
        self.settings = settings
        self.exchanger = Exchanger(algorithm, coordination, carrier)
        self.carried = CarriedExchanges(self.exchanger, settings.max_staleness)
        if settings.max_staleness:
            algorithm.enable_carrying()
        self.screening = Screening(algorithm, Witnesses(coordination))
        self.origin = 0.0
        self.is_stopping = self.is_sum_broken = False
        self.views = Views(coordination, algorithm.state_id) if isinstance(algorithm, RingAlgorithm) else None
        self.gradients: Accumulated | None = None
        self.waited: dict[int, float] = {}
        self.began = self.computing = self.accumulating = self.exchanging = self.mixing = 0.0
        self._algorithm = algorithm
        self._schedule = schedule
        self._coordination = coordination
        self._driver = driver
        self._deadlines = NeighborDeadlines(settings.bounds)
        self._now = 0.0
        self._actions: Actions[RoundReport]
        self._plan: RoundPlan
        self._opened_at: float | None = None  # when the trainer began its batch, minus `mixing` at that time
        self._awaited: tuple[float, Callable[[], Collection[int]]] | None = None  # since when, and for whom
        self._close_reason = ""  # of a round whose batch is still open
        self._repeats = (-1, 0)  # the latest round with a failure for one of OWN_REASONS, and their number

    # events

    def begin(self) -> None:
        """Begin the next round. The next call of `resume` must have the result None."""
        self._actions = self._round()

    def resume(self, now: float, result: object) -> Action | RoundReport:
        """Continue the round with the result of the last action. Return the next action, or the report at the end of the round.

        Raises Stopped or Superseded. Raises Fatal if the members of a ring can't continue."""
        self._now = now
        try:
            return self._actions.send(result)
        except StopIteration as end:
            report: RoundReport = end.value
            return report

    def cancel_round(self, error: BaseException) -> None:
        """End the round without an update, because of this exception. Cancel its exchanges, and count its samples as lost."""
        if self.gradients is not None:
            self._driver.revoke(self.gradients.num_samples, "dropped" if isinstance(error, Superseded) else "abandoned")
        self.gradients = self._awaited = None
        self.cancel_exchanges()

    def cancel_exchanges(self) -> None:
        """Cancel all exchanges, also those that would continue in the next round."""
        self.exchanger.cancel_all()
        self.carried.cancel_all()

    def update_view(self, now: float) -> float | None:
        """Continue the agreement on the members of the ring. Return when to call this again, or None to wait for the next change."""
        assert self.views is not None
        again_at = self.views.update(now)
        self.is_sum_broken = self.views.is_sum_broken
        return again_at

    def check_stop(self) -> None:
        """Raise Stopped if the peer must stop."""
        if self.is_stopping:
            raise Stopped

    def awaited(self, now: float) -> tuple[Collection[int], float]:
        """Return the peers for which the round waits at the moment, and how many seconds this wait has lasted."""
        if self._awaited is None:
            return (), 0.0
        since, peers = self._awaited
        return peers(), now - since

    def deadline_seconds(self, peer: int) -> float:
        """Return how many seconds this peer waits for a silent neighbour after it has finished its own computations of the round."""
        if self._algorithm.waits_whole_round_for(peer):
            return max(self.settings.bounds.most, self.settings.round_timeout)
        return self._deadlines.seconds(peer, self._driver.typical_round_seconds())

    def _deadline(self, exchange: PeerExchange, since: float) -> float:
        """Return when an exchange times out that this peer has needed since that time. A transfer that makes progress never does."""
        stalled_at = exchange.progress_at + max(self.settings.bounds.most, self.settings.round_timeout)
        return max(since + self.deadline_seconds(exchange.peer), stalled_at)

    # a round

    def _round(self) -> Actions[RoundReport]:
        algorithm, coordination, views = self._algorithm, self._coordination, self.views
        if views is not None:
            while not (yield from self._agree(views)):
                yield from self._catch_up(views, ends_round=False)
            views.begin_round()
        plan = self._plan = self._schedule.plan(coordination.round, coordination.peer)
        if coordination.healer is not None:
            algorithm.retain_neighbors({*coordination.healer.schedule.partners, *self.carried.neighbors})
        self._driver.round_begins(plan.round)
        self.began = self._now
        self.exchanger.completed.clear()
        self.computing = self.accumulating = self.exchanging = self.mixing = 0.0
        generator, answer = algorithm.round(plan), None
        while True:
            started = self._now
            step = yield Advance(generator, answer)
            self.mixing += self._now - started
            if isinstance(step, Update):
                break
            answer = yield from self._execute(step)
        self.gradients = None
        yield from self._apply_verdict()
        self.carried.rounds_trained += step.accumulated.num_samples > 0
        if step.dropped:
            self._driver.revoke(step.dropped, "dropped")
        if algorithm.broadcast is not None and not algorithm.broadcast.links:
            neighbors, has_left = self._schedule.links(plan.round, plan.peer), coordination.members.has_left
            step = step._replace(lost={j: "left" if has_left(j) else "link_down" for j in neighbors})
        total = self._now - self.began
        began = self.began - self.origin
        timing = Timing(began, total, self.computing, self.accumulating, self.exchanging, self.mixing)
        coordination.allowance.observe_wait(plan.round, self.exchanging)
        if "stale" in step.lost.values():
            coordination.allowance.forfeit()
        coordination.round += 1
        if views is not None:
            views.state_is_whole()
            self._driver.update_view()
        report = RoundReport.of(plan, step, coordination, timing, algorithm.state, self.exchanger.completed)
        return report._replace(is_carrying=True) if self.carried.neighbors else report

    def _execute(self, effect: Effect) -> Actions[Answer | None]:
        """Return the actions for an effect. Their result is the answer for the algorithm."""
        if isinstance(effect, Exchange):
            return self._finish_exchanges(self.exchanger.open(effect, self._plan))
        if isinstance(effect, Mix):
            return self._begin_mix(effect)
        if isinstance(effect, Accumulate):
            return self._accumulate(effect)
        if isinstance(effect, Both):
            return self._accumulate_and_exchange(effect)
        if isinstance(effect, Gather):
            self.exchanger.expect(effect, self._now)
            return self._gather(effect)
        if isinstance(effect, Reply):
            return self._reply(effect)
        if isinstance(effect, Either):
            return self._accumulate_or_gather(effect.gather)
        if isinstance(effect, GetView):
            return self._get_view(effect)
        if isinstance(effect, FinishStep):
            return self._finish_step(effect)
        return self._delegate(effect)

    def _delegate(self, effect: Delegated) -> Actions[Answer]:
        """Let the driver execute an effect of the broadcast or of loader sharding, and count its time."""
        started = self._now
        result = yield effect
        seconds = self._now - started
        if isinstance(effect, AllReduceGradient):
            self.exchanging += seconds
        elif isinstance(effect, ComputeShard):
            self.computing += seconds
            self.accumulating += seconds
            num_before = 0 if self.gradients is None else self.gradients.num_samples  # before `ExtraSamples`
            result = result or (yield from self._accumulate(Accumulate()))
            self.gradients = result._replace(num_samples=num_before + result.num_samples)
        answer: Answer = result
        return answer

    # gradients

    def _accumulate(self, effect: Accumulate) -> Actions[Accumulated]:
        """Let the trainer compute gradients until the closing policy ends the round, and return their sum."""
        coordination, views, opened_at = self._coordination, self.views, self._now
        coordination.open(opened_at)
        if effect.computes:
            yield OpenBatch()
        while True:
            self.check_stop()
            if views is not None and views.view is not None and not views.is_current:
                # The others continue without the gradients of this peer. So it closes the round at once, and they need not wait.
                reason: CloseReason | None = CloseReason.PEER_CLOSED
                break
            own_done = self._driver.is_batch_done() if effect.computes else None
            if own_done is not False and self._awaited is None:
                self._awaited = self._now, coordination.silent
            reason, until = coordination.decide(own_done, self._now)
            if reason is not None:
                break
            yield WaitForChange(until)
        computed_until = self._now if self._awaited is None else self._awaited[0]
        self._awaited = None
        if effect.keeps_open:
            self.computing += computed_until - opened_at
            self._close_reason = str(reason)
        if effect.keeps_open or not effect.computes:
            self.accumulating += self._now - opened_at
            return Accumulated(zeros(0), 0, 0, 0.0, (), str(reason))
        return (yield from self._close_batch(str(reason), opened_at, computed_until))

    def _finish_step(self, effect: FinishStep) -> Actions[Accumulated]:
        started = self._now
        while not self._driver.is_batch_done() and self._now < started + effect.seconds:
            self.check_stop()
            yield WaitForChange(started + effect.seconds)
        return (yield from self._close_batch(self._close_reason, started, self._now))

    def _close_batch(self, reason: str, opened_at: float, computed_until: float) -> Actions[Accumulated]:
        """Return the gradients of a round that has closed.

        Args:
            opened_at: When the trainer started computing.
            computed_until: When it stopped.
        """
        if self.settings.drains and (yield FinishChunk()):
            computed_until = self._now
        self.computing += computed_until - opened_at
        self.accumulating += self._now - opened_at
        done: Accumulated = yield CloseBatch(reason)
        self.gradients = done
        done = done._replace(closed_at=self._now)
        if done.num_samples and self.screening.is_enabled:
            done = self.gradients = yield from self._screen(done)
        return done

    def _apply_verdict(self) -> Actions[None]:
        """Publish the verdict on this peer, and replace the state that a fault has damaged."""
        algorithm, members = self._algorithm, self._coordination.members
        was_quarantined = members.own.is_quarantined
        self._coordination.publish_anomaly(self.screening.verdict or algorithm.dissent, self._now)
        if was_quarantined and not members.own.is_quarantined and self.screening.is_enabled:
            yield Compute(self._driver.reset_optimizer)
        if (healthy := algorithm.outliers.take_healthy_model(self._plan.peer, members.is_quarantined)) is not None:
            yield Compute(partial(algorithm.continue_with, healthy))

    def _screen(self, done: Accumulated) -> Actions[Accumulated]:
        """Return this peer's update, or an empty one if it must be withheld."""
        screening, state, started = self.screening, self._algorithm.state, self._now
        yield Compute(partial(screening.measure, done))
        self.mixing += self._now - started
        screening.publish(started := self._now)
        until = started + self.settings.bounds.shortest / 2  # before the deadline of any neighbour
        while screening.is_in_doubt() and self._now < until:
            self.check_stop()
            yield WaitForChange(until)
        self._count_wait(-1, started)
        state.is_withholding = not screening.admits(self._plan.round)
        if not state.is_withholding:
            return done
        empty: Accumulated = yield Compute(partial(withheld, done))
        self._driver.revoke(done.num_samples, "dropped")
        return empty

    def _accumulate_and_exchange(self, effect: Both) -> Actions[tuple[Accumulated, Inbox | MixResult]]:
        finish: Actions[Inbox | MixResult]
        if isinstance(effect.exchange, Mix):
            finish = self._begin_mix(effect.exchange)
        elif isinstance(effect.exchange, Gather):
            self.exchanger.expect(effect.exchange, self._now)
            finish = self._gather(effect.exchange)
        else:
            finish = self._finish_exchanges(self.exchanger.open(effect.exchange, self._plan))
        opened_at = self._now
        done = yield from self._accumulate(effect.accumulate)
        closed_at, received = self._now, (yield from finish)
        if isinstance(effect.exchange, Exchange):
            self._coordination.allowance.observe_overlap(closed_at - opened_at, self._now - closed_at)
        return done, received

    def _accumulate_or_gather(self, effect: Gather) -> Actions[EitherAnswer]:
        """Let the trainer compute gradients until the batch is finished or enough requests have arrived, whichever is first."""
        exchanger = self.exchanger
        if self._opened_at is None:
            self._coordination.open(self._now)
            self._opened_at = self._now - self.mixing
            yield OpenBatch()
        while True:
            self.check_stop()
            exchanger.expect(effect, self._now)
            if exchanger.has_enough(effect):
                return EitherAnswer(None, exchanger.inbox())
            reason, until = self._coordination.decide(self._driver.is_batch_done(), self._now)
            if reason is not None:
                break
            yield WaitForChange(until)
        opened_at, self._opened_at = self._opened_at + self.mixing, None
        done = yield from self._close_batch(str(reason), opened_at, self._now)
        return EitherAnswer(done, Inbox({}, exchanger.take_losses()))

    # vectors

    def _finish_exchanges(self, exchanges: Sequence[PeerExchange]) -> Actions[Inbox]:
        """Wait until these exchanges have ended. Return the received vectors, and the reasons of the failed exchanges."""
        started = self._now
        yield from self._wait_for_pending()
        last, ended_at = -1, -math.inf
        for exchange in exchanges:
            if exchange.ended_at > ended_at:
                last, ended_at = exchange.peer, exchange.ended_at
            if not (exchange.lost or self._algorithm.waits_whole_round_for(exchange.peer)):
                self._deadlines.observe(exchange.peer, max(exchange.ended_at - started, 0.0))
        self._count_wait(last, started)
        return self.exchanger.results(exchanges, same_weights=True)

    def _begin_mix(self, effect: Mix) -> Actions[MixResult]:
        """Open the exchanges of a `Mix` now. Return the actions that follow the computation."""
        round, peer = self._plan.round, self._plan.peer
        self.carried.open(effect, round, max(len(self._schedule.links(round, peer)), len(effect.weights)))
        return self._finish_mix(effect)

    def _finish_mix(self, effect: Mix) -> Actions[MixResult]:
        """Return the exchanges that have ended after a short wait, and carry the others into the next round."""
        carried = self.carried
        if not effect.only_collects:
            has_waited = effect.keeps_in_step and (yield from self._wait_for_answers())
            # A transfer that begins only now gets the time that it would have had during the computation.
            yield from self._wait_for_models(self.accumulating / (GRACE_FRACTION if has_waited else 1.0))
            while (copy := carried.next_copy()) is not None:
                yield Compute(partial(copy[1].copy_, copy[0]))
                carried.use_copy(*copy)
            carried.carry()
        return carried.collect(self._plan.round, self._deadlines.observe)

    def _wait_for_answers(self) -> Actions[bool]:
        """Wait until the neighbours have begun this round's exchanges, for at most the shortest deadline. Return whether any had not."""
        started = self._now
        until = started + max(self.settings.bounds.shortest, 2 * self._driver.typical_round_seconds())
        while self.carried.has_unanswered() and self._now < until and self._coordination.neighbors_ahead() < 1:
            self.check_stop()
            yield WaitForChange(self._now + GRACE_SECONDS / 2)
        self._count_wait(-1, started)
        return self._now > started

    def _wait_for_models(self, seconds: float) -> Actions[None]:
        """Wait briefly for the edges that are usually on time, and then for the exchanges that can't be carried."""
        carried, pending, started = self.carried, self.exchanger.pending, self._now
        awaited, due_at = carried.close_round(started, seconds)
        if self._coordination.neighbors_ahead() < 1:  # otherwise this peer has to catch up
            pending.update({exchange.peer: exchange for exchange in awaited})
        while not (self.is_stopping or (yield WaitForExchanges(due_at)) or self._now >= due_at):
            pass
        pending.clear()
        carried.save_grace(due_at - self._now)
        self.check_stop()
        carried.cancel_stalled(self._now, self._deadline)
        if overdue := carried.overdue(is_last_round=self._is_last_round()):
            pending.update({exchange.peer: exchange for exchange in overdue})
            yield from self._wait_for_pending()
        last = max(overdue or awaited, key=lambda exchange: exchange.ended_at, default=None)
        self._count_wait(-1 if last is None else last.peer, started)

    def _is_last_round(self) -> bool:
        round, settings = self._plan.round, self.settings
        return round + 1 >= settings.max_rounds or self._algorithm.state.clock_after(round) >= settings.max_samples

    def _reply(self, effect: Reply) -> Actions[Inbox]:
        """Send other peers the replies to their requests. Return the reasons of the failed exchanges."""
        started, exchanges = self._now, self.exchanger.reply(effect)
        yield from self._wait_for_pending()
        if self._opened_at is None:  # otherwise the trainer computes at the same time
            self.exchanging += self._now - started
        return Inbox({}, self.exchanger.results(exchanges).lost)

    def _wait_for_pending(self) -> Actions[None]:
        """Wait until the pending exchanges have ended. Cancel each at its deadline, and all after a stop or the loss of a ring member."""
        pending, started = self.exchanger.pending, self._now
        self._awaited = started, pending.keys
        until = started + self.settings.bounds.shortest  # most waits end before this time, so they need no deadlines
        has_ended = not (self.is_stopping or self.is_sum_broken) and (yield WaitForExchanges(until))
        while not has_ended:
            reason = "left" if self.is_stopping else "stale" if self.is_sum_broken else "deadline"
            until = math.inf
            for _, exchange in sorted(pending.items()):
                deadline = self._deadline(exchange, started)
                if reason != "deadline" or self._now >= deadline:
                    exchange.cancel(reason)
                else:
                    until = min(until, deadline)
            has_ended = yield WaitForExchanges(until)
        self._awaited = None
        self.check_stop()

    def _gather(self, effect: Gather) -> Actions[Inbox]:
        """Wait until enough requests have arrived or no other is expected, and return them. A peer has until its deadline to send one."""
        exchanger, started = self.exchanger, self._now
        expected, until = exchanger.expected, started + self.settings.bounds.shortest
        self._awaited = started, expected.keys
        while expected and not exchanger.has_enough(effect):
            self.check_stop()
            exchanger.drop_departed_peers()
            if self._now >= until:
                deadlines = {peer: self._deadline(expected[peer], started) for peer in sorted(expected)}
                for peer in [j for j in deadlines if self._now >= deadlines[j]]:
                    exchanger.give_up(peer, "deadline")
                until = min((deadlines[j] for j in expected), default=math.inf)
            if expected:
                yield WaitForChange(until)
        self._awaited, last = None, -1
        for last, arrived_at in exchanger.arrivals:
            self._deadlines.observe(last, max(arrived_at - started, 0.0))
        self._count_wait(last, started)
        self.check_stop()
        return exchanger.inbox()

    def _count_wait(self, last: int, started: float) -> None:
        """Count the time of a wait for vectors.

        Args:
            last: The neighbour whose exchange ended last, or -1.
        """
        seconds = self._now - started
        self.exchanging += seconds
        if last >= 0:
            self.waited[last] = self.waited.get(last, 0.0) + seconds

    # the members of a ring (views.py)

    def _get_view(self, effect: GetView) -> Actions[View | None]:
        """Execute `GetView`. Raises Superseded if the others have finished the round without the gradients of this peer."""
        views, started = self.views, self._now
        assert views is not None
        if effect.failed is not None:
            assert isinstance(effect.failed, RoundBroken)
            self._count_repeat(effect.failed)
            views.sum_failed(self._now)
            self._driver.update_view()
        has_result = False
        while not (has_result or (yield from self._agree(views))):
            if not views.contains_contribution():
                raise Superseded
            has_result = yield from self._catch_up(views, ends_round=True)
        self.exchanging += self._now - started
        return None if has_result else views.begin_sum()

    def _count_repeat(self, failed: RoundBroken) -> None:
        """Count a failed all-reduce, which must be repeated.

        Raise Fatal if the all-reduce of this round was already repeated MAX_REPEATS times.
        """
        if failed.reason not in OWN_REASONS or self.is_sum_broken:
            return
        round, count = self._repeats
        self._repeats = self._coordination.round, count + 1 if round == self._coordination.round else 1
        if self._repeats[1] > MAX_REPEATS:
            why = f"the exchange with peer {failed.peer} failed {MAX_REPEATS + 1} times ({failed.reason})"
            advice = "if the link is slow, use a longer --round-timeout"
            raise Fatal(ExitCode.LOST, f"peer {self._coordination.peer}: {why}; {advice}")

    def _agree(self, views: Views) -> Actions[bool]:
        """Wait until the peers agree on the members of the ring. Return whether this peer has the state with which they continue."""
        self.check_stop()
        timeout = self.settings.agreement_timeout
        until = self._now + timeout
        while views.view is None:
            if self._now >= until:
                own = self._coordination.members.own
                why = f"peer {own.slot} and the others did not agree on the members of the ring within {timeout:g} s"
                links = f"; it has no link to peers {', '.join(map(str, own.broken_links))}" if own.broken_links else ""
                raise Fatal(ExitCode.LOST, why + links)
            was_copying = self._coordination.is_any_copying()
            yield WaitForChange(until)
            self.check_stop()
            if was_copying:
                until = self._now + timeout
        return views.is_current

    def _catch_up(self, views: Views, *, ends_round: bool) -> Actions[bool]:
        """Copy the target state of the view, and return whether that succeeded.

        Args:
            ends_round: Whether it is the result of this round.
        """
        has_state: bool = yield CatchUp(views.target, views.target_round - ends_round, views.begin_copy())
        if not (has_state and ends_round):  # otherwise the end of the round does this
            views.state_is_whole()
            self._driver.update_view()
        until = self._now + RETRY_SECONDS
        while not has_state and self._now < until:
            yield WaitForChange(until)
        return has_state
