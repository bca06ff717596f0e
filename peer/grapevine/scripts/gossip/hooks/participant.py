"""Tracks a script's position in one phase of a gossip run, and drives its `Site`.

A loop that joins late or resumes skips steps, using almost empty batches, until it catches up with the run.
"""

import json
from abc import ABC, abstractmethod
from collections.abc import Callable, Sequence
from typing import Any
from weakref import WeakKeyDictionary

from torch import Tensor
from torch.optim import Optimizer

from grapevine.allreduce.contribution import SKIPPED, AllReduceResult, Contribution
from grapevine.checkpoints.state_files import StateWriter
from grapevine.gossip.core.descent import descent_of
from grapevine.members.site_lengths import SitePlan
from grapevine.options.request import ClusterRequest
from grapevine.scripts.gossip.hooks.gradient_slots import GradientSlots
from grapevine.scripts.gossip.hooks.life_cycle import SKIPPING_TO_END, STOPPED_BY_SITE, WITH_MEAN, LifeCycle
from grapevine.scripts.gossip.hooks.model_vector import ScriptVector
from grapevine.scripts.gossip.hooks.provenance import Provenance
from grapevine.scripts.gossip.hooks.saved_state import Received
from grapevine.scripts.gossip.hooks.skipped_reads import SkippedReads
from grapevine.scripts.gossip.hooks.skipped_state import Moment, SkippedState
from grapevine.scripts.gossip.hooks.step_count import StepCount
from grapevine.scripts.runtime.recovery.inventory import Inventory
from grapevine.scripts.runtime.state.heap import one_scan
from grapevine.scripts.runtime.step_gradients.gradient_vector import GradientVector
from grapevine.scripts.runtime.step_gradients.hooks import Gradients
from grapevine.sites.channel.gossip import Evidence, MixedModel, StepsReport
from grapevine.sites.core.daemon_connection import DaemonConnection
from grapevine.sites.core.optimizers import parameters_of
from grapevine.sites.core.shared_model import SharedModel
from grapevine.sites.core.site import Site, common_rate
from grapevine.sites.core.step_rates import RateScales
from grapevine.sites.core.step_settings import rate_of, with_rate
from grapevine.sites.core.step_times import StepTimes
from grapevine.system.own_process import print_notice


def trained_ids(optimizer: Optimizer) -> list[int]:
    return [id(each) for each in parameters_of(optimizer) if each.requires_grad]


class Participant(ABC):
    """The script's side of one gossip phase.

    Attributes:
        slots: The shared gradient memory, or None if the script sends no gradients.
        skipped: Saves and restores the script's variables and other models.
        first: The position to which the loop skips: a step count, and a number of optimizers within the last step.
        life_cycle: Where the script is relative to the end of its loop. life_cycle.py lists the transitions.
        samples: The number of samples in the current gradient, or 0 if it is skipped.
        may_repeat: Whether the other peers may compute the same batches.
    """

    def __init__(
        self,
        daemon: DaemonConnection,
        request: ClusterRequest,
        gradients: Gradients,
        times: StepTimes,
        shared: SharedModel[ScriptVector],
        reads: SkippedReads,
        inventory: Inventory,
    ) -> None:
        self._reads, self.mixes_models = reads, shared.gradients is None or not request.sums_gradients
        self.model, self.moments, self.count = shared.model, shared.moments, StepCount()
        self.slots = None if shared.gradients is None else GradientSlots(self.model, shared.gradients)
        self.site = Site(daemon, request, times, shared, self)
        self.skipped = SkippedState(inventory, gradients, self.count, request, reads)
        self.provenance = Provenance(self.model.parameters)
        self.first, self.samples, self.may_repeat = (0, 0), 0.0, False
        self._scales, self._normalizes = RateScales(), shared.message.normalizes_steps
        self.life_cycle = LifeCycle.TRAINING
        self._daemon, self._request, self._gradients, self._times = daemon, request, gradients, times
        self._state: Received | None = None
        self._last_gradients = WeakKeyDictionary[GradientVector, tuple[Tensor, int]]()

    @property
    def reply(self) -> MixedModel:
        return self.site.reply

    @property
    def scaled(self) -> MixedModel:
        """The reply that scales the learning rate. The same batch on several peers does not justify a higher rate."""
        if not self.may_repeat or "scale_lr" in self._request.options:
            return self.reply
        return self.reply._replace(standing=self.reply.standing._replace(rate_factor=1.0))

    @property
    def steps(self) -> int:
        return self.count.steps

    @property
    def plan(self) -> SitePlan:
        return self.count.plan

    @property
    def skips(self) -> bool:
        """Whether the current step is skipped, because the training has ended or the run has completed this step."""
        is_in_step = (self.count.steps, self.count.num_stepped) < self.first and self._daemon.is_open
        return self.life_cycle in SKIPPING_TO_END or self.count.steps < self.reply.position or is_in_step

    @property
    def _has_steps_to_replay(self) -> bool:
        """Whether the script's own code runs in skipped steps, so that its variables and files can be wrong."""
        return self.count.steps < self.reply.position

    @property
    def takes_part(self) -> bool:
        return self._daemon.is_open and self.life_cycle not in SKIPPING_TO_END

    @property
    def is_behind(self) -> bool:
        """Whether the script's variables and files do not match the run yet."""
        if self.life_cycle in (LifeCycle.AVERAGED, LifeCycle.STOPPED):
            return False
        return self._has_steps_to_replay or self.skipped.is_pending

    def rate_advice(self) -> str:
        options = self._request.options
        return self._scales.summary(self.reply, options, normalizes_steps=self._normalizes, option="--scale-lr")

    # the loop

    def begin(self) -> None:
        """Get the model and the position of the run."""
        self.provenance.add_initial()
        self.site.report()
        self.provenance.add_initial()
        self.first = self.reply.position, self.reply.num_stepped

    def before_step(self, optimizer: Optimizer, samples: float) -> bool:
        """Return whether the optimizer takes its step with its own gradient; otherwise `all_reduce` follows."""
        self.count.add_gradient(trained_ids(optimizer))
        self.skipped.reach(Moment.BEFORE_STEP)
        self.samples = 0.0 if self.skips else samples
        self.site.before_step(optimizer, self.count.key[1], counts=self.samples > 0)
        if not self.skips:
            self.model.check(self.model.copies.before_step(optimizer, is_mixed=self.mixes_models))
        if self.count.is_following:
            return self.skips or (self.slots is None and not self._repeats_gradient)
        return self.samples > 0 and self._keeps_gradient

    def all_reduce(self, optimizer: Optimizer, own: Contribution) -> AllReduceResult:
        """Replace the gradient by the one to apply. A non-finite gradient is dropped, unless a GradScaler must see it."""
        gradient = self._gradients.vector_of(optimizer)
        own = own._replace(weight=self.samples * gradient.take_density() * own.is_finite)
        if self.skips:
            self.model.write_buffers()
            return SKIPPED
        if self._repeats_gradient:
            own = self._repeat(gradient, own)
        if (total := self._replace(optimizer, gradient, own)).is_finite:
            return total
        if not self._gradients.has_scaler:
            return SKIPPED
        self.count.add_step(trained_ids(optimizer))  # the scaler skips the step
        return AllReduceResult(0.0, (1 << len(gradient.parameters)) - 1, False, "")

    def _repeat(self, gradient: GradientVector, own: Contribution) -> Contribution:
        """Cache the gradient of a local batch, or reuse the cached one in a step without a batch."""
        if not self.count.is_following:
            self._last_gradients[gradient] = gradient.flat.clone(), own.present if own.weight else 0
            return own
        values, present = self._last_gradients.get(gradient, (gradient.flat, 0))
        gradient.flat.copy_(values)
        return own._replace(present=present, weight=own.weight if present else 0.0)

    def after_step(self, optimizer: Optimizer) -> None:
        self.model.check(self.model.copies.after_step())
        if self.life_cycle in WITH_MEAN:
            self.life_cycle = LifeCycle.TRAINING
        if self.count.add_step(trained_ids(optimizer)):
            self.site.add_step(0.0 if self.count.is_following else self.samples, counts=self.samples > 0)
            if self.samples > 0:
                self._scales.add_step(self.scaled, 1.0)
        self.provenance.see_step(self.count.steps)
        if self._gradients.is_between_steps:
            self.skipped.reach(Moment.AFTER_STEP)
            self._between_steps()

    def end_loop(self) -> None:
        """Wait until the other loops have ended too, and continue with the global model."""
        self.site.end()
        if self.reply.has_model:
            self.provenance.add_mean()
        self._leave_loop(has_mean=self.reply.has_model)

    def stop(self) -> None:
        """Skip the rest of the loop, because another site ended the training."""
        self.life_cycle = LifeCycle.STOPPED if self.life_cycle in WITH_MEAN else LifeCycle.STOPPED_WITHOUT_MEAN

    def end_stopped_loop(self) -> None:
        self._leave_loop(has_mean=self.life_cycle is LifeCycle.STOPPED)

    def lose_daemon(self) -> None:
        self.site.reply = MixedModel()
        self.life_cycle = LifeCycle.STOPPED_WITHOUT_MEAN if self.life_cycle in STOPPED_BY_SITE else LifeCycle.TRAINING

    def _leave_loop(self, *, has_mean: bool) -> None:
        self.count.begin_loop()
        if not has_mean:
            self.life_cycle = LifeCycle.TRAINING
        elif self.reply.averaged.is_premature:
            self.life_cycle = LifeCycle.PREMATURE
        else:  # all scripts continue from the same step count
            self.life_cycle, self.count.steps = LifeCycle.AVERAGED, self.reply.averaged.began

    def _settings(self, optimizer: Optimizer, own: Contribution) -> tuple[str, float]:
        """Return the hyperparameters for the current step, adjusted to the sites' shared learning rate, and that rate."""
        groups = optimizer.param_groups
        if rate := common_rate(self.reply, self.count.key[1], rate_of(groups), self.count.plan):
            return with_rate(groups, rate), rate
        return own.settings, rate_of(groups)

    @property
    def _repeats_gradient(self) -> bool:
        """Whether a small site reuses its last gradient in steps without a local batch, which weights all sites equally."""
        return self.count.plan.stride > 1 and not (self._request.weights_samples or self._gradients.is_opaque)

    @property
    @abstractmethod
    def _keeps_gradient(self) -> bool: ...

    @abstractmethod
    def _replace(self, optimizer: Optimizer, gradient: GradientVector, own: Contribution) -> AllReduceResult:
        """Replace the local gradient with the one that the optimizer should apply."""

    @abstractmethod
    def _between_steps(self) -> None: ...

    # the state of the optimizers

    @one_scan()
    def save(self, *, ends_phase: bool = False) -> None:
        """Save the optimizer state. With `ends_phase`, omit the hyperparameters, which already belong to the next phase."""
        is_outdated = self._state is not None and not ends_phase  # the loop has not reached the daemon's state
        self.site.save(lambda writer: None if is_outdated else self._state_to_save(writer, ends_phase=ends_phase))

    def _replayed(self, ends_phase: bool) -> dict[str, Any]:
        """Return what a script needs to skip the steps so far. After the end of a phase, the next one has the inventory."""
        inventory = {} if ends_phase else {"inventory": self.skipped.state(has_left_loop=self.life_cycle in WITH_MEAN)}
        return {"reads": self._reads.state(), "means": json.dumps([*self.provenance.means]), **inventory}

    @abstractmethod
    def _state_to_save(self, writer: StateWriter, *, ends_phase: bool) -> dict[str, Any]: ...

    def _restore(self, *, is_in_step: bool) -> bool:
        """Load the state from the daemon if the loop has reached it, and return whether it has."""
        if (state := self._state) is None or self.count.steps < state.steps:
            return False
        self._state = None
        state.restore(self._gradients, self.model.parameters, is_in_step=is_in_step)
        self.model.copies.adopt(state.steps, self.reply.position, is_mixed=self.mixes_models)
        return True

    # for the site

    def _evidence(self, optimizer: Optimizer) -> Evidence:
        """Describe the gradient that this optimizer is about to exchange."""
        loss = self._gradients.loss
        return Evidence() if self._request.has_own_data or loss is None else Evidence((loss,), descent_of(optimizer))

    def shareable_optimizers(self) -> Sequence[Optimizer]:
        return self._gradients.shareable_optimizers()

    def complete(self, report: StepsReport) -> StepsReport:
        losses = self._gradients.whole_loss if self._times.loss is None else [self._times.loss]
        if losses and (report.has_update or report.num_steps) and not self._request.has_own_data:
            report = report._replace(loss=sum(map(float, losses)))
        return self._scales.complete(report._replace(num_stepped=self.count.num_stepped))

    def load(self, reply: MixedModel, load_model: Callable[[], object]) -> None:
        was_over = self.life_cycle is LifeCycle.OVERTAKEN
        if reply.is_over != was_over and self.life_cycle not in STOPPED_BY_SITE:
            self.life_cycle = LifeCycle.OVERTAKEN if reply.is_over else LifeCycle.TRAINING
        if self._has_steps_to_replay:
            self.skipped.skip_to(reply.position)
        if reply.state or reply.moments:
            self._state = Received(reply)
            self._state.replay(self._reads, self.skipped, self.provenance)
        load_model()
        if reply.is_over and not was_over:
            if reply.has_model:
                self.provenance.add_mean()
            print_notice(
                f"the other peers finished training, so this peer skips its steps after step {self.count.steps}"
            )
