"""A peer that runs an algorithm: it trains in rounds until a limit or a request to stop, with snapshots and checkpoints."""

import asyncio
import json
import logging
import math
import time
from abc import abstractmethod
from collections import Counter
from collections.abc import AsyncIterator, Callable
from contextlib import ExitStack, asynccontextmanager, suppress
from dataclasses import replace
from typing import Self

from torch import Tensor

from grapevine.assembly.non_iid import NonIidWatch
from grapevine.assembly.parts import counts_rounds, has_replicas, make_round_settings
from grapevine.daemon.base_peer import BasePeer
from grapevine.daemon.checkpointing import Checkpointing
from grapevine.daemon.joining import JoiningWithState, NewerState, Restart, StartRules
from grapevine.daemon.parts import Parts
from grapevine.daemon.round_runner import RoundRunner
from grapevine.daemon.run_clock import FOLLOW_SECONDS, RUN_SECONDS
from grapevine.daemon.run_limits import RunLimits
from grapevine.daemon.snapshots import Snapshots
from grapevine.daemon.time_left import TimeLeft
from grapevine.daemon.watches.partition_watch import PartitionWatch
from grapevine.gossip.actions import Action, CatchUp, Stopped
from grapevine.gossip.core.algorithm import RoundBroken
from grapevine.gossip.core.newest import RUN_SAMPLES
from grapevine.gossip.core.outliers import CORRUPT, OUTLIER
from grapevine.gossip.core.round import RoundReport
from grapevine.gossip.core.run_length import RunLength
from grapevine.members.anomaly import Anomaly
from grapevine.members.digest import Digest
from grapevine.members.records import State
from grapevine.monitoring.metrics import Validates
from grapevine.monitoring.report.figures import Measured
from grapevine.monitoring.tracing import open_tracing
from grapevine.options.config import Config
from grapevine.system.allocator import release_free_memory
from grapevine.system.exit_codes import ExitCode, Fatal
from grapevine.system.logs import event
from grapevine.training.chunks.accumulator import NONFINITE_LIMIT, Samples, Verdict
from grapevine.training.chunks.trainer import ChunkEvent
from grapevine.transport.base import Transport
from grapevine.wire.gossip_pb2 import Invitation, StatusReply

log = logging.getLogger("grapevine.peer")

#: How long the current round may continue after a request to stop, so that the last checkpoint contains it.
LAST_ROUND_SECONDS = 2.0
#: How long the trainer may need to finish its chunk at the end of the training.
TRAINER_SECONDS = 10.0
#: If the link to a peer is lost, how long to wait for the record in which that peer announces its exit.
GOODBYE_SECONDS = 2.0


class Peer(BasePeer):
    """A peer that trains in rounds with an `Algorithm`. It sees only a flat vector and a `RoundTrainer`.

    A subclass builds the `Parts`, and implements the hooks below the constructor. It may also extend what happens at a limit or a stop.

    Args:
        parts: Their trainer calls `_on_trainer_event` after each chunk. The peer stops the trainer, also if this constructor fails.
        make_transport: Creates the transport. It receives this object during construction, and may use its `peer`, `identity` and `parts`.

    Attributes:
        has_reached_limit: Whether a limit for rounds, samples or seconds has ended the training, or the run is complete.
        limits: Those of this peer and of the run.
    """

    #: See `Checkpointing`.
    resumes_by_folder = False

    joining: JoiningWithState

    def __init__(
        self, config: Config, parts: Parts, make_transport: Callable[[Self], Transport], rules: StartRules
    ) -> None:
        self.parts, self.has_reached_limit = parts, False
        self._trainer_stopped = self._was_behind = False
        self._fates: Counter[str] = Counter()  # chunks by what happened to them; only the trainer's thread writes it
        self._time_limit: asyncio.TimerHandle | None = None
        self._last_round: asyncio.TimerHandle | None = None  # cancels the current round after a request to stop
        self._counts_of_others = 0, 0  # see `run_counts`
        self._length, self._estimate, peer = parts.algorithm.state.length, TimeLeft(), parts.identity.peer

        with ExitStack() as after_error:  # the caller can't clean up if the constructor fails
            after_error.callback(parts.trainer.stop, TRAINER_SECONDS)
            self._checkpoints = Checkpointing(
                config, peer, parts.identity.fingerprint, problem=parts.problem, by_folder=self.resumes_by_folder
            )
            after_error.callback(self._checkpoints.close)
            self._spans = open_tracing(config, peer)
            if self._spans is not None:
                after_error.callback(self._spans.shut_down)
            health = self._checkpoints.health if self._checkpoints.are_written else None
            super().__init__(config, parts.identity, parts.schedule, make_transport, parts, self._spans, health)
            self.identity.run_id.meet(self._checkpoints.run_id)
            if rules.searches or (config.peers == 1 and config.addresses):
                # A lone host may have lost the state that the next one brings.
                self.identity.run_id.min_founders = 2
            self.limits = RunLimits(config, self.control.coordination.members, self._length)
            self.runner = RoundRunner(parts, self.control, make_round_settings(config), self._execute)
            self.totals, self.exchanges = self.runner.totals, self.runner.exchanges
            self.snapshots = self._make_snapshots()
            self.joining = JoiningWithState(config, parts, self.control, self._checkpoints, self.snapshots, rules)
            self._non_iid = NonIidWatch(config, parts.algorithm.state.plan, prints=self.prints_notices)
            self.partitions = PartitionWatch(
                self.control.coordination,
                self.transport,
                self.control.announce,
                self.runner.interpreter,
                prints=self.prints_notices,
            )
            self._export(self.runner.interpreter.waits.deadline_seconds, self._fates, self._build())
            after_error.pop_all()

    # hooks

    @abstractmethod
    def _make_snapshots(self) -> Snapshots: ...

    @abstractmethod
    def _build(self) -> Validates | None:
        """Create the other objects of the subclass, at the end of the constructor. Return the one that validates, for the metrics."""

    async def _before_training(self) -> None:
        """Run after the peer has its start state, and before it announces its training."""

    async def _before_round(self) -> bool:
        """Run before each round. Return False to end the training instead."""
        return True

    async def _after_round(self) -> None:
        """Run after each finished round, before the limits are checked."""

    @abstractmethod
    async def _between_rounds(self, *, is_last: bool) -> None:
        """Call `Snapshots.between_rounds`, which may write a checkpoint. Then catch up with the other peers if that is necessary."""

    async def _after_training(self) -> None:
        """Run after the last round, also after an error. This must stop the trainer."""
        await self._stop_trainer()

    # life cycle

    @property
    def resumed(self) -> str:
        """The round and the model with which this process continued; "" for a new run."""
        return self.joining.resumed

    @asynccontextmanager
    async def _running(self) -> AsyncIterator[None]:
        self._background.append(asyncio.create_task(self.partitions.pauses.run()))
        async with super()._running():
            yield

    async def _train(self) -> None:
        trainer, is_late = self.parts.trainer, self.joining.is_late
        self.limits.begin()
        self._checkpoints.begin(self.parts.algorithm.state.samples_clock, is_late=is_late)
        if self.joining.resumed:
            release_free_memory()  # that of the snapshot
        await self._before_training()
        self._name_run()
        self._announce_training()
        self.runner.interpreter.origin = time.monotonic()
        trainer.begin()
        for begin in self.on_start:
            begin()
        trainer.start()
        self.snapshots.clock.follow()
        if has_replicas(self.config):
            seconds_before = self.snapshots.clock.missed if is_late else 0.0
            self._background.append(asyncio.create_task(self.partitions.run(seconds_before)))
        self._set_time_limit()
        following = asyncio.create_task(self._follow_clock())
        try:
            with suppress(Stopped):
                await self._run_rounds()
            self._raise_fatal()
        except RoundBroken as broken:
            self._raise_fatal()
            if not await self._has_left_in_order(broken.peer):
                raise Fatal(ExitCode.LOST, broken.error_message(self.config.algorithm)) from None
            self._end_without(broken)
        finally:
            self.runner.interpreter.cancel_exchanges()
            self.snapshots.end()
            self._ended_at = self._loop.time()
            for running in (following, self._time_limit, self._last_round):
                if running is not None:
                    running.cancel()
            await self._after_training()
            # The trainer has computed the gradients of these samples, but no finished round contains them. Count them as abandoned.
            trainer.revoke(trainer.samples.applied - self.runner.totals.samples)

    def _name_run(self) -> None:
        """Give the run an id, if it has none and enough peers take part."""
        if not self.identity.run_id.tokens:
            own = self.control.coordination
            records = [held.member for held in own.members.held.values()]
            self.identity.run_id.begin(records, {self.peer, *own.connected()}, self.config.peers)

    async def _run_rounds(self) -> None:
        control = self.control
        self._check_samples()  # a checkpoint may have reached this limit already
        while control.round < self._max_rounds and (not self.stop_reason or self._take_extra_round()):
            if not await self._before_round():
                break
            control.neighbors.update()
            if (report := await self.runner.run_round()) is not None:
                self._record(report)
                await self._after_round()
                self._check_limits()
                await self._between_rounds(is_last=control.round >= self._max_rounds or bool(self.stop_reason))
        if control.round >= self._max_rounds:
            self._reach_limit(f"{control.round} rounds are done", "max_rounds")

    async def _execute(self, action: Action) -> object:
        """Execute an action that the `RoundRunner` delegates."""
        assert isinstance(action, CatchUp), "this trainer does not share its batches"
        return await self.snapshots.catch_up(action)

    def _record(self, report: RoundReport) -> None:
        """Add a finished round to the statistics, the log and the watches."""
        control = self.control
        if self.parts.algorithm.shares_batches:  # a step has no exchanges that could be dropped
            self.totals.count_alone(control.is_cut_off())
        elif control.coordination.healer is not None and not (report.num_received or report.lost):
            # A repaired graph has no edges to lost peers, so no exchange with them is dropped.
            self.totals.rounds_alone += control.is_cut_off()
        self.edge_rates.add(report.mixed, self._loop.time())
        self.metrics.round(report)
        self.monitor.round(report)
        self._log_refused(report)
        self._log_behind(report.round)
        self.partitions.add(report)
        if self._non_iid.is_needed:
            self._non_iid.add(self.peer, self.totals.slow_edge(self.peer))

    def _check_limits(self) -> None:
        """Compare the progress with the limits after a round, and before its checkpoint."""
        self._estimate.add(self.seconds(), self.run_counts)
        self._check_samples()
        if self._checkpoints.are_written:
            self.fault_watch.check()  # before a new checkpoint replaces one that must be kept

    @property
    def _needs_common_round(self) -> bool:
        """Whether the run resumes from a round that all peers have saved. A stop can reach them a round apart, so each saves two."""
        return self.config.closing == "barrier" and self.parts.algorithm.has_rounds and self.num_ready() > 1

    def _take_extra_round(self) -> bool:
        """Return whether to run another round, although the peer must stop."""
        return False

    def _log_refused(self, report: RoundReport) -> None:
        """Log the vectors that have arrived from neighbours in this round, but were not used because they were damaged or too different."""
        for neighbor, reason in report.lost.items():
            if why := _REFUSED.get(reason):
                refused = event("vector-refused", neighbor=neighbor, round=report.round, reason=reason)
                log.warning("peer %d did not mix with peer %d: %s", self.peer, neighbor, why, extra=refused)

    def _log_behind(self, round: int) -> None:
        was_behind, self._was_behind = self._was_behind, self.runner.interpreter.catching_up.is_behind
        if self._was_behind and not was_behind:
            message = "peer %d is far behind; its model does not count until it has caught up with its neighbours"
            log.info(message, self.peer, extra=event("behind", round=round))
        elif was_behind and not self._was_behind:
            log.info("the model of peer %d counts again", self.peer, extra=event("behind-ended", round=round))

    async def _has_left_in_order(self, lost: int) -> bool:
        """Return whether a lost peer announces its exit within GOODBYE_SECONDS, or this peer itself has to stop."""
        until = self._loop.time() + GOODBYE_SECONDS
        while not (self.control.coordination.members.has_left(lost) or self.stop_reason):
            if self._loop.time() >= until:
                return False
            await self.control.state_changed.next(until - self._loop.time())
        return True

    def _keep_checkpoints(self, anomaly: Anomaly) -> str:
        return self._checkpoints.keep_before(anomaly.since, is_own_round=self.parts.algorithm.has_rounds)

    @property
    def _max_rounds(self) -> float:
        return self.limits.applied.of("max_rounds") if counts_rounds(self.config, self.peer) else math.inf

    @property
    def _own_length(self) -> RunLength:
        """The run's limit in samples, or this peer's if that is lower."""
        limits = self.limits.applied
        return RunLength(int(limits.max_samples), limits.max_epochs, self._length.epoch_samples)

    def _check_samples(self) -> None:
        length = self._own_length
        if self.parts.algorithm.state.samples_clock >= (limit := length.sample_limit):
            self._reach_limit(length.stop_reason(limit), "max_epochs" if length.ends_by_epochs else "max_samples")

    @property
    def run_counts(self) -> tuple[int, int]:
        """The round and the sample clock of the run, for display. An idle or late peer of shared batches has them from the others."""
        return max((self.control.round, self.parts.algorithm.state.samples_clock), self._counts_of_others)

    def _follow_counts(self) -> None:
        """Read how far the reachable peers are. After the training, keep the last values, because the others leave."""
        if self.parts.algorithm.shares_batches and self._ended_at == math.inf:
            newest = self.joining.newest
            self._counts_of_others = max((each.round for each in newest.trainers()), default=0), newest.samples() or 0

    def _progress(self) -> dict[str, float]:
        """Return the `epoch`, the `progress` and the `seconds_left` of the run, as far as they are known."""
        self._follow_counts()
        counts, limits = self.run_counts, (self._max_rounds, self._own_length.sample_limit)
        seconds, max_seconds = self.snapshots.clock.seconds(), self.limits.applied.of("max_seconds")
        known = self._estimate.estimate(self.seconds(), counts, limits, seconds, max_seconds)
        return known if (epoch := self._length.epochs(counts[1])) is None else known | {"epoch": epoch}

    async def _follow_clock(self) -> None:
        """Keep the time limit on the run's clock, and the time left on its progress. Never returns."""
        added = self.run_counts
        while True:
            await asyncio.sleep(FOLLOW_SECONDS)
            self._follow_counts()
            if self.run_counts == self._counts_of_others != added:  # this peer may finish no rounds
                self._estimate.add(self.seconds(), added := self.run_counts)
            if not self.stop_reason and self.snapshots.clock.follow():
                self._set_time_limit()

    def _set_time_limit(self) -> None:
        if self._time_limit is not None:
            self._time_limit.cancel()
        if limit := self.limits.applied.max_seconds:
            seconds = max(limit - self.snapshots.clock.seconds(), 0.0)
            self._time_limit = self._loop.call_later(seconds, self._reach_time_limit)

    def _reach_time_limit(self) -> None:
        self._reach_limit(f"{self.limits.applied.max_seconds:g} s are over", "max_seconds")

    def _reach_limit(self, reason: str, option: str = "") -> None:
        """End the training at the limit of an option, or without one because the run is complete."""
        self.has_reached_limit = self._is_complete = True
        self._end(reason)

    def _end_without(self, broken: RoundBroken) -> None:
        """End the training, because a peer that the algorithm needs has left."""
        self._end(f"peer {broken.peer} left, and {self.config.algorithm} needs {broken.needs}")

    def _end(self, reason: str) -> None:
        """End the training of this peer. With checkpoints, the current round first gets some time to finish."""
        if not (self._checkpoints.are_written and self.state == "training"):
            super()._end(reason)
        elif self._last_round is None:
            self.stop_reason = self.stop_reason or reason
            self._last_round = self._loop.call_later(LAST_ROUND_SECONDS, self._cancel_last_round)

    def _cancel_last_round(self) -> None:
        self._interrupt()

    def _interrupt(self) -> None:
        self.runner.request_stop()

    async def _leave(self) -> None:
        await self._stop_trainer()
        await super()._leave()
        await self._checkpoints.finish()
        self._checkpoints.close()
        self.runner.close()

    async def close(self) -> None:
        """Export the last spans, stop the trainer and unlock the checkpoints, also if the peer has never run."""
        if self._spans is not None:
            await self._spans.close()
        await self._stop_trainer()
        self._checkpoints.close()

    async def _stop_trainer(self) -> None:
        """Stop the trainer, unless it was stopped before."""
        if not self._trainer_stopped:
            self._trainer_stopped = True
            self.parts.trainer.stop(TRAINER_SECONDS)

    # events of the links

    def on_membership(self) -> None:
        self._estimate.set_num_peers(self.num_ready())
        if self.state == "training":
            self._name_run()
            self._follow_counts()
        if self.limits.update() and self.state == "training" and self._ended_at == math.inf and not self.stop_reason:
            self._set_time_limit()
        coordination = self.control.coordination
        if coordination.members.num_slots > self.config.peers:
            added = (j for j in (self.peer, *coordination.connected()) if j >= self.config.peers)
            self.parts.algorithm.state.num_added = sum(1 for _ in added)
        self.runner.update_view()

    def _find_newer_state(self, *, has_one_model: bool) -> NewerState | None:
        """Return the error with which this peer should leave its run, if a late peer has a newer state."""
        samples, newest = self.parts.algorithm.state.samples_clock, self.joining.newest
        if (claimant := newest.claimant(samples)) is not None:
            holder, state = claimant.slot, claimant.checkpoints[0]
        elif not has_one_model and (rival := newest.rival(samples)) is not None:
            holder, state = rival
        else:
            return None
        addresses, connected = self.control.neighbors.addresses, self.control.coordination.connected()
        return NewerState(
            f"peer {self.peer}: peer {holder} has a newer state, with {state.samples_clock:,} samples instead of {samples:,}",
            Restart(state, {j: addresses[j] for j in connected if j in addresses}),
            holder,
        )

    def _reachable(self) -> set[int]:
        return {*self.control.coordination.connected()} - {self.peer}

    def sleepers(self) -> list[int]:
        """Return the processes of the peers that have neither left nor can be reached."""
        records, present = self.control.coordination.members.held, {self.peer, *self._reachable()}
        return [each.process for j, (each, _) in records.items() if j not in present and not each.has_left]

    def _why_no_end(self) -> str:
        has_begun = self.control.coordination.members.own.state >= State.TRAINING or self.control.coordination.has_begun
        return "" if has_begun else "its training has not begun; stop the peers instead"

    def on_broadcast(self) -> None:
        self.runner.free_memory()

    # events of the trainer

    def _on_trainer_event(self, event: ChunkEvent) -> None:
        """Handle the end of a chunk, on the thread of the trainer. Wake the event loop only if the chunk can end a round, or has failed."""
        if self._spans is not None:
            self._spans.chunk(event)
        if event.verdict is not None:
            carried = event.staleness and event.verdict is Verdict.COUNTED
            self._fates["carried" if carried else _FATES[event.verdict]] += event.num_chunks
        is_awaited = self.config.in_flight == "drain" or event.num_samples >= self.config.batch_size
        if event.quota_done or is_awaited or event.verdict is not Verdict.COUNTED:
            self._loop.call_soon_threadsafe(self._on_chunk, event)

    def _on_chunk(self, event: ChunkEvent) -> None:
        if event.nonfinite_in_a_row >= NONFINITE_LIMIT:
            why = f"{event.nonfinite_in_a_row} chunks in a row had NaN or infinite gradients"
            self._fail(Fatal(ExitCode.NONFINITE, f"peer {self.peer}: {why}; lower --lr or check the data"))
        self.control.state_changed.set()

    # the model and the statistics

    async def snapshot(self) -> tuple[int, Tensor]:
        return await self.runner.snapshot()

    async def complete_snapshot(self, *, of_script: bool = False) -> Tensor | None:
        return None if of_script else await self.snapshots.for_other_peer()

    def invitation(self, client: int = 0) -> Invitation:
        """Return an invitation with the limits of the run, so that a new peer does not repeat a wrong one of this peer."""
        invitation, limits = super().invitation(client), self.limits
        outvoted = {
            name: value
            for name, value in limits.agreed.options().items()
            if limits.agreed.of(name) != limits.own.of(name)
        }
        if outvoted and limits.agreed.has_end:
            invitation.options = json.dumps(json.loads(invitation.options) | outvoted)
        return invitation

    def status(self) -> StatusReply:
        status = super().status()
        status.samples_clock = self.parts.algorithm.state.samples_clock
        status.further.update(self._progress())
        status.is_behind = self.runner.interpreter.catching_up.is_behind
        return status

    def _digest(self) -> Digest:
        digest = super()._digest()
        further = {**digest.further, RUN_SECONDS: self.snapshots.clock.seconds()}
        if self._started_at < math.inf:
            further[RUN_SAMPLES] = float(self.parts.algorithm.state.samples_clock)
        return digest._replace(further=further, **self.runner.awaited_peers())

    def _work(self) -> tuple[Samples, float, float]:
        return self.parts.trainer.samples, *self.parts.trainer.seconds

    def _measure(self) -> Measured:
        algorithm = self.parts.algorithm
        epochs = algorithm.state.length.epochs(algorithm.state.samples_clock)
        return replace(super()._measure(), samples_of_workers=algorithm.samples_of_workers, epochs=epochs)


#: The reasons for which a received vector is not used, each with the text for the log.
_REFUSED = {
    OUTLIER: "their vectors differ too much",
    CORRUPT: "the vector of one of them is damaged or not finite",
}
#: The metric label for each outcome of a chunk.
_FATES = {Verdict.COUNTED: "finished", Verdict.REDO: "redone", Verdict.NONFINITE: "nonfinite"}
