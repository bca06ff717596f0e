"""Exchanges the gradients of a site with private data (`--partition own`), after the script's clipping and noise.

With common data, gradients are averaged before their first use (hooks.py). A site instead exchanges them at the last possible moment: when
the update rule of its optimizer is called (update_rules.py). Everything before that works on the local gradients.

An optimizer is opaque if it changes the weights in any other way. Its gradients never leave; the sites average their models instead."""

from collections.abc import Iterator, Mapping, Sequence
from contextlib import closing, contextmanager
from functools import partial, wraps
from typing import Any
from weakref import WeakSet

import torch
from torch import Tensor
from torch.amp.grad_scaler import GradScaler
from torch.optim import Optimizer

from grapevine.allreduce.contribution import AllReduceResult, Contribution
from grapevine.scripts.runtime.patching import Method, outside_compiler, patched
from grapevine.scripts.runtime.step_gradients.gradient_vector import GradientVector
from grapevine.scripts.runtime.step_gradients.hooks import Closure, Gradients
from grapevine.scripts.runtime.step_gradients.step_frames import call_on_return, is_nested_step, wrapper_frame
from grapevine.scripts.runtime.step_gradients.step_probe import StepProbe
from grapevine.scripts.runtime.step_gradients.update_rules import UpdateRules
from grapevine.sites.core.optimizers import parameters_of
from grapevine.training.torch_internals import step_post_hooks


class SiteGradients(Gradients):
    """The gradient hooks of a federated site. Takes the arguments of `Gradients`, and the value of `--trust-optimizer`."""

    def __init__(self, *args: Any, trusts_optimizer: bool, **options: Any) -> None:
        super().__init__(*args, **options)
        self._rules = UpdateRules(outside_compiler(self._intercept), trusts_all=trusts_optimizer)
        self._opaque: str | None = None
        self._checked: WeakSet[Optimizer] = WeakSet()
        self._probe: StepProbe | None = None
        self._unfinished: Optimizer | None = None  # has run its rule, inside a step that has not ended yet
        self._is_in_rule = False
        self._awaits_wrapper = False
        self._num_steps = 0
        self._absent: list[Tensor] = []  # the parameters for which no site has sent a gradient

    def find_opaque(self) -> str | None:
        """Return the class name of an opaque optimizer, or None. After the first one, all optimizers are treated as opaque."""
        for optimizer in self.optimizers:
            self._check_for_rule(optimizer)
        return self._opaque

    @property
    def is_opaque(self) -> bool:
        return self._opaque is not None

    def shareable_optimizers(self) -> list[Optimizer]:
        """Return the optimizers that have passed their check. The state of another one can be from before the script's noise."""
        return [] if self.is_opaque else [each for each in self.optimizers if each in self._checked]

    @property
    def has_scaler(self) -> bool:
        """False, because each site unscales its own gradients. An overflow drops only the gradient of that site."""
        return False

    @contextmanager
    def active(self) -> Iterator[None]:
        with super().active(), closing(self._rules), patched(GradScaler, "step", self._joining_after_overflow):
            yield

    def step_without_batch(self, optimizer: Optimizer) -> None:
        """Take part in a step of the other sites. Only the update rule runs, so schedulers and privacy accountants do not count it."""
        vector = self._find(optimizer).vector
        # A GAN freezes the parameters of one optimizer during the step of the other one.
        frozen = [each for each in (vector.parameters if vector else ()) if not each.requires_grad]
        for parameter in frozen:
            parameter.requires_grad_(True)
        try:
            self._step_with(optimizer, {})
        finally:
            for parameter in frozen:
                parameter.requires_grad_(False)

    # hooks

    def _before_clipping(self, tensors: Sequence[Tensor]) -> None:
        """Do nothing, because a site clips its local gradients."""

    def _summing_scaled(self, method: Method) -> Method:
        return method

    def _joining_after_overflow(self, step: Method) -> Method:
        @wraps(step)
        def new(scaler: GradScaler, optimizer: Optimizer, *args: Any, **options: Any) -> Any:
            self._scalers.setdefault(scaler)
            before = self._num_steps
            result = step(scaler, optimizer, *args, **options)
            if self._num_steps == before and _has_overflow(optimizer):
                for inner in self._rules.inner_optimizers(optimizer) or [optimizer]:
                    self._step_with(inner, {})
            return result

        return new

    def _before_step(self, optimizer: Optimizer, args: Any, options: Any) -> Any:
        self._rules.find(optimizer)
        if self._is_in_rule or is_nested_step():
            return None
        self._find(optimizer)
        if self._awaits_wrapper:  # another step inside the same wrapper
            return None
        self._probe = None
        if not self._num_steps:
            self.find_opaque()
        self._check_for_rule(optimizer)
        if self.is_opaque:
            self._unfinished = optimizer
            self._changes.num += 1  # it is a step even if the optimizer does not read `.grad`
            return super()._before_step(optimizer, args, options)
        if optimizer not in self._checked:
            has_later_code = not self._rules.trusts_all and (step_post_hooks(optimizer) or wrapper_frame())
            if has_later_code or not self._rules.is_whole_step(optimizer):
                self._probe = StepProbe(self.optimizers)
            else:
                self._checked.add(optimizer)
        return None

    def _intercept(self, rule: Method, optimizer: Any, closure: Closure | None = None, **options: Any) -> Any:
        """Replace a call of an update rule: exchange the gradients first, or run it locally while the optimizer is being checked."""
        if self.is_opaque or self._is_in_rule:
            return rule(optimizer, **options) if closure is None else rule(optimizer, closure, **options)
        with torch.enable_grad():
            loss = None if closure is None else closure()
        # GradScaler leaves the unscaling to a fused optimizer, and sets these two attributes for it.
        if getattr(optimizer, "found_inf", False):
            return loss
        if (scale := getattr(optimizer, "grad_scale", None)) is not None:
            for gradient in _gradients_of(optimizer):
                gradient.div_(scale.to(gradient.device))
            optimizer.grad_scale = None
        if self._probe is None:
            self._update(optimizer, partial(rule, **options))
        else:
            self._probe.run_update(optimizer, partial(rule, optimizer, **options))
        return loss

    def _after_step(self, optimizer: Optimizer, _args: Any, _options: Any) -> None:
        if self._is_in_rule or self._awaits_wrapper or is_nested_step():
            return
        if (self._probe is not None or self.is_opaque) and (frame := wrapper_frame()) is not None:
            self._awaits_wrapper = True
            call_on_return(frame, partial(self._after_outermost_step, optimizer))
        else:
            self._after_outermost_step(optimizer)

    def _after_outermost_step(self, optimizer: Optimizer) -> None:
        self._awaits_wrapper = False
        probe, self._probe = self._probe, None
        if probe is not None and probe.has_other_changes():
            if self._rules.trusts_all:
                self._rules.trust(type(optimizer))
            else:
                self._opaque = type(optimizer).__name__
            self._step_with(optimizer, {})  # counts the step that the optimizer has just made
        elif probe is not None and probe.has_moved:
            self._checked.update([optimizer, *probe.optimizers])
            probe.redo(self._step_with)
        elif probe is not None:  # a learning rate of 0 also hides noise, so the gradients must not be sent
            probe.redo(lambda inner, _: self._step_with(inner, {}))
        self._finish_step()

    # steps

    def _check_for_rule(self, optimizer: Optimizer) -> None:
        if self._opaque is None and not self._rules.inner_optimizers(optimizer):
            self._opaque = type(optimizer).__name__

    def _step_with(self, optimizer: Optimizer, gradients: Mapping[Tensor, Tensor]) -> None:
        """Take a whole step with these local gradients. The script keeps its `.grad`."""
        with _replaced_gradients(parameters_of(optimizer), gradients), torch.no_grad():
            self._update(optimizer, None if self.is_opaque else self._rules.find(optimizer))
            self._finish_step()

    def _update(self, optimizer: Optimizer, rule: Method | None) -> None:
        """Exchange the gradients, and run the update rule with the result."""
        self._finish_step()
        trained = self._find(optimizer)
        self._absent = []
        self._add_up_if_new(optimizer, trained, is_needed=True)
        trained.prepare_step(optimizer)
        self._unfinished = optimizer
        self._is_in_rule = True
        try:
            with _replaced_gradients(self._absent, {}):
                if rule is not None and _gradients_of(optimizer):
                    rule(optimizer)
        finally:
            self._is_in_rule = False

    def _exchange(self, vector: GradientVector, contribution: Contribution) -> AllReduceResult:
        total = super()._exchange(vector, contribution)
        self._absent = [each for bit, each in enumerate(vector.parameters) if not total.present >> bit & 1]
        return total

    def _finish_step(self) -> None:
        optimizer, self._unfinished = self._unfinished, None
        if optimizer is not None:
            self._num_steps += 1
            self._end_step(optimizer)
            self._on_step(optimizer)


def _gradients_of(optimizer: Optimizer) -> list[Tensor]:
    return [each.grad for each in parameters_of(optimizer) if each.grad is not None]


def _has_overflow(optimizer: Optimizer) -> bool:
    return not all(each.sum().isfinite() for each in _gradients_of(optimizer))


@contextmanager
def _replaced_gradients(parameters: Sequence[Tensor], gradients: Mapping[Tensor, Tensor]) -> Iterator[None]:
    """Give the parameters other gradients inside a `with` block; None if they are not in `gradients`."""
    originals = [each.grad for each in parameters]
    for parameter in parameters:
        parameter.grad = gradients.get(parameter)
    try:
        yield
    finally:
        for parameter, original in zip(parameters, originals, strict=True):
            parameter.grad = original
