"""A script that takes local steps while its daemon mixes the models (sites/daemon/script_link.py)."""

from collections.abc import Sequence
from functools import partial
from typing import Any, Final
from weakref import WeakKeyDictionary

from torch import Tensor
from torch.optim import Optimizer

from grapevine.allreduce.contribution import SKIPPED, AllReduceResult, Contribution
from grapevine.checkpoints.state_files import StateWriter
from grapevine.gossip.core.descent import descent_of
from grapevine.scripts.gossip.hooks.model_vector import are_equal
from grapevine.scripts.gossip.hooks.participant import Participant
from grapevine.scripts.gossip.hooks.saved_state import own_state
from grapevine.scripts.runtime import stop_signals
from grapevine.scripts.runtime.step_gradients.gradient_vector import GradientVector
from grapevine.sites.channel.gossip import Evidence, MixGradient, StepsReport
from grapevine.training.step.optimizer_reset import reset_state

#: This many initial steps use full batches. Each is reported separately, so that the daemon can time an unsharded step.
WHOLE_STEPS: Final = 2


class OwnSteps(Participant):
    """A participant that takes local steps between rounds of model averaging."""

    def __init__(self, *parts: Any) -> None:
        super().__init__(*parts)
        self._num_resets = WeakKeyDictionary[Optimizer, int]()
        self._is_right_after_step = False
        self._losses: list[Sequence[float | Tensor]] = []  # of each step since the last report, by micro-batch
        self._is_stale = False  # whether the model is stale because the loop skipped steps
        self._sample: list[Tensor] = []  # of the weights after the last step, if the vector lacks them

    @property
    def has_others(self) -> bool:
        return self._daemon.num_others > 0

    @property
    def can_get_mean(self) -> bool:
        return self._daemon.is_open and not (self.site.awaits_reply or stop_signals.received)

    @property
    def has_other_weights(self) -> bool:
        """Whether the script has changed its weights since its last step, for instance to evaluate an EMA or its best model."""
        if not self.model.fits:
            return True
        return (
            not all(map(are_equal, self._sample, self.model.sample(), strict=False))
            if self.site.has_update
            else self.model.has_changed
        )

    @property
    def _keeps_gradient(self) -> bool:
        needs_vector = self.reply.rates or self._gradients.has_scaler or self._repeats_gradient
        return self.slots is None and not needs_vector

    @property
    def _repeats_gradient(self) -> bool:
        """Whether the site reuses its last gradient in steps without a local batch.

        This is also needed with gradient mixing, because the edge to a neighbour may be inactive in the round that has the batch.
        """
        return super()._repeats_gradient or (self.slots is not None and self.count.plan.stride > 1)

    def _replace(self, optimizer: Optimizer, gradient: GradientVector, own: Contribution) -> AllReduceResult:
        if not own.is_finite:
            if self.slots is not None and not self._gradients.has_scaler:
                self.site.ask(MixGradient(self.reply.round_id, 0.0, is_first=False))
            return SKIPPED._replace(is_finite=False)
        weight = own.weight * self.count.plan.size
        present = own.present if weight else 0
        if self.slots is not None and weight:
            self.site.finish_request()
            self.slots.write(gradient, present)
            request = MixGradient(self.reply.round_id, weight, not self.count.key[1], self._evidence(optimizer))
            if self.site.ask(request) is not None:
                present = self.slots.read_gradient(gradient)
        return AllReduceResult(weight, present, True, self._settings(optimizer, own)[0])

    def before_step(self, optimizer: Optimizer, samples: float) -> bool:
        if self._num_resets.setdefault(optimizer, self.reply.num_resets) < self.reply.num_resets:
            self._num_resets[optimizer] = self.reply.num_resets
            reset_state(optimizer)
        return super().before_step(optimizer, samples)

    def after_step(self, optimizer: Optimizer) -> None:
        self._is_stale |= self.skips
        if self.samples > 0 and not self._request.has_own_data:
            self._losses[len(self._losses) * self.site.has_update :] = [self._gradients.whole_loss]
        self.site.has_update |= self.samples > 0
        self._is_right_after_step = self._gradients.is_between_steps
        try:
            super().after_step(optimizer)
        finally:
            self._is_right_after_step = False
        if self.site.has_update:
            self._sample = self.model.sample()

    def _between_steps(self) -> None:
        self._restore(is_in_step=False)
        is_asked = self.site.poll() or self.count.steps <= WHOLE_STEPS
        if self._is_stale and not self.skips:
            self._is_stale = False
            self.site.discard_steps()
        else:
            self.site.report_if_due(is_asked=is_asked)

    def complete(self, report: StepsReport) -> StepsReport:
        losses, self._losses, optimizers = self._losses, [], self._gradients.optimizers
        # A mixed gradient was checked before the step. With several optimizers, no one loss belongs to the whole change.
        if report.has_update and self.slots is None and len(optimizers) == 1 and all(losses):
            evidence = Evidence((*(sum(map(float, each)) for each in losses),), descent_of(optimizers[0]))
            report = report._replace(evidence=evidence)
        return super().complete(report)

    def _state_to_save(self, writer: StateWriter, *, ends_phase: bool) -> dict[str, Any]:
        own = partial(own_state, self._gradients, self.model, is_right_after_step=self._is_right_after_step)
        return self._replayed(ends_phase) | ({} if ends_phase else own())
