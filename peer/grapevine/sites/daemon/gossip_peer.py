"""A peer whose trainer is a script. It runs the same rounds as a peer with a task, until the script has ended."""

import asyncio
import json
import socket
import time
from collections.abc import Awaitable, Callable, Collection, Mapping
from dataclasses import replace
from functools import partial
from typing import Final, NamedTuple, cast

from torch import Tensor

from grapevine.assembly.elasticity import schedule_of_peer
from grapevine.assembly.parts import make_algorithm, make_policy, make_real_scenario, make_schedule, make_state
from grapevine.assembly.planning import plan_of
from grapevine.daemon.base_peer import AddressBook, BasePeer
from grapevine.daemon.joining import NewerState, Restart, StartRules
from grapevine.daemon.mean_model import checksum
from grapevine.daemon.parts import Parts, identity
from grapevine.daemon.peer import Peer
from grapevine.daemon.snapshots import Snapshots
from grapevine.gossip.allreduce.ring import RingAlgorithm
from grapevine.gossip.mixing.gossip_round import connect_gradients
from grapevine.gossip.round_closing.policies import Patient, PatientNeighbor
from grapevine.launch.slots.start import OF_SITES
from grapevine.members.digest import Digest
from grapevine.members.loop_progress import Reason
from grapevine.members.script_status import MAX_TEXT, ScriptStatus
from grapevine.members.validation import Validation
from grapevine.monitoring.report.figures import Measured, PeerSummary
from grapevine.options.config import Config
from grapevine.options.problem import Problem
from grapevine.sites.channel.gossip import LoopEnded, PhaseModel
from grapevine.sites.channel.messages import LeftCluster, PeerCountChanged, ProgressReport
from grapevine.sites.daemon.agreements import Agreements
from grapevine.sites.daemon.frozen_copy import FrozenCopy
from grapevine.sites.daemon.gradient_link import GradientLink
from grapevine.sites.daemon.gradient_ring import GradientRing
from grapevine.sites.daemon.gradient_trainer import GradientTrainer
from grapevine.sites.daemon.loop_validations import LoopValidations
from grapevine.sites.daemon.neighbor_link import NeighborLink
from grapevine.sites.daemon.neighbor_trainer import NeighborTrainer, ScriptGradientMixing
from grapevine.sites.daemon.phase_end import PhaseEnd
from grapevine.sites.daemon.script_connection import ScriptConnection
from grapevine.sites.daemon.script_end import all_loops
from grapevine.sites.daemon.script_link import ScriptLink
from grapevine.sites.daemon.script_peer import OnCaller, ScriptPeer
from grapevine.sites.daemon.script_trainer import ScriptTrainer
from grapevine.sites.daemon.shared_moments import SharedMoments
from grapevine.sites.daemon.site_ring import Punctual, SiteRingLink
from grapevine.sites.daemon.site_watch import SiteWatch
from grapevine.sites.daemon.snapshots import ScriptSnapshots
from grapevine.sites.daemon.time_left import TimeLeft
from grapevine.transport.base import Transport
from grapevine.transport.model_difference import TensorFacts
from grapevine.wire.gossip_pb2 import Invitation

#: How often the peer checks whether the number of peers has changed, in seconds.
COUNT_SECONDS: Final = 0.25
#: How often a stop checks whether its checkpoints are written, in seconds.
SAVED_SECONDS: Final = 0.02
#: The last checkpoint waits at least this long for the end of a round, in seconds. `--round-timeout` can make it wait longer.
OPENING_SECONDS: Final = 20.0


class PhaseSession(NamedTuple):
    """What the peer of a phase gets from the session of its host.

    Attributes:
        answer: Answers the question of another peer.
        before_leaving: Awaited when the script has ended.
        expected, is_patient, check, former: See `StartRules`.
        restart: What the former peer of this loop has left, if it gave way to a newer state.
        shared: The options that an invited site takes, although they are not in the config.
    """

    on_caller: OnCaller = lambda peer, address, run: None
    answer: Callable[[GossipPeer, bytes], Awaitable[Tensor | None]] = lambda peer, question: asyncio.sleep(0)
    before_leaving: Callable[[], Awaitable[object]] = partial(asyncio.sleep, 0)
    expected: int = 0
    is_patient: bool = False
    check: Callable[[GossipPeer], object] = lambda peer: None
    former: Collection[int] = ()
    restart: Restart | None = None
    shared: Mapping[str, object] = {}


class GossipPeer(ScriptPeer, Peer):
    """Runs gossip rounds with a script as the trainer.

    Args:
        model: Describes `vector` [d], which holds the script's initial weights.
        is_stopped: Returns whether the user has stopped the script.

    Attributes:
        is_complete: Whether the script ended normally.
        left: The reply that the script gets when it finishes.
        newer_state: Set if a site has left its run, to start again with the state of another one.
        sleepers_at_end: The result of `sleepers` when the script had the final model.
    """

    resumes_by_folder = True  # the name of the run depends on the peer that begins it

    def __init__(
        self,
        config: Config,
        peer: int,
        make_transport: Callable[[Peer], Transport],
        *,
        begins: bool,
        script: ScriptConnection,
        model: PhaseModel,
        vector: Tensor,
        is_stopped: Callable[[], bool],
        session: PhaseSession,
    ) -> None:
        self.is_elastic = (config.min_peers or config.peers) < config.peers
        self.is_complete, self.left = False, LeftCluster()
        self.newer_state: NewerState | None = None
        self.sleepers_at_end: list[int] = []
        self._script, self._model, self._vector, self._is_stopped = script, model, vector, is_stopped
        self._session, self._on_caller = session, session.on_caller
        self._advanced, self._script_time_left = ProgressReport(), TimeLeft()
        self._has_started = asyncio.Event()
        self._num_to_save: int | None = None  # how many rounds still get a checkpoint, after `save_soon`
        rules = StartRules(
            begins,
            session.is_patient,
            searches=not config.is_open,
            expected=session.expected,
            first_model=checksum(vector) + model.steps,
            check=partial(session.check, self),
            copy_frozen=lambda source: self.frozen.copy(source),
            former=session.former,
            can_restart=bool(model.site.ranks) and not (model.gradient_path and config.algorithm == "ring-all-reduce"),
        )
        if (restart := session.restart) is not None:
            rules = rules._replace(awaited=restart.state, former={*session.former, *restart.addresses})
        super().__init__(config, self._make_parts(model, vector, config, peer), make_transport, rules)

    def _make_snapshots(self) -> Snapshots:
        own = self.config, self.parts, self.control, self.runner, self._checkpoints, self.seconds
        return ScriptSnapshots(*own, lambda is_own: self._link_to_script.optimizer_state(is_own))

    def _build(self) -> LoopValidations:
        script, trainer, is_stopped = self._script, self._trainer, self._is_stopped
        self._link_to_script: ScriptLink = (
            (SiteRingLink if self._model.site.ranks else GradientLink)(script, self, trainer, is_stopped)
            if isinstance(trainer, GradientTrainer)
            else (NeighborLink if isinstance(trainer, NeighborTrainer) else ScriptLink)(
                script, self, trainer, is_stopped
            )
        )
        if trainer.moments is not None:
            trainer.moments.admits = self.runner.interpreter.screening.is_usual_gradient
        self._watch_script()
        self._sites = SiteWatch(self.config, self.control, self._link_to_script, trainer)
        self._link_to_script.end.final_absences = self._sites.end_loop
        self.on_start += [self._sites.start, self._has_started.set]
        self.frozen: FrozenCopy = FrozenCopy(script, self.control, self._model, self.config.round_timeout)
        site = self._model.site
        self.control.publish_loop(ranks=site.ranks, batch_size=site.batch_size, resumed_at=self._model.steps)
        self.phase_end = PhaseEnd(self.control)
        self._agreements = Agreements(self.control, self._vector, self.config.round_timeout)
        script.on_offer = self._agreements.add
        script.on_shift = lambda: self.control.announce(self.control.coordination.members.own.state, has_shift=True)
        script.on_advanced, script.on_ended = self._advance, self._see_end
        self._validations = LoopValidations(self.control, self.monitor, is_private=self.config.partition == "own")
        script.on_metrics = lambda report: self._validations.add(report, self.seconds())
        return self._validations

    def _see_end(self, ended: LoopEnded) -> None:
        self._validations.publish()  # while the other sites still wait for this one
        self.phase_end.see(ended)

    @property
    def final_steps(self) -> int:
        """The cluster's step count at the end of the last training loop."""
        return self._link_to_script.end.averaged.began

    @property
    def has_finished_run(self) -> bool:
        """Whether the script has ended normally, and the run with it. A site that has only left can return."""
        return self.is_complete and not (self.left.others_train_on or self._leaves_alone)

    @property
    def _leaves_alone(self) -> bool:
        return self._link_to_script.progress.reason == Reason.ALONE

    async def answer(self, question: bytes) -> Tensor | None:
        return await self._session.answer(self, question)

    def on_membership(self) -> None:
        super().on_membership()
        self._link_to_script.see_records()
        self._link_to_script.interim.changed.set()
        self._validations.update(self.seconds())
        self._give_way()

    def _give_way(self) -> None:
        """Leave the run if a late site has a newer state. Unchanged scripts and loops that all-reduce gradients can't skip to it."""
        link = self._link_to_script
        has_result = link.progress.mean and link.progress.reason != Reason.PASSED
        if self.joining.rules.can_restart and self.state == "training" and not (self.stop_reason or has_result):
            self.newer_state = self._find_newer_state(has_one_model=link.end.has_one_model)
            if self.newer_state is not None:
                self.request_stop(f"peer {self.newer_state.holder} has a newer state")

    def _why_no_end(self) -> str:
        is_script = not all(each.ranks for each in all_loops(self.control).values()) or not self._model.site.ranks
        return BasePeer._why_no_end(self) if is_script else super()._why_no_end()

    def invitation(self, client: int = 0) -> Invitation:
        invitation = super().invitation(client)
        if self._model.site.ranks:
            of_sites = {**self._session.shared, "problem": self._model.problem._replace(frozen=()).to_json()}
            invitation.options = json.dumps(json.loads(invitation.options) | {OF_SITES: of_sites})
        return invitation

    def _make_parts(self, model: PhaseModel, vector: Tensor, config: Config, peer: int) -> Parts:
        notify = self._on_trainer_event
        plan = plan_of(config, model.workload, model.decided)
        self._trainer: ScriptTrainer
        if not model.gradient_path:
            self._trainer = ScriptTrainer(vector, model.names, config.local_steps, notify)
        elif plan.mix_gradients:
            self._trainer = NeighborTrainer(vector, model, config, notify)
        else:
            self._trainer = GradientTrainer(vector, model, notify)
        trainer, closing = self._trainer, make_policy(config, peer)
        trainer.seek(model.steps)
        trainer.reuses_at_open = config.algorithm in ("dpsgd", "matcha")
        schedule = schedule_of_peer(config, make_schedule(config), peer)
        moments = trainer.moments = SharedMoments(model) if model.moments_path else None
        state = make_state(
            config,
            peer,
            vector.clone(),
            trainer.local_optimizer,
            plan,
            num_params=model.num_params,
            tensor_sizes=model.sizes,
            second_moments=None if moments is None else moments.second_moments,
            moment_part=None if moments is None else moments.part,
        )
        state.has_free_core, state.descent = model.footprint.device != "cpu", model.descent
        algorithm = make_algorithm(config, state)
        if isinstance(trainer, GradientTrainer):
            algorithm = GradientRing(algorithm.state, model.shapes, config.compression, trainer.pending, trainer.log)
        is_site_ring = isinstance(algorithm, GradientRing) and model.site.ranks > 0
        if is_site_ring and config.partition != "own":
            closing = Punctual(closing, lambda cut_at: cast(SiteRingLink, self._link_to_script).grace(cut_at))
        elif isinstance(algorithm, RingAlgorithm if config.partition == "own" else GradientRing):
            closing = Patient(closing, lambda: self._link_to_script.round_seconds, config.round_timeout / 2)
        if isinstance(trainer, NeighborTrainer):
            connect_gradients(algorithm, ScriptGradientMixing(algorithm, config, trainer))
            if config.partition == "own":
                closing = PatientNeighbor(closing, lambda: self._link_to_script.round_seconds, config.round_timeout / 2)
        mixing = {"--mix-gradients (its default depends on the optimizer)": str(isinstance(trainer, NeighborTrainer))}
        mixing["mixed moments (they depend on the optimizer and on --no-mix-gradients)"] = str(moments is not None)
        if model.freeze_batch_norm is not None:
            mixing["--freeze-batch-norm"] = str(model.freeze_batch_norm)
        places = sorted((place, name) for name, place in json.loads(model.names).items() if place)
        tensors = [TensorFacts(name, tuple(shape), dtype) for (_, shape, dtype), name in places]
        if is_site_ring:  # other loops, or other dtypes, would not stay equal
            mixing["the dtypes of grapevine.Gossip with ring-all-reduce"] = str(
                sorted({each.dtype for each in tensors})
            )
        # The sites of a fixed cluster may have other optimizers. All sites copy the frozen weights of the first one.
        required = Problem(settings=model.problem.settings * config.is_open)
        saved = model.problem._replace(frozen=()) if peer else model.problem
        return Parts(
            problem=saved if model.site.ranks else None,
            schedule=schedule,
            scenario=make_real_scenario(config),
            algorithm=algorithm,
            closing=closing,
            trainer=trainer,
            trainer_kind="process",
            identity=replace(
                identity(config, peer, schedule, model.fingerprint, **mixing), tensors=tensors, problem=required
            ),
        )

    async def run(self, address_book: AddressBook) -> PeerSummary:
        following = asyncio.create_task(self._follow_script())
        try:
            async with self._running():
                await self._join(address_book, self._checkpoints.offer)
                if not self.stop_reason:
                    await self._train()
            return self.summary()
        finally:
            following.cancel()
            self._script.on_step = lambda reached: None  # a loop that joins again expects no `RunStep` of this peer
            self._link_to_script.end.means.close()
            if following.done() and not following.cancelled():
                following.result()

    async def save_soon(self) -> None:
        """Write a checkpoint after the next round, and wait until it is on the disk, or the training loop has ended."""
        self._num_to_save = 1 + self._needs_common_round
        while self._num_to_save and not (self._link_to_script.has_ended or self.stop_reason):  # noqa: ASYNC110
            await asyncio.sleep(SAVED_SECONDS)
        await self._checkpoints.finish()

    async def _between_rounds(self, *, is_last: bool) -> None:
        # After a stop, a later checkpoint would lack the state of the script, which has ended.
        if self._leaves_alone and self._num_to_save is None:  # it may be killed before the mean arrives
            self._num_to_save = 1
        is_forced = is_last if self._num_to_save is None else self._num_to_save > 0
        self._link_to_script.is_state_needed = is_requested = bool(self._num_to_save)
        if self._num_to_save is None or not self._script.is_closed:
            await self.snapshots.between_rounds(is_last=is_forced)
        if is_requested and self._num_to_save:
            self._num_to_save -= 1
        await self._link_to_script.catch_up()

    async def _follow_script(self) -> None:
        """Serve the script, and stop this peer when it has ended."""
        script, link = self._script, self._link_to_script
        works = [self._serve(), script.closed.wait(), link.end.run(), link.keep_publishing(), self._report_others()]
        works += [link.interim.run(), self._agreements.run(script.send), self._admit_late_sites()]
        tasks = [*map(asyncio.ensure_future, works)]
        try:
            done, _ = await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
            for task in done:
                task.result()
            await self._session.before_leaving()
        finally:
            for task in tasks:
                task.cancel()
            if self.is_complete:
                self.request_stop("the training loop has ended", is_complete=self.has_finished_run)
            elif script.was_interrupted or self._is_stopped():
                self.request_stop("the training loop was interrupted")
            else:
                self.request_stop("the training loop failed or was killed", has_failed=True)
            if link.has_ended:  # its round would never end
                self._interrupt()

    async def _serve(self) -> None:
        link = self._link_to_script
        await self._has_started.wait()
        if not await link.serve():
            return
        if link.has_ended:
            self.sleepers_at_end = self.sleepers()
            await self._save_at_end()
            await link.end.wait_until_needless()
            has_longer = link.end.averaged.has_longer
            if not has_longer and self._agreements.has_missed():
                self.left = LeftCluster(has_missed_agreement=True)
            else:
                self.left = await self.phase_end.finish(has_longer=has_longer)
            await self._checkpoints.finish()  # after its reply, `grapevine.join` gives the daemon only seconds
        self.is_complete = not self._is_stopped()
        if not self.left.goes_on:  # otherwise the session replies, when this peer sends no more messages
            self._script.send(self.left)

    async def _save_at_end(self) -> None:
        """Write the last checkpoint while a round is open, because no update is half applied then."""
        seconds = max(self.config.round_timeout, OPENING_SECONDS) if self._checkpoints.are_written else 0.0
        deadline = time.monotonic() + seconds
        while not (self._trainer.is_open or self.stop_reason) and time.monotonic() < deadline:  # noqa: ASYNC110
            await asyncio.sleep(SAVED_SECONDS)
        if self._trainer.is_open:
            await self.snapshots.between_rounds(is_last=True)
        elif self._checkpoints.are_written and not self.stop_reason:
            self._checkpoints.failed(self.runner.master.rounds, ": the last round did not end", continues=False)

    async def _admit_late_sites(self) -> None:
        """Send snapshots after the final mean, when no round ends, so that a late site takes part in the agreements. Never returns."""
        link = self._link_to_script
        while True:
            await asyncio.sleep(COUNT_SECONDS)
            own = link.progress
            if own.ranks and link.has_ended and own.mean >= own.num_left and not own.is_open and self._trainer.is_open:
                await self.snapshots.answer_waiting()

    async def _report_others(self) -> None:
        """Notify the script whenever the number of peers changes, and track missing sites. Never returns."""
        await self._has_started.wait()
        coordination = self.control.coordination
        before = coordination.ready()
        while True:
            await asyncio.sleep(COUNT_SECONDS)
            self._sites.update()
            if len(now := coordination.ready()) != len(before) and not self._link_to_script.has_ended:
                self._script.send(PeerCountChanged(len(now) - 1, coordination.departure(before)))
            before = now

    # the statistics

    def _advance(self, advanced: ProgressReport) -> None:
        self._advanced = advanced
        self._script_time_left.set_num_peers(self.num_ready())
        if not advanced.counter or self._link_to_script.is_skipping:
            self._script_time_left.forget()
        else:
            self._script_time_left.add(advanced.fraction, time.monotonic())

    def _script_work(self) -> int | None:
        return self._script.current_work()

    def script_status(self) -> ScriptStatus:
        link, advanced = self._link_to_script, self._advanced
        state, gain = "training", link.last.gain
        if link.has_ended or self.stop_reason:
            state = "ended"
        elif self.state != "training":
            state = "starting"
        elif self.control.is_cut_off():
            state = "cut_off"
        elif link.is_skipping:
            state = "fast_forwarding"
        is_complete = link.has_ended and bool(advanced.counter)
        return ScriptStatus(
            host=socket.gethostname().partition(".")[0],
            device=advanced.device[:MAX_TEXT],
            state=state,
            part=link.last.fraction if state in ("training", "cut_off") else 0.0,
            gain=gain.gain,
            limit=gain.limit,
            reason=self._reason()[:MAX_TEXT],
            counter=advanced.counter,
            progress=1.0 if is_complete else advanced.fraction,
            seconds_left=0.0 if is_complete else self._script_time_left.seconds(time.monotonic()),
            missing=self._sites.absences(),
            ranks=self._model.site.ranks,
        )

    def _validation(self) -> Validation | None:
        return self._validations.shown

    def _reason(self) -> str:
        return self._link_to_script.last.gain.reason or self.edge_advice()

    def _digest(self) -> Digest:
        digest, finished = super()._digest(), self._link_to_script.last.site.finished
        return digest if finished is None else digest._replace(finished_fraction=finished)

    def _measure(self) -> Measured:
        return replace(super()._measure(), gain=self._link_to_script.last.gain.gain)
