"""The optimizer of a peer. It applies gradients to the peer's model, a vector x [d], and runs the task's code around each step."""

from collections.abc import Callable
from contextlib import nullcontext
from typing import Any

import torch
from torch import Tensor

from grapevine.training.devices import as_task_default
from grapevine.training.model.flat import FlatModel, Layout
from grapevine.training.step.learning_rates import RateSchedule, ScheduleClock
from grapevine.training.step.step_view import StepView
from grapevine.training.step.update_rules import BuiltInRule, OwnRule, UpdateRule
from grapevine.training.task import Task, explained, overrides
from grapevine.training.usage import Marks


class MasterOptimizer:
    """Changes the vector x [d] in place, with the mean gradient of a round:

    parameters   one step of the `UpdateRule`, lr = its own lr * learning_rate_factor(samples)
    buffers      x -= gradient, because the "gradient" of a buffer is minus the change that training made to it

    A step usually overlaps a straggler's pass, so the task gets views of x in place of the module's parameters. But if the step runs code
    of the task that can reach the module, it waits for the pass, and the module itself uses x during the step.

    Args:
        planned, num_steps, clock: See `RateSchedule`.
        model: The module that the task trains in this process.
        calls_hook: Whether `step` calls the task's `before_optimizer_step`. Otherwise the algorithm calls `prepare_gradient`.
        after_step: Called after a step that has used the module.
        is_mixed: Whether the peers have different models, and mix them between the steps.

    Attributes:
        lock: The lock that a step waits for, if it involves objects of the task.
        has_hook: Whether the task defines `before_optimizer_step`.
        is_builtin: Whether the task uses one of `OPTIMIZERS`.
        is_plain_sgd: Whether a step is x - lr g, with one rate for all parameters.
    """

    def __init__(
        self,
        task: Task,
        layout: Layout,
        x: Tensor,
        name: str = "sgd",
        lr: float = 0.1,
        planned: int | None = None,
        *,
        num_steps: int | None = None,
        clock: ScheduleClock | None = None,
        model: FlatModel | None = None,
        is_lr_given: bool = True,
        calls_hook: bool = True,
        after_step: Callable[[], None] = lambda: None,
        is_mixed: bool = False,
    ) -> None:
        self.num_params, self.tensor_sizes = layout.num_params, tuple(layout.sizes)
        self.has_hook, self.is_builtin = overrides(task, "before_optimizer_step"), not overrides(task, "optimizer")
        self.is_plain_sgd = self.is_builtin and name == "sgd"
        self.schedule = RateSchedule(task, planned, num_steps, clock or ScheduleClock())
        self._task, self._x, self._model, self._after_step = task, x, model, after_step
        self._calls_hook = self.has_hook and calls_hook
        self._offsets, self._marks = layout.offsets(x), Marks(layout, x.device)
        self._view = StepView(task, layout, x, model)
        self.rule: UpdateRule
        if self.is_plain_sgd:
            self.rule = UpdateRule(self._view, lr)
        elif self.is_builtin:
            self.rule = BuiltInRule(task, self._view, model, name, lr)
        else:
            self.rule = OwnRule(
                task, self._view, model, name, lr, self.schedule, is_lr_given=is_lr_given, is_mixed=is_mixed
            )
        self.lock = self._view.lock

    def learning_rate_factor(self, samples_clock: int) -> float:
        """Return the factor for the learning rate after the cluster has trained on this number of samples."""
        return self.schedule.factor(samples_clock, self.schedule.clock.ticks())

    def relative_rate(self, samples_clock: int) -> float:
        """Return a number that is proportional to the largest learning rate. It includes a scheduler's rate as of the last step."""
        return self.rule.scheduled_rate * self.learning_rate_factor(samples_clock)

    def learning_rate(self, samples_clock: int) -> float:
        """Return the learning rate of plain SGD after the cluster has trained on this number of samples."""
        if not self.is_plain_sgd:
            raise RuntimeError("only plain SGD has one learning rate for all parameters.")
        return self.rule.lr * self.learning_rate_factor(samples_clock)

    @torch.no_grad()
    def step(self, gradient: Tensor, samples_clock: int, scale: float = 1.0, weight: float = 1.0) -> None:
        """Make one step with the mean gradient, scale * `gradient` [d], which it may change in place. `weight` scales the learning rate.

        A gradient on the host needs one more vector on the device of x during the step.
        """
        if gradient.is_cpu and not self._x.is_cpu:
            with self.lock or nullcontext(), self.rule.making_room():
                gradient = gradient.to(self._x.device)
        factor = self.schedule.factor(samples_clock, self.schedule.clock.step_ticks()) * weight
        view, num_params = self._view, self.num_params
        if num_params < len(self._x):
            self._x[num_params:].add_(gradient[num_params:], alpha=-scale)
        for param, offset in self._offsets:
            param.add_(offset)
            offset.zero_()
        gradient = gradient[:num_params].contiguous()
        unused = self._marks.remove(gradient)
        if scale != 1.0 and (self._calls_hook or not self.is_plain_sgd):
            gradient, scale = gradient.mul_(scale), 1.0
        if self.is_builtin and not self._calls_hook:
            with view.entered() if view.is_copy else nullcontext():
                self.rule.step(gradient.to(view.vector.device), unused, factor, scale)
        else:
            failure = f"the optimizer step of task {self._task.name!r} failed"
            with view.entered(), explained(failure), as_task_default(view.vector.device):
                gradient = gradient.to(view.vector.device)
                self.rule.begin_step()
                self.rule.step(
                    gradient, self._run_hook(gradient, unused) if self._calls_hook else unused, factor, scale
                )
            if view.uses_module:
                self._after_step()
        self.schedule.num_own_steps += 1
        if self._model is not None:
            self._model.progress[0] += 1

    def prepare_gradient(self, gradient: Tensor) -> None:
        """Apply the task's `before_optimizer_step` to a mean gradient [d], in place."""
        unused = self._marks.remove(gradient)
        if self.has_hook:
            with self._view.entered(), as_task_default(self._view.vector.device):
                self._run_hook(on_device := gradient.to(self._view.vector.device), unused)
                gradient.copy_(on_device)

    @torch.no_grad()
    def _run_hook(self, gradient: Tensor, unused: set[str]) -> set[str]:
        """Let the task change the gradient. It may also replace a `.grad`, or set it to None. Return the parameters without one."""
        view, named = self._view, self._view.parameters
        view.attach(gradient, unused)
        given = {name: param.grad for name, param in named.items()}
        flags = [] if view.uses_module else [param.requires_grad for param in named.values()]
        with explained(f"before_optimizer_step() of task {self._task.name!r} failed"), self.rule.making_room():
            self._task.before_optimizer_step(dict(named))
        view.keep_assignments()
        for (name, param), flag in zip(named.items(), flags, strict=False):
            if param.requires_grad != flag and self._model is not None:
                self._model.named_parameters[name].requires_grad_(param.requires_grad)
        unused = {name for name, param in named.items() if param.grad is None}
        for name, param in named.items():
            if param.grad is not given[name]:
                view.part(gradient, name)[...] = 0.0 if param.grad is None else param.grad
            param.grad = None
        return unused

    def state_dict(self) -> dict[str, Any]:
        return self.rule.state_dict()

    def load_state_dict(self, state: dict[str, Any]) -> None:
        self.rule.load_state_dict(state)
