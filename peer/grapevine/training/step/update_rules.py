"""The three kinds of optimizer that can update a peer's parameters: plain SGD, the other built-in ones, and a task's own."""

from __future__ import annotations

import copy
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext
from functools import partial
from typing import Any, Final

import torch
from torch import Tensor, nn

from grapevine.gossip.core.algorithm import SecondMoment, blocks_beside
from grapevine.gossip.core.descent import Descent, descent_of
from grapevine.system.torch_internals import tree_map_only
from grapevine.training.devices import CPU, has_streams, is_out_of_memory
from grapevine.training.model.flat import FlatModel
from grapevine.training.step.host_step import HostFallback
from grapevine.training.step.learning_rates import RateSchedule, rates_of, scaled_step
from grapevine.training.step.optimizer_reset import reset_state
from grapevine.training.step.own_optimizer import OwnOptimizer, build_optimizer, is_plain_torch, replace_parameters
from grapevine.training.step.schedulers import Schedulers
from grapevine.training.step.step_view import StepView
from grapevine.training.task import Optimizer, Task, TaskError, overrides

#: The key of a task's own schedule in the state of its optimizer.
SCHEDULE: Final = "grapevine schedule"
#: A larger model is given to the built-in optimizers as separate tensors, because some kernels count elements in 32 bits.
MAX_WHOLE: Final = 1 << 30
#: The settings that select the implementation of a step. torch would restore them with a state.
IMPLEMENTATION: Final = ("fused", "foreach")


class UpdateRule:
    """Plain SGD, and the base class of the other rules. It needs no optimizer of torch, which would take seconds to import the compiler.

    Attributes:
        lr: The given rate, or else the default of the task's optimizer.
        peak_rate: The largest learning rate of any parameter, at any step.
        descent: The size of its steps.
        scheduled_rate: The largest one in the last step of a task's own optimizer; otherwise 1.
        scales_with_gradient: Whether the update is linear in the gradient, as with SGD with or without momentum.
        is_adam: Whether it is Adam or AdamW, with its moments beside the peer's model.
    """

    scheduled_rate, scales_with_gradient, is_adam = 1.0, True, False

    def __init__(self, view: StepView, lr: float) -> None:
        self._view, self._whole = view, nn.Parameter(view.vector[: view.num_params])
        self.lr = self.peak_rate = lr
        self.descent = Descent(lr)

    def begin_step(self) -> None:
        """Prepare a step that runs code of the task, before its hook."""

    def step(self, gradient: Tensor, unused: set[str], factor: float, scale: float) -> None:
        """Update all but the unused parameters, with `factor` times the rate. Only plain SGD accepts a `scale` other than 1."""
        self._whole.add_(gradient, alpha=-self.lr * factor * scale)

    def make_room(self) -> bool:
        """Move the optimizer from an accelerator to the host, between two steps. Return False if there is nothing to move."""
        return False

    def making_room(self) -> AbstractContextManager[object]:
        """Call `make_room` if an operator runs out of memory inside a `with` block."""
        return nullcontext()

    def reset(self) -> None:
        """Discard the momentum and the moments."""

    def second_moments(self) -> Iterator[SecondMoment]:
        """Yield Adam's second moment of each parameter that has had a step."""
        yield from ()

    def state_dict(self) -> dict[str, Any]:
        """Return the optimizer's state dict. Its tensors are not copies, so clone them before the next step."""
        return {"state": {}, "param_groups": []}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Load a state that `state_dict` has returned, for instance in an earlier process. The optimizer may keep and change its tensors.

        The configured learning rate stays the same, unless the task runs its own schedule.
        Raises ValueError if the state comes from another kind of optimizer. The current state is then unchanged.
        """


class _TorchRule(UpdateRule, ABC):
    """Steps an optimizer of torch on the device of its parameters. `HostFallback` takes over if it does not fit there."""

    _optimizer: Optimizer

    def __init__(self, task: Task, view: StepView, model: FlatModel | None, lr: float) -> None:
        super().__init__(view, lr)
        self._model = model
        self._fallback: HostFallback | None = None
        if not view.vector.is_cpu:
            others = [task] if model is None else [task, *model.module.modules(), *model.module.parameters()]
            self._fallback = HostFallback(view.vector, others, is_builtin=not overrides(task, "optimizer"))

    def _use(self, optimizer: Optimizer) -> None:
        self._optimizer, self.scales_with_gradient = optimizer, isinstance(optimizer, torch.optim.SGD)
        self.descent = descent_of(optimizer)
        self.is_adam = not self._view.is_copy and type(optimizer) in (torch.optim.Adam, torch.optim.AdamW)

    def step(self, gradient: Tensor, unused: set[str], factor: float, scale: float) -> None:
        self._view.attach(gradient, unused)
        self._step(factor, scale)
        for param in self._view.parameters.values():
            param.grad = None  # the memory of the gradient is used again elsewhere

    def _step(self, factor: float, scale: float) -> None:
        assert scale == 1.0
        if factor == 1.0 or None not in rates_of(self._optimizer):
            self._run(factor)
        else:  # without a rate, the factor applies to the change of the parameters
            before = self._whole.to(CPU, copy=True)
            self._run(1.0)
            self._view.keep_assignments()
            for after, start in blocks_beside(self._whole, before):
                after.lerp_(start, 1 - factor)

    def _run(self, factor: float) -> None:
        def work() -> None:
            _start_momentum(self._optimizer)
            scaled_step(self._optimizer, factor)

        if self._fallback is None:
            work()
        else:
            self._fallback.step(self._optimizer, work)

    def make_room(self) -> bool:
        return self._fallback is not None and self._fallback.move_to_host(self._optimizer)

    def making_room(self) -> AbstractContextManager[object]:
        return nullcontext() if self._fallback is None else self._fallback.making_room(self._optimizer)

    def reset(self) -> None:
        reset_state(self._optimizer)

    def second_moments(self) -> Iterator[SecondMoment]:
        view = self._view
        starts = {id(param): view.slices[name].start for name, param in view.parameters.items()} | {id(self._whole): 0}
        for group in self._optimizer.param_groups:
            states = {each: state for each in group["params"] if (state := self._optimizer.state.get(each))}
            # A fused optimizer counts on the device, and each read of a count would synchronize.
            counts = torch.stack([each["step"] for each in states.values()]).tolist() if states else []
            for (param, state), count in zip(states.items(), counts, strict=True):
                if count and id(param) in starts:
                    start, correction = starts[id(param)], 1 - float(group["betas"][1]) ** count
                    yield SecondMoment(start, start + param.numel(), state["exp_avg_sq"].view(-1), correction)

    def state_dict(self) -> dict[str, Any]:
        state = self._state()
        if self._model is None or self._whole.is_cpu or has_streams(self._whole.device):
            return state
        with self._model.lock:  # only one thread at a time may use this device
            return dict(tree_map_only(Tensor, Tensor.cpu, state))

    def _state(self) -> dict[str, Any]:
        return self._optimizer.state_dict()

    def load_state_dict(self, state: dict[str, Any]) -> None:
        with self._view.entered():  # torch casts the state to the dtype of the parameters
            if not self._try_to_load(state):
                self.make_room()
                self._try_to_load(state)

    def _try_to_load(self, state: dict[str, Any]) -> bool:
        """Load a state. Return False if it does not fit on the device."""
        try:
            self._load({**state} | {key: copy.deepcopy(state[key]) for key in state.keys() & {"param_groups"}})
        except Exception as error:  # the optimizer of a task may raise any error
            if self._fallback is not None and not self._fallback.is_on_host and is_out_of_memory(error):
                return False
            raise ValueError(f"the state of the optimizer is invalid: {error}") from None
        return True

    @abstractmethod
    def _load(self, state: dict[str, Any]) -> None:
        """Load a state, which this may change. After an error, the current state is unchanged."""

    def _load_into(self, optimizer: Optimizer, state: dict[str, Any], kept: tuple[str, ...] = ()) -> None:
        """Load a state into an optimizer, but not these settings of its parameter groups."""
        for saved, group in zip(state.get("param_groups", ()), optimizer.param_groups, strict=False):
            saved.update({key: group[key] for key in kept if key in group})
        with nullcontext() if self._fallback is None else self._fallback.placed(optimizer):
            optimizer.load_state_dict(state)


class BuiltInRule(_TorchRule):
    """One of `OPTIMIZERS`. They treat all elements alike, so they get all parameters as one tensor, which makes the step of a small model
    three times as fast. They switch to separate tensors when a step first skips an unused parameter."""

    def __init__(self, task: Task, view: StepView, model: FlatModel | None, name: str, lr: float) -> None:
        super().__init__(task, view, model, lr)
        self._task, self._name = task, name
        self._use(self._build(is_whole=view.num_params <= MAX_WHOLE))

    def _build(self, *, is_whole: bool) -> Optimizer:
        return self._task.optimizer({"": self._whole} if is_whole else dict(self._view.parameters), self._name, self.lr)

    def step(self, gradient: Tensor, unused: set[str], factor: float, scale: float) -> None:
        if self._optimizer.param_groups[0]["params"][0] is not self._whole:
            super().step(gradient, unused, factor, scale)
        elif not unused:
            self._whole.grad = gradient
            self._step(factor, scale)
            self._whole.grad = None
        elif len(self._view.parameters) > 1:
            self._separate()
            super().step(gradient, unused, factor, scale)

    def _separate(self) -> None:
        """Replace the optimizer of one tensor by one of separate parameters, with the same state."""
        state = self._optimizer.state[self._whole]
        self._optimizer = self._build(is_whole=False)
        for name, param in self._view.parameters.items() if state else ():
            self._optimizer.state[param] = {
                key: value.clone() if key == "step" else self._view.part(value, name) for key, value in state.items()
            }

    def _load(self, state: dict[str, Any]) -> None:
        optimizer = self._build(is_whole=len(state["param_groups"][0]["params"]) == 1)
        self._load_into(optimizer, state, (*IMPLEMENTATION, "lr"))
        _check_fused_state(optimizer)
        self._optimizer = optimizer


class OwnRule(_TorchRule):
    """The result of `Task.optimizer`, which gets each parameter with its name. Its schedulers follow the run.

    Attributes:
        has_events: Whether training/events/ tells it about the epochs and about a new length, in one order with the task's hooks.
    """

    has_events = False

    def __init__(
        self,
        task: Task,
        view: StepView,
        model: FlatModel | None,
        name: str,
        lr: float,
        schedule: RateSchedule,
        *,
        is_lr_given: bool,
    ) -> None:
        self._task, self._model, self._schedule, self._is_reset = task, model, schedule, False
        self._build_for = partial(build_optimizer, task, view.parameters, name)
        self._keys_of_events: set[str] = set()
        self._replacements: dict[Tensor, Tensor] = {}
        with view.entered():
            made = self._build(lr, is_lr_given=is_lr_given)
        # A task that keeps its optimizer may look up the state of a parameter.
        is_kept = any(each is made.optimizer for each in vars(task).values())
        if not (is_kept or overrides(task, "before_optimizer_step")) and is_plain_torch(made.optimizer):
            self._replacements = view.leave_module()
            replace_parameters(made.optimizer, self._replacements)
        super().__init__(task, view, model, made.lr)  # after `leave_module`, which may change the vector
        self._use(made.optimizer)
        peaks = [group.get(key) for group in made.optimizer.param_groups for key in ("lr", "initial_lr", "max_lr")]
        self.peak_rate = max((float(each) for each in peaks if each is not None), default=0.0) or self.lr

    def _build(self, lr: float, *, is_lr_given: bool = True) -> OwnOptimizer:
        self._num_steps = self._schedule.num_steps
        made = self._build_for(lr, self._num_steps, self._schedule.clock.monitors, is_lr_given=is_lr_given)
        if self._schedule.steps_in_ticks and not made.returned:
            raise TaskError(
                f"optimizer() of task {self._task.name!r} takes num_training_steps, but the number of steps is not known in advance; "
                "return the pair (optimizer, scheduler), so that Grapevine can step the scheduler."
            )
        self.schedulers = Schedulers(made.optimizer, made.returned, made.schedulers)
        if self._model is not None:
            self._model.optimizers[:] = [made.optimizer, *(each.scheduler for each in made.returned), *made.schedulers]
        return made

    @property
    def optimizer(self) -> Optimizer:
        return self._optimizer

    @property
    def follows_length(self) -> bool:
        return self._schedule.takes_steps

    @property
    def is_outdated(self) -> bool:
        """Whether it was built for another length of the run."""
        return self.follows_length and self._num_steps != self._schedule.num_steps

    def rebuild(self, replay: Callable[[], None] | None = None) -> None:
        """Build the optimizer again, and load the state of the old one, as a resume does. `replay` repeats the events in between."""
        state = self._state() if self.schedulers.has_stepped or self._optimizer.state else None
        with self._view.entered() if replay else nullcontext():
            optimizer = self._build(self.lr).optimizer
        if self._replacements:
            replace_parameters(optimizer, self._replacements)
        self._use(optimizer)
        if replay is not None:
            replay()
            if state is not None:
                groups = zip(optimizer.state_dict()["param_groups"], state["param_groups"], strict=False)
                state["param_groups"] = [
                    old | {key: new[key] for key in self._keys_of_events & new.keys()} for new, old in groups
                ]
                if not overrides(self._task, "before_optimizer_step"):  # only hooks step the task's own schedulers
                    state.pop(SCHEDULE, None)
        with self._view.entered() if replay else nullcontext():
            if state is not None and not self._try_to_load(state):
                self.make_room()
                self._try_to_load(state)

    @contextmanager
    def changed_by_events(self) -> Iterator[None]:
        """Note which settings of the parameter groups a `with` block changes. `rebuild` takes these from its replay."""
        before = [{**group} for group in self._optimizer.param_groups]
        yield
        for old, new in zip(before, self._optimizer.param_groups, strict=False):
            self._keys_of_events.update(key for key in new if key != "params" and new[key] is not old.get(key))

    def follow_steps(self, steps: int) -> None:
        """Bring the schedulers that count steps to the place of an event, which may change the rate too."""
        if not self._schedule.steps_in_ticks:
            self.schedulers.follow_steps(min(steps, self._num_steps - 1) if self.follows_length else steps)

    def begin_step(self) -> None:
        if self._is_reset:
            reset_state(self._optimizer)
            self._is_reset = False
        if not self.has_events:
            if self.is_outdated:
                self.rebuild()
            self.schedulers.follow_epochs(self._schedule.clock.epochs())
        steps = self._schedule.run_steps()
        self.schedulers.advance_to(min(steps, self._num_steps - 1) if self.follows_length else steps)
        self.scheduled_rate = max((each for each in rates_of(self._optimizer) if each is not None), default=1.0)

    def reset(self) -> None:
        super().reset()
        self._is_reset = True  # the end of an evaluation may restore the state, so the next step repeats this

    def _state(self) -> dict[str, Any]:
        schedule = self.schedulers.state_dict()
        return {**self._optimizer.state_dict(), **({SCHEDULE: schedule} if schedule else {})}

    def _load(self, state: dict[str, Any]) -> None:
        optimizer, schedule = self._optimizer, state.pop(SCHEDULE, {})
        before = optimizer.state_dict()
        if not is_plain_torch(optimizer):  # it may load in place
            before = copy.deepcopy(before)
        try:
            self._load_into(optimizer, state, (*IMPLEMENTATION, *self.schedulers.kept_settings(schedule)))
            _check_fused_state(optimizer)
            self.schedulers.load_state_dict(schedule)
        except Exception:
            self._load_into(optimizer, before)
            raise
        self._is_reset = False


def _start_momentum(optimizer: Optimizer) -> None:
    """Create the missing momentum buffers of fused SGD, which fails if only some parameters have one."""
    for group in optimizer.param_groups if isinstance(optimizer, torch.optim.SGD) else ():
        if group["fused"] and group["momentum"] and not group["dampening"]:
            for param in group["params"]:
                if param.grad is not None and optimizer.state[param].get("momentum_buffer") is None:
                    optimizer.state[param]["momentum_buffer"] = torch.zeros_like(param)


def _check_fused_state(optimizer: Optimizer) -> None:
    """Raise ValueError if a state tensor does not fit its parameter. A fused kernel would write beyond its end."""
    for group in optimizer.param_groups if type(optimizer).__module__.startswith("torch.optim") else ():
        for param in group["params"] if group.get("fused") else ():
            for name, value in optimizer.state.get(param, {}).items():
                shape = () if name == "step" else param.shape
                if isinstance(value, Tensor) and (value.shape != shape or not value.is_contiguous()):
                    raise ValueError(f"{name} has the shape {tuple(value.shape)}")
