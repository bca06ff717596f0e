"""Synchronous training of a script, with gradients averaged by ring all-reduce (sites/daemon/gradient_link.py)."""

from collections.abc import Callable
from typing import Any, Final

from torch.optim import Optimizer

from grapevine.allreduce.contribution import SKIPPED, AllReduceResult, Contribution
from grapevine.checkpoints.state_files import StateWriter
from grapevine.scripts.gossip.hooks.gradient_slots import GradientSlots
from grapevine.scripts.gossip.hooks.life_cycle import WITH_MEAN
from grapevine.scripts.gossip.hooks.participant import Participant
from grapevine.scripts.gossip.hooks.saved_state import state_apart
from grapevine.scripts.runtime.step_gradients.gradient_vector import GradientVector
from grapevine.sites.channel.gossip import GradientReady, MixedModel
from grapevine.sites.core.ring_slots import DRIFTED, OVERRIDDEN, marks_of, values_of
from grapevine.sites.core.step_settings import rate_of
from grapevine.training.feature_shift import FeatureShift, LayerCheck, is_safe_to_freeze

SMALL_SITE_DRIFTED: Final = (
    "this site's weights differed from the global model, so they were overwritten with it. If the script changes its weights "
    "between steps, a small site must copy the model often, which is slow; equally many batches at all sites avoid that"
)
#: If gradients still overflow at this loss scale, the cause is not their precision.
MIN_SCALE: Final = 2.0**-16


class CommonSteps(Participant):
    """A participant that applies the all-reduced gradient, so that all peers take the same steps.

    Attributes:
        may_freeze: Whether this site requests frozen BatchNorm statistics if its data are non-IID.
    """

    slots: GradientSlots

    def __init__(self, *parts: Any) -> None:
        super().__init__(*parts)
        self._applied = 0, 0  # the last all-reduce that was applied to the weights
        self._offered = 0  # the step of the last gradient that was sent
        self._is_outdated = False  # whether the current gradient belongs to other weights
        layers = self.model.batch_norms
        self.may_freeze = self._request.freezes_automatically and is_safe_to_freeze(layers)
        self._shift = FeatureShift(layers if self.may_freeze else ())
        self._norms = LayerCheck(layers if self._request.checks_batch_norm and not self.may_freeze else ())

    @property
    def _has_steps_to_replay(self) -> bool:
        # A diverged site gets a state inside `optimizer.step()`. Usually, that only replaces the update of this step.
        is_repair = self._request.has_own_data and self.reply.has_drifted and self.reply.position == self._offered
        return super()._has_steps_to_replay and not is_repair

    @property
    def _keeps_gradient(self) -> bool:
        return False

    def _replace(self, optimizer: Optimizer, gradient: GradientVector, own: Contribution) -> AllReduceResult:
        """Replace the gradient by the all-reduced one. The daemon may reply with a newer state instead."""
        slots, count, overflows = self.slots, self.count, not own.is_finite and self._gradients.has_scaler
        is_dropped = self._request.has_own_data and not (own.present or count.is_following)  # by GradScaler
        if (overflows or is_dropped) and self._gradients.loss_scale < MIN_SCALE:
            own, overflows = own._replace(is_finite=False), False
        history = self.site.history(optimizer)
        self.site.finish_request()
        slots.write(gradient, own.present)
        if count.key[1]:  # a GAN relies on separate statistics for real and generated batches
            self._shift = FeatureShift(())
        self._shift.before_average(count.key[0], rate_of(optimizer.param_groups))
        self._norms.before_average()
        while not self.skips:
            self._catch_up()
            weight, self._is_outdated = 0.0 if self._is_outdated or is_dropped else own.weight, False
            # A site that runs more epochs than the largest site gets no additional weight for that.
            weight *= count.plan.size * count.plan.stride
            settings, rate = self._settings(optimizer, own)
            offer = GradientReady(count.key, self._applied, weight, own.is_finite, overflows, settings, rate)
            marks = values_of(marks_of(self.model.parameters, count.key[0]))
            offer = offer._replace(marks=marks, stride=count.plan.stride, base=history.base)
            self._offered, offer = offer.key[0], offer._replace(evidence=self._evidence(optimizer))
            self.site.report(offer=offer._replace(should_freeze=self._shift.should_freeze))
            if not self._daemon.is_open:
                return AllReduceResult(own.weight, own.present, own.is_finite, "")
            if (total := self.reply.sum) is not None:
                if total.weight:
                    total = total._replace(present=slots.read(gradient))
                    self._shift.after_average()
                    self.site.check_norms(self._norms)
                for name in history.overridden(settings, total.settings, count.plan.stride):
                    self.site.say_once(OVERRIDDEN.format(name))
                return total
        return SKIPPED

    def _between_steps(self) -> None:
        self._is_outdated = False
        if self.reply.sum is not None:
            self._applied = max(self._applied, self.count.key)
        # A script that trains saves its state only before a step. The peer that loads it then runs that step's forward pass with the
        # right weights, which matters if the script keeps the outputs.
        if self.skips:
            self.site.poll()
            if self.site.is_report_due:
                self.site.report()

    def end_loop(self) -> None:
        if not self.skips:
            self._catch_up()
            self.model.read_parameters()
        super().end_loop()

    def _catch_up(self) -> None:
        if self._restore(is_in_step=True):
            self.model.write()  # the site's own part of the state can have older weights

    def load(self, reply: MixedModel, load_model: Callable[[], object]) -> None:
        if reply.applied is not None:  # after a partition, the script can be ahead of the run
            self._applied, self.count.steps = reply.applied, min(self.count.steps, reply.applied[0])
            self._is_outdated = self.model.has_changed and self._gradients.summing is not None
            self._shift.reset()
        if reply.has_drifted:
            self.site.say_once(SMALL_SITE_DRIFTED if self.count.plan.stride > 1 else DRIFTED)
        super().load(reply, load_model)

    def _state_to_save(self, writer: StateWriter, *, ends_phase: bool) -> dict[str, Any]:
        model = self.model
        weights = model.vector if self.life_cycle in WITH_MEAN else writer.joined(model.parts())
        rest = state_apart(writer, self._gradients, model, lambda: self._replayed(ends_phase), has_own=not ends_phase)
        return {"model": weights, "key": [*self._applied], **rest}
