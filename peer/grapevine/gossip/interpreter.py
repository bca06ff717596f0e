"""The interpreter that runs the rounds of all algorithms, for real and for simulated peers. It has no clock, socket or thread.

An algorithm yields effects (core/effects.py). `RoundInterpreter` contains the rules for them: when a round closes, how long a peer waits
for a neighbour, what happens after a failure, and how the time of a round is counted. It turns each effect into simple actions, which a
driver executes. The drivers are grapevine/daemon/round_runner.py and grapevine/sim/driver.py. A driver runs a round like this:

    interpreter.begin()
    result = None
    while not isinstance(action := interpreter.resume(now, result), RoundReport):
        result = ...  # execute the action

If `resume` or an action raises an exception, the driver calls `cancel_round`. Meanwhile, the driver passes control messages and changes of
links to `Coordination`, and changes of exchanges to `Exchanger`.

A round of Non-blocking D-PSGD passes through these methods:

1. `_round` takes the neighbours and their weights from the schedule, and runs the algorithm up to each of its effects (`Advance`).
2. `_open_batch` starts the trainer (`OpenBatch`).
3. `_mix_early` starts to swap slices on the slow edges. Until the round closes, the algorithm mixes each one as it arrives.
4. `_wait_for_close` calls `Coordination.decide` after each event. That sends a CLOSED message if this peer has finished its batch, and
   applies the closing policy (round_closing/policies.py).
5. `_close_batch` takes the gradient sum of the finished chunks (`CloseBatch`), and limits it if it is an outlier.
6. `_finish_mix` carries unfinished exchanges into the next round (exchange/carrying.py).
7. The algorithm steps, and yields a `Mix` with the whole model for its fast edges. `_round` then returns a `RoundReport`.

With a barrier, `Exchange` replaces `Mix`, and `_finish_exchanges` waits for each neighbour until its deadline. Only other algorithms need
the agreement on a ring (allreduce/agreement.py) and the requests to a parameter server (exchange/requests.py).
"""

import math
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Protocol

from grapevine.gossip.actions import (
    Action,
    Actions,
    Advance,
    CloseBatch,
    Compute,
    Delegated,
    FinishChunk,
    OpenBatch,
    Superseded,
    WaitForChange,
    WaitForExchanges,
)
from grapevine.gossip.allreduce.agreement import RingAgreement
from grapevine.gossip.allreduce.ring import RingAlgorithm
from grapevine.gossip.allreduce.views import Views
from grapevine.gossip.core.algorithm import Algorithm, PeerState, Update, zeros
from grapevine.gossip.core.catching_up import CatchingUp
from grapevine.gossip.core.coordination import Coordination
from grapevine.gossip.core.effects import (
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
    GetSeconds,
    GetView,
    Inbox,
    Mix,
    MixResult,
    Reply,
    Seconds,
    StartTrainer,
)
from grapevine.gossip.core.link_model import SHORT_SECONDS, longest_wait, short_seconds
from grapevine.gossip.core.round import RoundReport, Timing
from grapevine.gossip.core.sample_clock import SampleClock
from grapevine.gossip.core.site_paces import SitePaces
from grapevine.gossip.core.weighing import Weighing
from grapevine.gossip.exchange.carrying import CarriedExchanges
from grapevine.gossip.exchange.exchanges import Carrier, Exchanger, PeerExchange
from grapevine.gossip.exchange.requests import Requests
from grapevine.gossip.exchange.waits import Waits
from grapevine.gossip.mixing.gossip_round import GossipAlgorithm
from grapevine.gossip.robustness.screening import Screening, Witnesses
from grapevine.gossip.round_closing.grace import LAG, Grace
from grapevine.gossip.round_closing.policies import CloseReason
from grapevine.members.deadlines import DeadlineBounds
from grapevine_topology import RoundPlan, Schedule
from grapevine_topology.stability import stable_gain


class Driver(Protocol):
    """What a `RoundInterpreter` needs from the daemon or the simulator besides actions. These methods return at once."""

    def round_begins(self, round: int) -> None: ...

    def is_batch_done(self) -> bool:
        """Return whether the trainer has finished all chunks of the open round."""

    def num_started(self) -> int:
        """Return a number that grows with each pass of the trainer."""

    def computes_whole_batch(self) -> bool:
        """Return whether the trainer's current pass is a whole batch of a task."""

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
    """

    drains: bool
    round_timeout: float
    start_timeout: float
    bounds: DeadlineBounds
    max_staleness: int = 0

    @property
    def agreement_timeout(self) -> float:
        """How many seconds a peer waits until all agree on the members of a ring."""
        return max(self.start_timeout, self.round_timeout)


@dataclass(slots=True)
class _Batch:
    """The computation of a round, from its start until the algorithm gets the gradients.

    Attributes:
        is_in_time: Whether no peer was known to have closed the round at the start.
        reason: Why the round has closed. None while it is open.
        may_lag: See `Both`.
        lags_until: The end of the time in which such a peer finishes its pass. None while the round is open.
    """

    opened_at: float
    computes: bool
    is_in_time: bool
    reason: CloseReason | None = None
    may_lag: bool = False
    lags_until: float | None = None


class RoundInterpreter:
    """Runs the rounds of one peer. The number of the round is `Coordination.round`.

    Attributes:
        origin: The time at which the training started. The times in reports are relative to it.
        waits: The current time, the deadlines, and the request to stop.
        views: The agreement on the members of the ring; None for algorithms without a ring.
        clock: Counts the samples of a task. None for scripts, and for algorithms whose own messages have the count.
        gradients: What the trainer has computed in this round, or None.
        began: When this round began.
        computing: Seconds of this round spent computing gradients.
        accumulating: Seconds from the start of the first gradient until the round closed.
        mixing: Seconds of this round spent in the algorithm's own calculations, except during the computation.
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
        self._weighing = Weighing(algorithm.state, schedule.links)
        self.exchanger = Exchanger(algorithm, coordination, carrier, self._weighing.weight)
        progress = coordination.progress
        progress.num_started = driver.num_started
        self.waits = Waits(
            algorithm, self.exchanger, settings.bounds, settings.round_timeout, progress, driver.typical_round_seconds
        )
        self.carried = CarriedExchanges(self.exchanger, settings.max_staleness, algorithm.state.size_on_wire)
        self.screening = Screening(algorithm, Witnesses(coordination))
        self.origin = 0.0
        self.views = Views(coordination, algorithm.state_id) if isinstance(algorithm, RingAlgorithm) else None
        self.clock: SampleClock | None = None
        state = algorithm.state
        if algorithm.has_rounds and state.knows_batch_size and not (self.views or algorithm.has_parameter_server):
            self.clock = SampleClock(
                coordination, state.num_peers, state.batch_size * state.local_steps, state.own_batch_size
            )
        has_weights = state.has_script and (state.plan.model_weights or state.plan.scale_lr)
        self._sites = SitePaces(coordination, state) if has_weights else None
        self.catching_up = coordination.catching_up = CatchingUp(
            coordination.members,
            coordination.connected,
            algorithm.outliers,
            size=state.size_on_wire,
            rate=algorithm.catch_up_rate(),
            local_steps=state.local_steps,
            drift=state.num_peers * coordination.closing.needs_neighbors,
        )
        self.gradients: Accumulated | None = None
        self.began = self.computing = self.accumulating = self.mixing = 0.0
        self._algorithm = algorithm
        self._schedule = schedule
        self._gain_schedule: Schedule | None = None
        self._coordination = coordination
        self._driver = driver
        self._requests = Requests(self.exchanger, coordination, self.waits)
        self._ring: RingAgreement | None = None
        if self.views is not None:
            self._ring = RingAgreement(
                self.views, coordination, self.waits, driver.update_view, settings.agreement_timeout
            )
        self._grace = Grace(algorithm.state.local_steps)
        self._actions: Actions[RoundReport]
        self._plan: RoundPlan
        self._started: _Batch | None = None  # from `StartTrainer` until `Accumulate`
        self._opened_at: float | None = None  # when the trainer began its batch, minus `mixing` at that time
        self._close_reason = ""  # of a round whose batch is still open

    @property
    def state(self) -> PeerState:
        return self._algorithm.state

    @property
    def is_overlapping(self) -> bool:
        """Whether the trainer computes while the algorithm runs. The algorithm then only mixes, so its state stays valid."""
        return self._started is not None

    @property
    def is_mixing_pending(self) -> bool:
        """Whether the algorithm may yet change the model before the current round closes."""
        return self.is_overlapping and bool(self.carried.neighbors or not self.exchanger.is_watching)

    # events

    def begin(self) -> None:
        """Begin the next round. The next call of `resume` must have the result None."""
        self._actions = self._round()

    def resume(self, now: float, result: object) -> Action | RoundReport:
        """Continue the round with the result of the last action. Return the next action, or the report at the end of the round.

        Raises Stopped or Superseded. Raises Fatal if the members of a ring can't continue."""
        self.waits.now = now
        try:
            return self._actions.send(result)
        except StopIteration as end:
            report: RoundReport = end.value
            return report

    def cancel_round(self, error: BaseException) -> None:
        """End the round without an update, because of this exception. Cancel its exchanges, and count its samples as lost."""
        if self.gradients is not None:
            self._driver.revoke(self.gradients.num_samples, "dropped" if isinstance(error, Superseded) else "abandoned")
        self.gradients = self.waits.current = self._started = None
        self.cancel_exchanges()

    def cancel_exchanges(self) -> None:
        """Cancel all exchanges, also those that would continue in the next round."""
        self.exchanger.cancel_all()
        self.carried.cancel_all()

    def update_view(self, now: float) -> float | None:
        """Continue the agreement on the members of the ring. Return when to call this again, or None to wait for the next change."""
        assert self.views is not None
        again_at = self.views.update(now)
        self.waits.is_sum_broken = self.views.is_sum_broken
        return again_at

    # a round

    def _round(self) -> Actions[RoundReport]:
        algorithm, coordination = self._algorithm, self._coordination
        if self._ring is not None:
            yield from self._ring.begin_round()
        plan = self._plan = self._plan_round()
        if coordination.healer is not None:
            algorithm.retain_neighbors({*coordination.healer.schedule.partners, *self.carried.neighbors})
        self._driver.round_begins(plan.round)
        clock_before = algorithm.state.samples_clock
        algorithm.state.begin_round(plan.round)
        if self.clock is not None:
            self.clock.begin_round(plan.round, clock_before)
            algorithm.state.expect_clock(plan.round, self.clock.after(plan.round))
            algorithm.state.mean_samples = self.clock.mean_samples
            self._weighing.begin_round(plan.round, self.clock.paces)
        elif self._sites is not None:
            self._sites.begin_round(plan.round)
            self._weighing.begin_round(plan.round, self._sites.paces)
        self.began = self.waits.now
        self.exchanger.completed.clear()
        self.computing = self.accumulating = self.waits.seconds = self.mixing = 0.0
        generator = algorithm.round(plan if self._carries else self._weighing.plan(plan))
        answer: Answer | None = None
        while True:
            started = self.waits.now
            step = yield Advance(generator, answer)
            self.mixing += 0.0 if self.is_overlapping else self.waits.now - started
            if isinstance(step, Update):
                break
            if isinstance(step, GetSeconds):
                answer = Seconds(self.accumulating, self.waits.now - started)
            else:
                answer = yield from self._execute(step)
        self.gradients = None
        yield from self._apply_verdict()
        self.carried.rounds_trained += step.accumulated.num_samples > 0
        if step.dropped:
            self._driver.revoke(step.dropped, "dropped")
        if algorithm.broadcast is not None and not algorithm.broadcast.links:
            neighbors, has_left = self._schedule.links(plan.round, plan.peer), coordination.members.has_left
            step = step._replace(lost={j: "left" if has_left(j) else "link_down" for j in neighbors})
        total = self.waits.now - self.began
        began = self.began - self.origin
        timing = Timing(began, total, self.computing, self.accumulating, self.waits.seconds, self.mixing)
        coordination.allowance.observe_wait(self.waits.seconds)
        if self.clock is not None:
            if algorithm.state.samples_clock == clock_before:  # a plug-in may not advance it
                algorithm.state.end_round(plan.round)
            self.clock.end_round(step.accumulated.num_samples, self._weighing.end_round(step.accumulated))
            if algorithm.state.samples_clock >= algorithm.state.length.sample_limit:
                self.clock.finish(algorithm.state.samples_clock)
        elif self._sites is not None:
            self._sites.end_round(step.accumulated, self._weighing.end_round(step.accumulated))
        self.catching_up.end_round(self.exchanger.completed, step.lost, total if step.accumulated.num_samples else None)
        coordination.round += 1
        coordination.publish_giving(self.waits.now)
        if self._ring is not None:
            self._ring.end_round()
        report = RoundReport.of(plan, step, coordination, timing, algorithm.state, self.exchanger.completed)
        return report._replace(is_carrying=bool(self.carried.neighbors), links=self.carried.links)

    def _plan_round(self) -> RoundPlan:
        """Return the neighbours and weights of the round that begins."""
        algorithm, coordination, catching_up = self._algorithm, self._coordination, self.catching_up
        plan = self._schedule.plan(coordination.round, coordination.peer)
        catching_up.begin_round(plan.round)
        coordination.publish_giving(self.waits.now)
        algorithm.state.is_behind = plan.round < catching_up.gives_from
        if algorithm.state.plan.correct_drift:
            self._update_drift_gain()
        return plan if self._carries else catching_up.plan(plan)

    @property
    def _carries(self) -> bool:
        """Whether exchanges may outlast their round. They then get their weights when they end."""
        algorithm = self._algorithm
        can_carry = isinstance(algorithm, GossipAlgorithm) and algorithm.tolerates_staleness
        return can_carry and bool(algorithm.state.plan.carried_exchanges)

    def _update_drift_gain(self) -> None:
        """Derive the gain at the start, and again when healing has changed the graph."""
        healer = self._coordination.healer
        if (current := self._schedule if healer is None else healer.schedule.current) is not self._gain_schedule:
            self._gain_schedule, self._algorithm.state.drift_gain = current, stable_gain(self._schedule)

    def _execute(self, effect: Effect) -> Actions[Answer | None]:
        """Return the actions for an effect. Their result is the answer for the algorithm."""
        if isinstance(effect, Exchange):
            return self._finish_exchanges(self.exchanger.open(effect, self._plan))
        if isinstance(effect, Mix):
            return self._mix_early(effect, self._started) if self._started else self._begin_mix(effect)
        if isinstance(effect, Accumulate):
            return self._accumulate(effect)
        if isinstance(effect, StartTrainer):
            return self._start_trainer(effect)
        if isinstance(effect, Both):
            return self._accumulate_and_exchange(effect)
        if isinstance(effect, Gather):
            return self._requests.gather(effect)
        if isinstance(effect, Reply):
            return self._requests.reply(effect, is_computing=self._opened_at is not None)
        if isinstance(effect, Either):
            return self._accumulate_or_gather(effect.gather)
        if isinstance(effect, GetView):
            assert self._ring is not None
            return self._ring.get_view(effect)
        if isinstance(effect, FinishStep):
            return self._finish_step(effect)
        assert not isinstance(effect, GetSeconds)
        return self._delegate(effect)

    def _delegate(self, effect: Delegated) -> Actions[Answer]:
        """Let the driver execute an effect of the broadcast or of loader sharding, and count its time."""
        started = self.waits.now
        result = yield effect
        seconds = self.waits.now - started
        if isinstance(effect, AllReduceGradient):
            self.waits.seconds += seconds
        elif isinstance(effect, ComputeShard):
            self.computing += seconds
            self.accumulating += seconds
            num_before = 0 if self.gradients is None else self.gradients.num_samples  # before `ExtraSamples`
            result = result or (yield from self._accumulate(Accumulate()))
            self.gradients = result._replace(num_samples=num_before + result.num_samples)
        answer: Answer = result
        return answer

    # gradients

    def _start_trainer(self, effect: StartTrainer) -> Actions[None]:
        self._started = yield from self._open_batch(overlaps=True)
        self._started.may_lag = effect.may_lag
        self.waits.check_stop()

    def _open_batch(self, *, computes: bool = True, overlaps: bool = False) -> Actions[_Batch]:
        batch = _Batch(self.waits.now, computes, is_in_time=self._coordination.ahead < 0)
        self._coordination.open(batch.opened_at)
        if computes:
            yield OpenBatch(overlaps)
        return batch

    def _wait_for_close(self, batch: _Batch, until: Callable[[], bool] = lambda: False) -> Actions[None]:
        """Wait until the closing policy ends the round, or `until` returns True."""
        coordination = self._coordination
        while batch.reason is None:
            self.waits.check_stop()
            if self._ring is not None and self._ring.is_left_out:  # close at once, so that the others need not wait
                batch.reason = CloseReason.PEER_CLOSED
                return
            own_done = self._driver.is_batch_done() if batch.computes else None
            if own_done is not False and self.waits.current is None:
                self.waits.current = self.waits.now, coordination.silent
            batch.reason, again_at = coordination.decide(own_done, self.waits.now)
            if batch.reason is not None or until():
                return
            yield WaitForChange(again_at)

    def _is_pass_cut(self, batch: _Batch) -> bool:
        """Return whether other peers have closed the round during a whole batch, which would then be carried."""
        is_cut = batch.reason in (CloseReason.PEER_CLOSED, CloseReason.QUORUM)
        return is_cut and not self.settings.drains and self._driver.computes_whole_batch()

    def _lag(self, batch: _Batch, until: Callable[[], bool] = lambda: False) -> Actions[bool]:
        """Let a peer for which nobody waits finish its pass in the last closed round. Return whether `until` has interrupted that."""
        seconds = min(self._grace.lagging_seconds(), self._coordination.allowance.limit)
        if batch.lags_until is None:
            lags = batch.may_lag and self._is_pass_cut(batch) and self._coordination.ahead < 1
            batch.lags_until = self.waits.now + lags * seconds
        while self.waits.now < batch.lags_until:
            if not (yield FinishChunk(min(self.waits.now + short_seconds(seconds / LAG), batch.lags_until))):
                break
            if until():
                return True
        return False

    def _accumulate(self, effect: Accumulate, *, has_sent: bool = False, may_lag: bool = False) -> Actions[Accumulated]:
        """Let the trainer compute gradients until the closing policy ends the round, and return their sum.

        Args:
            has_sent: Whether the neighbours get this round's vector during the computation.
            may_lag: See `Both`.
        """
        batch, self._started = self._started or (yield from self._open_batch(computes=effect.computes)), None
        batch.may_lag |= may_lag
        yield from self._wait_for_close(batch)
        yield from self._lag(batch)
        coordination, opened_at, reason = self._coordination, batch.opened_at, batch.reason
        computed_until = self.waits.now if self.waits.current is None else self.waits.current[0]
        self.waits.current = None
        if self.clock is not None:
            self.clock.close_round(coordination.round)
            self._algorithm.state.expect_clock(coordination.round, self.clock.after(coordination.round))
        elif self._sites is not None:
            self._sites.close_round(coordination.round)
        if effect.keeps_open:
            self.computing += computed_until - opened_at
            self._close_reason = str(reason)
        if effect.keeps_open or not effect.computes:
            self.accumulating += self.waits.now - opened_at
            return Accumulated(zeros(0), 0, 0, 0.0, (), str(reason))
        self._grace.observe_fastest(
            coordination.allowance.batch_seconds(coordination.round) or self.waits.now - opened_at
        )
        if batch.is_in_time and not batch.may_lag and self._is_pass_cut(batch):
            seconds = min(self._grace.seconds(delays_others=not has_sent), coordination.allowance.limit)
            if seconds and (yield FinishChunk(self.waits.now + seconds)):
                computed_until = self.waits.now
        done = yield from self._close_batch(str(reason), opened_at, computed_until)
        self._grace.observe_own(computed_until - opened_at, done.num_samples / self._algorithm.state.batch_size)
        return done

    def _finish_step(self, effect: FinishStep) -> Actions[Accumulated]:
        started = self.waits.now
        while not self._driver.is_batch_done() and self.waits.now < started + effect.seconds:
            self.waits.check_stop()
            yield WaitForChange(started + effect.seconds)
        return (yield from self._close_batch(self._close_reason, started, self.waits.now))

    def _close_batch(self, reason: str, opened_at: float, computed_until: float) -> Actions[Accumulated]:
        """Return the gradients of a round that has closed.

        Args:
            opened_at: When the trainer started computing.
            computed_until: When it stopped.
        """
        if self.settings.drains and (yield FinishChunk()):
            computed_until = self.waits.now
        self.computing += computed_until - opened_at
        self.accumulating += self.waits.now - opened_at
        done: Accumulated = yield CloseBatch(reason)
        self.gradients = done
        if done.num_samples and reason != CloseReason.TIMEOUT:
            self.waits.batch_seconds = computed_until - opened_at
        done = done._replace(closed_at=self.waits.now)
        if done.num_samples and self.screening.is_enabled:
            done = self.gradients = yield from self._screen(done)
        return done

    def _apply_verdict(self) -> Actions[None]:
        """Publish the verdict on this peer, and replace the state that a fault has damaged."""
        algorithm, members = self._algorithm, self._coordination.members
        was_quarantined = members.own.is_quarantined
        self._coordination.publish_anomaly(self.screening.verdict or algorithm.dissent, self.waits.now)
        self._coordination.publish_screened(self.screening.screened, self.waits.now)
        if was_quarantined and not members.own.is_quarantined and self.screening.is_enabled:
            yield Compute(self._driver.reset_optimizer)
        if (healthy := algorithm.outliers.take_healthy_model(self._plan.peer, members.is_quarantined)) is not None:
            yield Compute(partial(algorithm.continue_with, healthy))

    def _screen(self, done: Accumulated) -> Actions[Accumulated]:
        """Return this peer's update, scaled down if it is an outlier, or with the remainder of earlier outliers."""
        screening, state, started = self.screening, self._algorithm.state, self.waits.now
        yield Compute(partial(screening.measure, done))
        self.mixing += self.waits.now - started
        screening.publish(started := self.waits.now)
        until = started + self.settings.bounds.shortest / 2  # before the deadline of any neighbour
        while screening.is_in_doubt() and self.waits.now < until:
            self.waits.check_stop()
            yield WaitForChange(until)
        self.waits.count(-1, started)
        if screening.needs_justification():
            yield Compute(partial(screening.justify, done))
        treatment = screening.judge(self._plan.round)
        state.is_withholding = treatment == "drop"
        if state.is_withholding:
            self._driver.revoke(done.num_samples, "dropped")
        if treatment != "keep" or not screening.deferral.is_idle:
            done = yield Compute(partial(screening.apply, done, treatment))
        return done

    def _accumulate_and_exchange(self, effect: Both) -> Actions[tuple[Accumulated, Inbox | MixResult]]:
        finish: Actions[Inbox | MixResult]
        if isinstance(effect.exchange, Mix):
            finish = self._begin_mix(effect.exchange)
        elif isinstance(effect.exchange, Gather):
            finish = self._requests.gather(effect.exchange)
        else:
            finish = self._finish_exchanges(self.exchanger.open(effect.exchange, self._plan))
        has_sent = not (effect.delays_others or isinstance(effect.exchange, Gather))
        done = yield from self._accumulate(effect.accumulate, has_sent=has_sent, may_lag=effect.may_lag)
        return done, (yield from finish)

    def _accumulate_or_gather(self, effect: Gather) -> Actions[EitherAnswer]:
        """Let the trainer compute gradients until the batch is finished or enough requests have arrived, whichever is first."""
        if self._opened_at is None:
            self._coordination.open(self.waits.now)
            self._opened_at = self.waits.now - self.mixing
            yield OpenBatch()
        first = yield from self._requests.gather_until_closed(effect, self._driver.is_batch_done)
        if isinstance(first, Inbox):
            return EitherAnswer(None, first)
        opened_at, self._opened_at = self._opened_at + self.mixing, None
        done = yield from self._close_batch(str(first), opened_at, self.waits.now)
        return EitherAnswer(done, Inbox({}, self.exchanger.take_losses()))

    # vectors

    def _finish_exchanges(self, exchanges: Sequence[PeerExchange]) -> Actions[Inbox]:
        """Wait until these exchanges have ended. Return the received vectors, and the reasons of the failed exchanges."""
        started = self.waits.now
        yield from self.waits.for_pending()
        last, ended_at = -1, -math.inf
        for exchange in exchanges:
            if exchange.ended_at > ended_at:
                last, ended_at = exchange.peer, exchange.ended_at
            if not (exchange.lost or self._algorithm.waits_whole_round_for(exchange.peer)):
                self.waits.deadlines.observe(exchange.peer, max(exchange.ended_at - started, 0.0))
        self.waits.count(last, started)
        return self.exchanger.results(exchanges, same_weights=True)

    def _begin_mix(self, effect: Mix) -> Actions[MixResult]:
        """Open the exchanges of a `Mix` now. Return the actions that follow the computation."""
        self._open_mix(effect)
        return self._finish_mix(effect)

    def _open_mix(self, effect: Mix) -> None:
        round, peer = self._plan.round, self._plan.peer
        num_links = max(len(self._schedule.links(round, peer)), len(effect.weights))
        self.carried.open(effect, round, num_links, self.waits.now)

    def _mix_early(self, effect: Mix, batch: _Batch) -> Actions[MixResult]:
        """Open the exchanges of a `Mix`, and return as soon as the algorithm has something to do while the trainer computes."""

        def has_work() -> bool:  # in the last round, the neighbour might not answer a further exchange
            return self.carried.has_changed(self._plan.round) and not self._is_last_round()

        self._open_mix(effect)
        self.exchanger.is_watching = True
        yield from self._wait_for_close(batch, has_work)
        self.exchanger.is_watching = False
        if batch.reason is not None and not (yield from self._lag(batch, has_work)):
            return MixResult({}, {}, frozenset(), frozenset(), has_closed=True)
        yield from self._copy_sent()
        return self.carried.collect(self._plan.round, self.waits.deadlines.observe)

    def _copy_sent(self) -> Actions[None]:
        """Let the open exchanges continue with copies, so that the algorithm may change its model."""
        while (copy := self.carried.next_copy()) is not None:
            yield Compute(partial(copy[1].copy_, copy[0]))
            self.carried.use_copy(*copy)

    def _finish_mix(self, effect: Mix) -> Actions[MixResult]:
        """Return the exchanges that have ended after a short wait, and carry the others into the next round."""
        carried = self.carried
        if not effect.only_collects:
            has_waited = effect.keeps_in_step and (yield from self._wait_for_answers())
            # A transfer that begins only now gets the time that it would have had during the computation.
            yield from self._wait_for_models(extra=has_waited * self.accumulating + effect.extra_seconds)
            yield from self._copy_sent()
            carried.carry(self._plan.round)
        return carried.collect(self._plan.round, self.waits.deadlines.observe)

    def _wait_for_answers(self) -> Actions[bool]:
        """Wait until the neighbours have begun this round's exchanges, for at most the shortest deadline. Return whether any had not."""
        started = self.waits.now
        until = started + max(self.settings.bounds.shortest, 2 * self._driver.typical_round_seconds())
        while self.carried.has_unanswered() and self.waits.now < until and self._coordination.neighbors_ahead() < 1:
            self.waits.check_stop()
            yield WaitForChange(self.waits.now + SHORT_SECONDS)
        self.waits.count(-1, started)
        return self.waits.now > started

    def _wait_for_models(self, extra: float) -> Actions[None]:
        """Wait for the short exchanges, which may take `extra` more seconds, and then for those that can't be carried."""
        carried, pending, started = self.carried, self.exchanger.pending, self.waits.now
        awaited = carried.close_round(started, extra + short_seconds(self.accumulating))
        due_at = started + extra + longest_wait(self.accumulating)
        if self._coordination.neighbors_ahead() < 1:  # otherwise this peer has to catch up
            pending.update({exchange.peer: exchange for exchange in awaited})
        while not (self.waits.is_stopping or (yield WaitForExchanges(due_at)) or self.waits.now >= due_at):
            pass
        pending.clear()
        self.waits.check_stop()
        carried.cancel_stalled(self.waits.now, self.waits.deadline)
        if overdue := carried.overdue(is_last_round=self._is_last_round()):
            pending.update({exchange.peer: exchange for exchange in overdue})
            yield from self.waits.for_pending()
        last = max(overdue or awaited, key=lambda exchange: exchange.ended_at, default=None)
        self.waits.count(-1 if last is None else last.peer, started)

    def _is_last_round(self) -> bool:
        round, state = self._plan.round, self._algorithm.state
        length = state.length
        return round + 1 >= (length.max_rounds or math.inf) or state.clock_after(round) >= length.sample_limit
