"""Drives the core (sites/core) on rank 0. Its public methods run inside `Ranks.lead`, and raise ClusterError."""

import math
import time
from collections.abc import Callable, Sequence
from functools import cache, partial, wraps
from pathlib import Path
from typing import Any, Concatenate, Final, NamedTuple, NoReturn

from torch.optim import LBFGS, Optimizer

from grapevine.allreduce.pending import ABSENT, PRESENT
from grapevine.gossip.core.descent import descent_of, normalizes_steps
from grapevine.gossip.round_closing.grace import PACE
from grapevine.members.loop_progress import Reason
from grapevine.members.site_lengths import Lengths, SitePlan
from grapevine.options.problem import Problem
from grapevine.options.request import ClusterRequest
from grapevine.sites.api.chunks import StepWork
from grapevine.sites.api.identity import describe, frozen_sketches
from grapevine.sites.api.mean_pace import MeanPace
from grapevine.sites.api.narrow_checkpoint import NarrowCheckpoint
from grapevine.sites.api.observations import Losses
from grapevine.sites.api.optimizer_states import OptimizerStates
from grapevine.sites.api.replica import Replica, refusal
from grapevine.sites.api.shards import local_of
from grapevine.sites.channel.gossip import (
    LATER_PHASE,
    Evidence,
    LoopEnded,
    MixedModel,
    MixGradient,
    PhaseModel,
    SiteFacts,
    StepsReport,
    Total,
)
from grapevine.sites.channel.messages import Joined, ProgressReport
from grapevine.sites.core.background import BackgroundSite, make_site
from grapevine.sites.core.daemon_connection import ClusterError, DaemonConnection, Outdated
from grapevine.sites.core.device_copies import Pair
from grapevine.sites.core.device_names import devices_text
from grapevine.sites.core.ending import Completeness, leave, warn_about_missing
from grapevine.sites.core.frozen_weights import OWN_BUFFERS, FrozenWeights, Untrained, checksum_of
from grapevine.sites.core.model_vector import ModelVector
from grapevine.sites.core.optimizers import parameters_of
from grapevine.sites.core.shared_model import shared_model
from grapevine.sites.core.step_rates import RateScales
from grapevine.sites.core.step_times import StepTimes
from grapevine.sites.core.transfers import Transfers
from grapevine.sites.protocol.chunk_pace import ChunkPace
from grapevine.system.exit_codes import ExitCode
from grapevine.system.own_process import print_notice, print_warning
from grapevine.training.step.copy_search import Copy
from grapevine.training.step.weight_copies import KNOWN_MODULES

#: The interval between two reports of the progress, in seconds.
PROGRESS_SECONDS: Final = 1.0
OTHER_RATES: Final = (
    "the sites have different learning rates at the same step, which pulls the model towards one of them; give all sites "
    "the same schedule and number of steps, and change the rate only by a scheduler of torch.optim.lr_scheduler"
)
OTHER_CLASSES: Final = (
    "the sites have different classes, so they keep the pace of the slowest one. Give each site all data and shuffle it, or pass "
    'partition="own", which is more accurate for such data. If each site does get all classes later, pass compare_classes=False'
)
OLDER_RUN: Final = (
    "the run began without this site and is at step {}, so its weights replace those of step {} that this site has loaded. To "
    "resume from them, stop all sites before this one saves, and start this one first. In an open run, give its files to the host"
)
CONTINUING: Final = "{}; continuing from it"
NO_STEP: Final = (
    "the weights have changed, but the optimizer that grapevine.Gossip got has made no step; if another object wraps that "
    "optimizer, pass the one that updates the weights"
)


class _WholeBatches(NamedTuple):
    """The `BatchFacts` of a loop whose batches Grapevine does not shard."""

    num_whole: float = 0.0
    batch_size: int = 0
    min_samples: int = 1
    num_ahead: int = 0
    problem: None = None
    picks_own_batches: bool = False


class SiteParts(NamedTuple):
    """The objects that all ranks have."""

    replica: Replica
    transfers: Transfers
    states: OptimizerStates
    losses: Losses


def restarting[**P, T](method: Callable[Concatenate[Leader, P], T]) -> Callable[Concatenate[Leader, P], T]:
    """Let a method of `Leader` load the newer state of another site if the daemon asks for that, and then run again."""

    @wraps(method)
    def run(leader: Leader, /, *arguments: P.args, **keywords: P.kwargs) -> T:
        while True:
            try:
                return method(leader, *arguments, **keywords)
            except Outdated as outdated:
                print_notice(CONTINUING.format(outdated))
            leader.begin(0)

    return run


class Leader:
    """The `Loop` of a site.

    Attributes:
        facts: What the other sites learn about this one.
        is_stopping: Returns whether a signal waits for the end of the step.
    """

    plan = SitePlan()
    _problem: Problem | None = None
    _stepped_at = 0.0

    def __init__(self, daemon: DaemonConnection, request: ClusterRequest, parts: SiteParts, facts: SiteFacts) -> None:
        self.steps, self.facts = 0, facts
        self._first_step = self._num_own = self._last_own = 0
        self._daemon, self._request = daemon, request
        self._replica, self._transfers, self._states, self._losses = parts
        self._times, self._frozen = StepTimes(request, _WholeBatches()), FrozenWeights(daemon, parts.transfers)
        self._loss, self._progress_at, self._scales = math.nan, 0.0, RateScales()
        self._warn_once = cache(print_warning)
        self._work = StepWork()  # the share of the last step, and the chunks since the last report
        self.is_stopping: Callable[[], object] = lambda: False
        daemon.on_lost = _raise_lost

    def begin(self, step: int) -> tuple[Joined, MixedModel, bool]:
        """Join the run, and load its state. Also return whether the site mixes its gradients."""
        while True:
            try:
                return self._join(step)
            except Outdated as outdated:
                print_notice(CONTINUING.format(outdated))
            step = 0

    def _join(self, step: int) -> tuple[Joined, MixedModel, bool]:
        request, replica = self._request, self._replica
        self.steps = self._num_own = 0  # only a loop without any step gets the optimizers and the registered objects
        make_vector = partial(replica.make_vector, self._transfers, has_own_data=request.has_own_data)
        with shared_model(make_vector, request, replica.optimizers, self._opaque()) as shared:
            self._model, self._gradients = shared.model, shared.gradients
            if self._problem is None and request.checkpoint is not None:  # only at the first attempt
                step = NarrowCheckpoint(request, replica, self._model, self._states).resume(
                    Path(request.checkpoint), step
                )
            self._site = make_site(self._daemon, request, self._times, shared, self)
            message = self._frozen.describe(self._for_one_rank(shared.message), self._untrained())
            self._states.frozen_checksums = self._frozen.checksums
            self._problem = self._problem or self._describe(message, step)
            self._daemon.send(message._replace(site=self.facts, steps=step, problem=self._problem))
            joined = self._daemon.join()
        if joined.has_other_buffers:
            print_warning(OWN_BUFFERS)
        if self._gradients is not None and not (request.has_own_data or request.sums_gradients):
            self._times.mixes_gradients()
        self._site.report()
        if self._site.reply.position == LATER_PHASE:
            raise refusal("the run is in a later phase of an unchanged script, which grapevine.Gossip can't follow")
        self.steps = max(self._site.reply.position, self._site.reply.standing.step)  # a copy can take many steps
        self._first_step, self._means = self.steps, MeanPace()
        if self.steps < step:
            print_warning(OLDER_RUN.format(self.steps, step))
        elif self.steps > step:
            print_notice(f"the run is at step {self.steps}; this site continues from there, with the run's weights")
        return joined, self._site.reply, self._gradients is not None

    @property
    def model(self) -> ModelVector:
        return self._model

    def _normalizes(self) -> bool:
        return all(map(normalizes_steps, self._replica.optimizers))

    def _describe(self, message: PhaseModel, step: int) -> Problem:
        is_saved = self._request.checkpoint is not None and not self._request.has_own_data
        frozen = frozen_sketches(self._replica, self._transfers, self._untrained(), message.frozen) if is_saved else ()
        return describe(self._replica, step, frozen)

    def _opaque(self) -> str | None:
        return opaque_optimizer(self._request, self._replica.optimizers)

    def _for_one_rank(self, message: PhaseModel) -> PhaseModel:
        """Let the estimate of the memory count only the shards of this rank."""
        share = sum(local_of(each).numel() for each in self._model.parameters) / max(message.num_params, 1)
        whole = message.footprint
        own = whole._replace(weight_bytes=int(share * whole.weight_bytes), state_bytes=int(share * whole.state_bytes))
        own = own._replace(keeps_sent=isinstance(self._site, BackgroundSite))
        return message._replace(footprint=own._replace(device_bytes=whole.device_bytes * (share >= 1)))

    def _untrained(self) -> Untrained:
        return self._replica.untrained(self._model.covered(), has_own_data=self._request.has_own_data)

    def update_facts(self, **changes: Any) -> None:
        """The next report carries them. This needs no other rank."""
        self._site.facts = self.facts = self.facts._replace(**changes)

    @restarting
    def settle(self, proposal: Total) -> int:
        """Return the total of the run."""
        reply = self._site.ask(proposal)
        return reply.steps if isinstance(reply, Total) else proposal.steps

    # steps

    def before_step(self, optimizer: Optimizer, number: int) -> None:
        """Record the learning rate. This needs no other rank."""
        self._site.before_step(optimizer, number, counts=True)

    @restarting
    def mix_gradient(self, optimizer: Optimizer, scale: float, share: float, *, is_first: bool) -> bool:
        """Average an optimizer's gradients with those of the neighbours. Return False if they are not finite.

        Args:
            scale: The factor that a GradScaler has left in them.
            share: The fraction of the batch that they stand for.
        """
        assert self._gradients is not None
        memory, own = self._gradients, {*map(id, parameters_of(optimizer))}
        gradients = [each.grad if id(each) in own else None for each in self._model.parameters]
        dense = {slot: each for slot, each in enumerate(gradients) if each is not None and not each.is_sparse}
        pairs = [Pair(memory.slots[slot], each) for slot, each in dense.items()]
        self._transfers.to_host(pairs)
        is_finite = all(bool(each.on_host.div_(scale).isfinite().all()) for each in pairs)
        memory.flags.numpy()[:] = [PRESENT if slot in dense else ABSENT for slot in range(len(memory.flags))]
        evidence = self._evidence(self._losses.of_current_step(), optimizer)
        self._site.ask(MixGradient(self._site.reply.round_id, share * is_finite, is_first and is_finite, evidence))
        if is_finite:
            self._transfers.from_host([Pair(each.on_host.mul_(scale), each.of_script) for each in pairs])
        return is_finite

    def note_chunks(self, work: StepWork, pace: ChunkPace) -> None:
        """Record the work of the step that `after_step` is about to count. This needs no other rank."""
        self._work = work._replace(num_chunks=self._work.num_chunks + work.num_chunks)
        finished = pace.usual_share if work.num_chunks else None
        self.update_facts(step_seconds=pace.step_seconds, finished=finished)

    @restarting
    def after_step(self, steps: int, total: float) -> MixedModel:
        """Count a step, and exchange the model if that is due. `total` is the length of the loop."""
        self.steps, site, is_first = steps, self._site, not self._times.pace.num_steps
        self._num_own, self._last_own = self._num_own + 1, steps
        self._replica.check_shapes(self._model)
        self._await_pacemaker()
        site.has_update = not self.skips
        self._scales.add_step(site.reply, self._work.share if self._request.weights_samples else 1.0)
        samples = self._work.share * (self.facts.batch_size or self.facts.ranks)
        site.add_step(site.has_update * samples, counts=site.has_update)
        site.report_if_due(is_asked=site.poll() or is_first)
        if (
            is_first and self._request.has_own_data and not self.skips
        ):  # unchanged scripts wait for the lengths of all sites
            site.ask(Lengths())
        self._report_progress(steps, total)
        return site.reply

    def _await_pacemaker(self) -> None:
        """Let this step take as long as those of the slowest site, if the sites have different classes."""
        since = time.monotonic()
        if (seconds := self._stepped_at + self._site.reply.standing.awaited_seconds - since) > 0 and not self.skips:
            self._daemon.pause(seconds, unless=self.is_stopping)
            self._times.add_wait(time.monotonic() - since, 1, 0)
        self._stepped_at = time.monotonic()

    def _report_progress(self, steps: int, total: float) -> None:
        if (now := time.monotonic()) >= self._progress_at:
            self._progress_at = now + PROGRESS_SECONDS
            progress = ("steps", min(steps / total, 1.0)) if 0 < total < math.inf else ()
            self._daemon.send(ProgressReport(devices_text(self._model.parameters), *progress))
            if self._site.reply.standing.has_other_rates:
                self._warn_once(OTHER_RATES)
            if (standing := self._site.reply.standing).pacemaker is not None:
                self._times.pace.awaits_slowest = standing.awaited_seconds > PACE * self.facts.step_seconds
            if standing.awaited_seconds:
                self._warn_once(OTHER_CLASSES)

    @restarting
    def show_mean(self, steps: int, seconds: float, *, is_budgeted: bool = False) -> bool:
        """Load the mean of all sites, until `show_replica`. Return False if it takes longer than `seconds`, or than its budget."""
        self.steps = steps

        def show(limit: float) -> bool:
            if (mean := self._site.get_mean(limit)) is not None:
                self._model.borrow(mean)
            elif limit == seconds:
                print_warning(
                    f"the mean of all sites did not arrive within {seconds:g} s, so the model keeps this site's weights"
                )
            return mean is not None

        return self._means.show(show, seconds, self._site.reply) if is_budgeted else show(seconds)

    def show_replica(self) -> None:
        self._model.give_back()

    @restarting
    def end(self, steps: int, reason: Reason = Reason.OWN) -> bool:
        """Wait for the other sites, and load the mean. Return whether that is the final model."""
        self.steps, site = steps, self._site
        if not self._times.pace.num_steps and not self.skips and self._has_changed():
            raise refusal(NO_STEP)
        site.end(reason=int(reason))
        if not site.reply.has_model:
            raise ClusterError("this site did not get the final model of the run", ExitCode.LOST)
        self._replica.copies.release()
        warn_about_missing(site.reply.averaged, names_sites=True)
        return not site.reply.averaged.has_longer

    def average(self, stage: int, copies: Sequence[Copy], num_updates: int | None, *, is_local: bool) -> None:
        """See `Site.average`. By default, the copies have had one update in each own step."""
        self._site.average(stage, copies, self._num_own if num_updates is None else num_updates, is_local=is_local)

    def leave(self) -> None:
        """Leave the run, after `end`."""
        trained = checksum_of(map(self._transfers.whole, self._model.tensors()))
        ended = LoopEnded(False, trained, self._frozen.checksum(self._untrained()))
        _, difference = leave(self._daemon, ended, self.save)
        if difference:
            print_warning(difference)
        Completeness(self._request).end_block(self._site.reply.averaged)
        if self._times.pace.num_steps:
            self._summarize()

    def _summarize(self) -> None:
        num_own, total = self._num_own, self.steps - self._first_step
        print_notice(f"this site made {num_own} of the {total} steps of the run since its start")
        reply, options = self._site.reply, self._request.options
        self._times.pace.rate_advice = self._scales.summary(reply, options, normalizes_steps=self._normalizes())
        for message in [*self._times.pace.summary()][1:]:  # the first one has no steps that were skipped
            print_notice(message)

    def _has_changed(self) -> bool:
        self._model.read_change()
        return bool(self._model.vector[: self._model.message.num_params].any())

    # for the core

    @property
    def skips(self) -> bool:
        return self._site.reply.is_over

    def shareable_optimizers(self) -> Sequence[Optimizer]:
        return self._replica.optimizers

    def complete(self, report: StepsReport) -> StepsReport:
        report, self._work = report._replace(num_chunks=self._work.num_chunks), self._work._replace(num_chunks=0)
        report = self._scales.complete(report)
        # After a jump, the last rates belong to an earlier step, and would look like another schedule.
        report = report._replace(site=self.facts, rates=report.rates if self.steps == self._last_own else ())
        if self._request.has_own_data:  # the loss is private
            return report
        if losses := self._losses.of_last_steps(report.num_steps):
            self._loss = sum(losses) / len(losses)
        # A mixed gradient was checked before the step. With several optimizers, no one loss belongs to the whole change.
        if report.has_update and self._gradients is None and len(self._replica.optimizers) == 1:
            report = report._replace(evidence=self._evidence(losses, self._replica.optimizers[0]))
        return report._replace(loss=self._loss)

    def _evidence(self, losses: Sequence[float], optimizer: Optimizer) -> Evidence:
        is_usable = losses and self._losses.are_exact and not self._request.has_own_data
        return Evidence(tuple(losses), descent_of(optimizer)) if is_usable else Evidence()

    def load(self, reply: MixedModel, load_model: Callable[[], object]) -> None:
        load_model()  # first, because the copies of the weights in a state must not follow it
        if reply.state:
            self._states.load(reply.state)
            self._replica.copies.adopt(reply.state_steps, reply.position)

    def save(self) -> None:
        self._site.save(self._states.read)


def opaque_optimizer(request: ClusterRequest, optimizers: Sequence[Optimizer]) -> str | None:
    """Return the name of an optimizer whose gradients must stay here. With private data, an unknown one may add noise to them."""
    is_trusted = request.trust_optimizer or not request.has_own_data
    for each in optimizers:
        if isinstance(each, LBFGS) or not (is_trusted or type(each).__module__.startswith(KNOWN_MODULES)):
            return type(each).__name__
    return None


def _raise_lost(reason: str) -> NoReturn:
    raise ClusterError(reason, ExitCode.LOST)
