"""Ends the run of a task with the same model on all peers (daemon/final_model.py).

A peer that has reached the run's limit stays until all reachable peers have the final model. For `--target-loss`, one peer evaluates means
during the training, and publishes the first one that is good enough. Early stopping does the same (validation/). The replicas never
change, so a run can resume exactly.

The integer buffers are those of the leader, because a mean of integers is no integer. They follow the model in the same vector.
Other state, such as an EMA teacher, is copied separately (final_state.py).
"""

import asyncio
import math
from collections.abc import Awaitable, Callable, Collection, Iterator, Mapping
from contextlib import contextmanager, suppress
from typing import Any, Final

import torch
from torch import Tensor

from grapevine.assembly.parts import has_replicas, parameter_server_of
from grapevine.daemon.control_links import ControlLinks
from grapevine.daemon.final_model import FinalModel
from grapevine.daemon.mean_model import checksum
from grapevine.daemon.piece_streams import StreamBroken
from grapevine.daemon.round_runner import RoundRunner
from grapevine.daemon.run_clock import RUN_SECONDS
from grapevine.daemon.run_limits import RunLimits
from grapevine.daemon.watches.partition_watch import PartitionWatch
from grapevine.gossip.allreduce.ring import RingAlgorithm
from grapevine.gossip.core.algorithm import is_finite, zeros
from grapevine.gossip.ending import TaskEnding, absence_of, holders, is_hung
from grapevine.members.absence import CAUSES, Absence
from grapevine.members.loop_progress import LoopProgress
from grapevine.members.outcome import MAX_MISSING, Outcome
from grapevine.members.records import Member, State
from grapevine.monitoring.report.totals import LOSS_ROUNDS
from grapevine.options.config import Config
from grapevine.system.event_loop import Interrupted, unless_stopped
from grapevine.system.exit_codes import ExitCode, Fatal
from grapevine.tasks.final_state import FinalState
from grapevine.tasks.parts import TaskParts
from grapevine.tasks.quorum import NAMED_RETURN, Quorum
from grapevine.transport.base import ExchangeKey
from grapevine.transport.codec import AFTER_ALL_ROUNDS

#: The longest pause between two checks of the records, once the end has begun.
CHECK_SECONDS: Final = 0.25
#: Peers wait at least this long for one that publishes no progress.
MIN_PATIENCE_SECONDS: Final = 30.0
#: The stop reason of a peer whose training another peer has ended.
COMPLETE: Final = "the training is complete"


def pack_integers(integers: Mapping[str, Tensor]) -> Tensor:
    """Return a finite float32 vector with two bytes of the buffers in each element."""
    data = [each.cpu().contiguous().view(-1).view(torch.uint8) for each in integers.values() if each.numel()]
    if not data:
        return zeros(0)
    return (
        torch.cat([*data, torch.zeros(sum(map(len, data)) % 2, dtype=torch.uint8, device="cpu")])
        .view(torch.int16)
        .float()
    )


def unpack_integers(packed: Tensor, like: Mapping[str, Tensor]) -> dict[str, Tensor]:
    """Invert `pack_integers`. `like` has the names, shapes and dtypes."""
    data, integers = packed.to(torch.int16).view(torch.uint8), {}
    for name, each in like.items():
        if each.numel():
            integers[name], data = data[: each.nbytes].clone().view(each.dtype).view(each.shape), data[each.nbytes :]
    return integers


class TaskEnd(FinalModel):
    """One peer's part in the end of a task's run.

    Args:
        stop: Ends the training of this peer with a reason, because the run is complete.
        drain: Waits until a checkpoint has freed its copy of the state, so that the mean does not add to that memory.
        is_behind: Returns whether this peer lacks steps of the common model.
        is_outdated: Returns whether a joining peer has a newer state than the peers that are ending the run.
        before_final: Gets the source of the final model, and the model unless this peer has just evaluated it. Returns
            `Outcome.has_collapsed`.

    Attributes:
        final_state: The state of the final model that is not in its vector.
        changed: The owner sets it after each urgent change of the records.
    """

    _ending: TaskEnding

    def __init__(
        self,
        config: Config,
        parts: TaskParts,
        control: ControlLinks,
        runner: RoundRunner,
        partitions: PartitionWatch,
        limits: RunLimits,
        quorum: Quorum,
        *,
        stop: Callable[[str], None],
        drain: Callable[[], Awaitable[None]],
        is_behind: Callable[[], bool],
        is_outdated: Callable[[], bool],
        before_final: Callable[[int | None, Tensor | None], Awaitable[bool]],
    ) -> None:
        self._config, self._parts, self._stop, self._drain = config, parts, stop, drain
        self._is_behind, self._before_final, self._is_busy, self._limits = is_behind, before_final, False, limits
        self._quorum, self._has_collapsed, self._is_outdated = quorum, False, is_outdated
        self._size, self._server = len(runner.master.params), parameter_server_of(config)
        one = not has_replicas(config) or isinstance(parts.algorithm, RingAlgorithm)
        ending = TaskEnding(max(config.round_timeout, MIN_PATIENCE_SECONDS), self._server, has_one_model=one)
        size = self._size + len(pack_integers(parts.replica.integers))
        super().__init__(control, runner, partitions, ending, size, config.round_timeout, has_one_model=one)
        self.final_state = FinalState(
            parts.replica, control, config.round_timeout, is_private=config.partition == "own"
        )
        self.changed = asyncio.Event()
        self._has_begun, self._is_missed, self._has_finished = asyncio.Event(), asyncio.Event(), asyncio.Event()
        self._stopped: Outcome | None = None
        self._complete_sites: set[int] = set()  # a later restart replaces their records

    # the result

    @property
    def outcome(self) -> Outcome | None:
        """Describes the final model, or is None if this peer does not have it."""
        return self._members.own.outcome if self._own.mean else self._stopped

    @property
    def is_stopped(self) -> bool:
        """Whether the model comes from `gather_stopped`, and not from a complete training."""
        return self._stopped is not None

    async def gather_stopped(self, rounds: int) -> None:
        """Make the run's model this peer's final one, while the stopped peers are still there. The run itself is not complete."""
        others = self._control.coordination.members.held.keys() - {self._control.peer}
        await self._drain()
        if self.has_one_model and self._server in (None, self._control.peer):
            model, rounds, count = await self._copy(0), self._runner.master.rounds, 1
        else:
            model = await self.means.gather(others, pack_integers(self._parts.replica.integers))
            await self.final_state.choose(self.means.summands - {self._control.peer})
            count = len(self.means.summands)
        self.means.mean, self._stopped = model, Outcome(rounds, self._parts.algorithm.state.samples_clock, count)

    def model(self) -> tuple[Tensor, Mapping[str, Tensor]] | None:
        """Return the final model [d] and its integer buffers, if this peer has them."""
        if (mean := self.means.mean) is None:
            return None
        integers = self.final_state.state.get("integers") or unpack_integers(
            mean[self._size :], self._parts.replica.integers
        )
        return mean[: self._size], integers

    def missing_sites(self) -> str:
        """Return the error message for a complete run that lacks the private data of a site, or ""."""
        missing = self._missing(is_early=True) if self.outcome is None else self.outcome.missing
        names = " and ".join(
            f"peer {each.site} ({CAUSES[each.cause]})" for each in missing if not self.is_allowed(each)
        )
        return names and f"the run ended without {names}; the saved model is that of the remaining sites"

    def is_allowed(self, missing: Absence) -> bool:
        """Return whether the options of the run or of that site permit its absence, or it has returned."""
        config = self._config
        return missing.cause in ("", "ended") or (
            missing.cause == "absent" and (config.min_peers or config.peers) < config.peers
        )

    # during the training

    @property
    def has_begun(self) -> bool:
        """Whether a reachable peer has completed the training."""
        return any(each.loop.num_ended for each in self._peers().values())

    def is_own_limit(self, option: str) -> bool:
        """Return whether the run continues after this peer has reached its limit, for instance `max_seconds`."""
        records = (self._members.held[slot].member for slot in self._control.coordination.connected())
        others = (each.limits.of(option) for each in records if each.state <= State.TRAINING)
        # With limits in different units, the run has ended when more than half of its peers have reached theirs.
        voters = [each for each, _ in self._members.held.values() if not each.is_evicted]
        num_ended = 1 + sum(
            any(each.cause == "ended" and each.site == m.slot for each in m.outcome.missing) for m in voters
        )
        return (
            2 * num_ended <= len(voters)
            and self._limits.is_lower(option)
            and max(others, default=0) > self._limits.own.of(option)
        )

    def leave_at_own_limit(self) -> None:
        """Publish that this peer's training has ended normally, so that its missing data are no error."""
        self._publish(outcome=Outcome(missing=(Absence(self._control.peer, cause="ended"),)))

    async def until_missed(self) -> None:
        """Wait until the run ends while this peer is still joining it, and stop the peer."""
        await self._is_missed.wait()
        self._stop(COMPLETE)

    async def watch(self) -> None:
        """Stop this peer when the run has ended without it."""
        has_own_rounds = has_replicas(self._config) and not self._parts.algorithm.has_rounds
        length = self._parts.algorithm.state.length
        while not self._own.num_ended:
            await self.changed.wait()
            self.changed.clear()
            if not any(held.member.loop.num_ended or held.member.loop.mean for held in self._members.held.values()):
                continue
            own, ended = self._members.own, [m for m in self._peers().values() if m.loop.num_ended or m.loop.mean]
            if ended:
                self._has_begun.set()
            if own.state < State.TRAINING:  # with other limits, this process extends the run
                is_same_end = any(each.limits == own.limits for each in ended)
                if self._members.rival is None and is_same_end and not self._is_outdated():
                    self._is_missed.set()
            elif outcomes := [each.outcome for each in ended if each.loop.mean]:
                self._stop(self._reason(outcomes))
            elif has_own_rounds and any(length.sample_limit <= each.outcome.samples for each in ended):
                # A finished peer exchanges no more counts, so the local sample clock would lag.
                self._stop(length.stop_reason(length.sample_limit))

    def _reason(self, outcomes: Collection[Outcome]) -> str:
        """Return why the run has ended with these final models."""
        if target := max(each.target_loss for each in outcomes):
            return f"target loss {target:g} reached"
        if any(each.is_stopped_early for each in outcomes):
            config, patience = self._config, self._config.early_stopping_patience or 0
            count, unit = (patience * config.eval_steps, "round") if config.eval_steps else (patience, "epoch")
            return f"stopped early: {config.monitor} has not improved for {count} {unit}{'s' * (count != 1)}"
        return COMPLETE

    @contextmanager
    def busy(self) -> Iterator[None]:
        """Count a `with` block as progress, unless the trainer hangs. The block must have its own deadlines."""
        self._is_busy = True
        try:
            yield
        finally:
            self._is_busy = False

    async def keep_publishing(self) -> None:
        """Publish this peer's progress during the end, so that the others keep waiting. Never returns."""
        await self._has_begun.wait()
        while True:
            samples = self._runner.totals.samples
            await asyncio.sleep(self._ending.patience / 4)
            is_working = self._runner.totals.samples > samples or (self._is_busy and not is_hung(self._members.own))
            if is_working or self._is_transferring or self.final_state.num_transfers:
                self._publish(loop=self._own._replace(rounds=self._own.rounds + 1))

    async def check_target(self, loss_of: Callable[[Tensor, Outcome], Awaitable[float]], seconds: float) -> None:
        """Evaluate the run's current model. If that has reached the target, make it the final model.

        Args:
            seconds: The training time so far.
        """
        with suppress(Interrupted):  # at a limit, the final mean needs the links
            await unless_stopped(self._has_finished, self._try_target(loss_of, seconds))

    async def _try_target(self, loss_of: Callable[[Tensor, Outcome], Awaitable[float]], seconds: float) -> None:
        model, outcome = await self.current_model()
        counts = self._quorum.is_overdue or not self._quorum.objection(self.summands, needs_judge=False)
        outcome = outcome._replace(target_loss=self._limits.agreed.target_loss, seconds=seconds)
        loss = await loss_of(model[: self._size], outcome)
        if counts and outcome.rounds and outcome.target_loss and loss <= outcome.target_loss:
            await self.stop_with(model, outcome)

    def is_evaluator(self, is_able: Callable[[Member], bool]) -> bool:
        """Return whether this peer is now the one among the able peers that evaluates the run's model."""
        if self._is_behind() or self._own.mean or self._own.num_ended:
            return False
        peer = self._control.peer
        return self._ending.evaluator(filter(is_able, self._peers().values()), peer) == peer

    @property
    def summands(self) -> Collection[int] | None:
        """The peers in the last mean that this peer has computed, or None if all peers train one model."""
        return None if self.has_one_model else self.means.summands

    async def current_model(self) -> tuple[Tensor, Outcome]:
        """Return the run's model during the training, followed by its integer buffers, and its description."""
        await self._drain()
        if self.has_one_model:
            return await self._copy(0), self._outcome(is_early=True)
        others = self._peers().keys() - {self._control.peer}
        model = await self.means.gather(others, pack_integers(self._parts.replica.integers))
        return model, self._outcome(is_early=True)

    async def stop_with(self, model: Tensor, outcome: Outcome) -> None:
        """Make a result of `current_model` the final model, which ends the training of all peers."""
        crc = await asyncio.to_thread(checksum, model)
        await self._complete(None, None)
        if self._members.own.state is State.TRAINING:
            self._keep(model, crc, outcome)

    # after the training

    async def finish(self) -> None:
        """Get the final model, and wait until no other peer needs this one. Raises Fatal if the peers that could supply it are lost."""
        self._has_finished.set()
        await self._announce_end()
        with self.busy():
            await self._drain()
        peer, ending = self._control.peer, self._ending
        while True:
            self.changed.clear()
            peers = self._peers()
            if ending.is_over(peers, peer, self._events.time()):
                break
            await self._advance(1, ending.loops(peers, peer))
            with suppress(TimeoutError):
                async with asyncio.timeout(CHECK_SECONDS):
                    await self.changed.wait()
        server = None if self._server is None else self._members.get(self._server)
        was_stopped = server is not None and server.state is State.DRAINING
        if not (self._own.mean or was_stopped) and is_finite(self._runner.master.params):
            raise Fatal(ExitCode.LOST, f"peer {peer}: the run has ended, but no peer has supplied its final model")

    async def _announce_end(self) -> None:
        control, runner, own, cause = self._control, self._runner, self._members.own, ""
        if own.state < State.TRAINING:  # it may have resumed from a checkpoint of the last round
            last = min((each.loop.round for each in self._peers().values() if each.loop.num_ended), default=math.inf)
            cause = "" if own.state is State.READY and runner.master.rounds >= last else "skipping"
        elif is_hung(own) or (runner.totals.rounds >= LOSS_ROUNDS and math.isnan(runner.totals.train_loss)):
            cause = "stalled"
        is_usable = cause != "skipping" and await runner.off_loop(lambda: is_finite(runner.master.params))
        # Neighbours that still want to exchange vectors get a refusal at once. Otherwise they would wait until their deadlines.
        control.transport.advance(ExchangeKey(AFTER_ALL_ROUNDS, 0))
        loop = self._own._replace(round=runner.master.rounds, num_ended=1, is_skipping=not is_usable)
        loss = 0.0 if control.peer == self._config.method.idle_peer else abs(runner.totals.train_loss)
        missing = (Absence(control.peer, cause=cause),) if cause else ()
        samples, loss = self._parts.algorithm.state.samples_clock, math.inf if math.isnan(loss) else loss
        outcome = self.outcome or Outcome(samples=samples, batch_loss=loss, missing=missing)
        control.announce(State.FINISHED, is_complete=True, loop=loop, outcome=outcome)
        self._has_begun.set()

    def _peers(self) -> dict[int, Member]:
        """Return the records of all reachable peers that take part in the end, including this one."""
        own, held = self._members.own, self._members.held
        others = (held[slot].member for slot in self._control.coordination.connected())
        peers = {each.slot: each for each in others if self._ending.takes_part(each, own)} | {own.slot: own}
        complete = (each for each in peers.values() if each.is_complete and not each.is_behind)
        self._complete_sites.update(each.slot for each in complete if not each.outcome.missing)
        return peers

    def _publish(self, **changes: Any) -> None:
        self._control.announce(self._members.own.state, **changes)

    def _missing(self, *, is_early: bool) -> tuple[Absence, ...]:
        """Return the sites whose private data the run lacks. `is_early` is whether healthy sites may still be training."""
        config, peers = self._config, self._peers()
        if config.partition != "own":
            return ()
        excused = {*self._complete_sites, *self._control.evictions.orders, config.method.idle_peer}
        sites = (j for j in range(config.peers) if j not in excused)
        causes = {j: absence_of(self._members.get(j), is_reached=j in peers, is_early=is_early) for j in sites}
        missing = [self._absence(j, cause) for j, cause in causes.items() if cause]
        missing += [each for each in self._quorum.recent_gaps(NAMED_RETURN) if not causes.get(each.site)]
        return (*sorted(missing, key=self.is_allowed)[:MAX_MISSING],)

    def _absence(self, site: int, cause: str) -> Absence:
        """Describe for how long the run has trained since the last record of a site."""
        own, last = self._members.own, self._members.get(site) or Member(site)
        now, then = (each.digest.further.get(RUN_SECONDS, 0.0) for each in (own, last))
        steps = max(self._runner.master.rounds - last.round, 0) * self._config.local_steps
        seconds = now - then if 0 <= then <= now else 0.0
        return Absence(site, seconds, steps, cause, seconds, steps)

    def _outcome(self, *, is_early: bool) -> Outcome:
        """Describe the model that this peer has just computed."""
        count = len(self._peers()) if self.has_one_model else len(self.means.summands)
        rounds, samples = self._runner.master.rounds, self._parts.algorithm.state.samples_clock
        if not self.has_one_model:
            rounds = max(rounds, *(each.loop.round for each in self._peers().values()))
            if is_early and not self._parts.algorithm.has_rounds:  # this peer may be a straggler
                rounds = max(rounds, *(each.round for each in self._peers().values()))
            samples = max(samples, *(each.outcome.samples for each in self._peers().values()))
        loss = max(each.outcome.batch_loss for each in self._peers().values())
        return Outcome(rounds, samples, count, batch_loss=loss, missing=self._missing(is_early=is_early))

    def _keep(self, model: Tensor, checksum: int, outcome: Outcome) -> None:
        self.means.mean = model
        self._publish(
            loop=self._own._replace(mean=1, checksum=checksum),
            outcome=outcome._replace(has_state=bool(self.final_state.state)),
        )

    # `FinalModel`

    def _leader(self, number: int, others: Mapping[int, LoopProgress]) -> int | None:
        return self._ending.leader(self._peers().values(), self._events.time(), self._quorum.final_judge())

    def _holders(self, number: int, others: Mapping[int, LoopProgress]) -> Collection[int]:
        found = holders(self._peers().values())
        return () if self._control.peer in found else found

    def _unusable(self) -> set[int]:
        unusable = (j for j, each in self._peers().items() if each.loop.is_skipping or each.state < State.TRAINING)
        return super()._unusable().union(unusable)

    async def _complete(self, source: Member | None, mean: Tensor | None) -> bool:
        self.final_state.num_transfers += 1
        try:
            self._has_collapsed = await self._before_final(None if source is None else source.slot, mean)
        finally:
            self.final_state.num_transfers -= 1
        if source is not None:
            return await self.final_state.follow(source.slot, has_state=source.outcome.has_state)
        await self.final_state.choose(self._peers().keys() - {self._control.peer, *self._excluded()})
        return True

    def _adopt(self, number: int, mean: Tensor, checksum: int, source: Member | None) -> None:
        if source is not None:
            self._keep(mean, checksum, source.outcome)
        elif self._partitions.is_settled():  # otherwise a loss during the all-reduce may have cut off live peers
            self._keep(mean, checksum, self._outcome(is_early=False)._replace(has_collapsed=self._has_collapsed))

    async def _average(self, others: Collection[int], round: int) -> Tensor:
        mean = await self.means.compute(others, round, pack_integers(self._parts.replica.integers))
        self.means.received = None  # the all-reduce of another leader must not write to it
        return mean

    async def _copy(self, round: int) -> Tensor:
        master, integers = self._runner.master, pack_integers(self._parts.replica.integers)

        def copy() -> Tensor:
            model = torch.empty(self._size + len(integers), dtype=torch.float32, device="cpu")
            model[self._size :] = integers
            with master.lock:
                model[: self._size] = self._parts.algorithm.state.evaluated(master.params, 0)
            return model

        return await self._runner.off_loop(copy)

    async def _read(self, place: slice, round: int) -> Tensor:
        if not place.start:
            await self._drain()
        try:
            async with asyncio.timeout(self._ending.patience):
                piece = await super()._read(place, round)
        except TimeoutError:  # a hung optimizer holds the model, and heartbeats would keep all peers waiting
            raise StreamBroken(self._control.peer) from None
        if not is_finite(piece := torch.cat([piece, zeros(place.stop - place.start - len(piece))])):
            raise StreamBroken(self._control.peer)
        return piece
