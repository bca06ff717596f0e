"""The three kinds of optimizer that can update a peer's parameters: plain SGD, the other built-in ones, and one or more of a task's own."""

import copy
import threading
from abc import ABC, abstractmethod
from collections import defaultdict
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext
from functools import partial
from typing import Any, Final, cast

import torch
from torch import Tensor, nn

from grapevine.gossip.core.algorithm import SecondMoment, blocks_beside
from grapevine.gossip.core.descent import Descent, descent_of, normalizes_steps
from grapevine.training.devices import CPU, has_streams, is_out_of_memory
from grapevine.training.model.flat import FlatModel
from grapevine.training.model.references import kept_in
from grapevine.training.step.copy_gains import has_modes, is_adaptive_schedule_free, is_evaluating
from grapevine.training.step.host_step import HostFallback
from grapevine.training.step.learning_rates import RateSchedule, rates_of, scaled_step
from grapevine.training.step.optimizer_forms import groups_of
from grapevine.training.step.optimizer_reset import reset_state
from grapevine.training.step.own_optimizer import (
    OwnOptimizers,
    build_optimizers,
    is_adam,
    is_plain_torch,
    replace_parameters,
)
from grapevine.training.step.schedulers import Schedulers
from grapevine.training.step.step_view import StepView
from grapevine.training.step.weight_copies import Target, WeightCopies
from grapevine.training.task import Optimizer, Task, TaskError, overrides, uses
from grapevine.training.torch_internals import tree_map_only

#: The key of a task's own schedule in the state of its optimizer.
SCHEDULE: Final = "grapevine schedule"
#: The keys of the state of several optimizers: the list of their states, and the names of their classes.
STATES: Final = "optimizers"
CLASSES: Final = "classes"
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
        is_adam: Whether one of its optimizers is Adam or AdamW, with its moments beside the peer's model.
        normalizes_steps: Whether all are Adam, AdamW or Muon.
        is_schedule_free: Whether one is an adaptive schedule-free optimizer.
        optimizers: Those of torch or of the task. They have disjoint parameters.
    """

    scheduled_rate, scales_with_gradient, is_adam, normalizes_steps = 1.0, True, False, False
    is_schedule_free = False
    optimizers: Sequence[Optimizer] = ()

    def __init__(self, view: StepView, lr: float) -> None:
        self._view, self._whole = view, nn.Parameter(view.vector[: view.num_params])
        self.lr = self.peak_rate = lr
        self.descent = Descent(lr)

    def begin_step(self) -> None:
        """Prepare a step that runs code of the task, before its hook."""

    def step(self, gradient: Tensor, unused: set[str], factor: float, scale: float) -> None:
        """Update all but the unused parameters, with `factor` times the rate. Only plain SGD accepts a `scale` other than 1."""
        self._whole.add_(gradient, alpha=-self.lr * factor * scale)

    def evaluated(self, weights: Tensor, start: int = 0) -> Tensor:
        """Return the model's elements from `start` on as the optimizer's `eval()` would leave them. `weights` stays unchanged."""
        return weights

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
    """Steps optimizers of torch on the device of their parameters. `HostFallback` takes over if they do not fit there."""

    def __init__(self, task: Task, view: StepView, model: FlatModel | None, lr: float) -> None:
        super().__init__(view, lr)
        self._model = model
        self._fallback: HostFallback | None = None
        if not view.vector.is_cpu:
            others = [task] if model is None else [task, *model.module.modules(), *model.module.parameters()]
            self._fallback = HostFallback(view.vector, others, is_builtin=not overrides(task, "optimizer"))

    def _use(self, optimizers: Sequence[Optimizer]) -> None:
        self.optimizers, self.descent = optimizers, descent_of(*optimizers)
        self.scales_with_gradient = all(isinstance(each, torch.optim.SGD) for each in optimizers)
        self.is_adam = not self._view.is_copy and any(map(is_adam, optimizers))
        self.normalizes_steps = all(map(normalizes_steps, optimizers))

    def step(self, gradient: Tensor, unused: set[str], factor: float, scale: float) -> None:
        self._view.attach(gradient, unused)
        self._step(factor, scale)
        for param in self._view.parameters.values():
            param.grad = None  # the memory of the gradient is used again elsewhere

    def _step(self, factor: float, scale: float) -> None:
        assert scale == 1.0
        if factor == 1.0 or None not in rates_of(*self.optimizers):
            self._run(factor)
        else:  # without a rate, the factor applies to the change of the parameters
            before = self._whole.to(CPU, copy=True)
            self._run(1.0)
            self._view.keep_assignments()
            for after, start in blocks_beside(self._whole, before):
                after.lerp_(start, 1 - factor)

    def _run(self, factor: float) -> None:
        def work() -> None:
            for optimizer in self.optimizers:
                _start_momentum(optimizer)
                self._step_one(optimizer, factor)

        if self._fallback is None:
            work()
        else:
            self._fallback.step(self.optimizers, work)

    def _step_one(self, optimizer: Optimizer, factor: float) -> None:
        scaled_step(optimizer, factor)

    def make_room(self) -> bool:
        return self._fallback is not None and self._fallback.move_to_host(self.optimizers)

    def making_room(self) -> AbstractContextManager[object]:
        return nullcontext() if self._fallback is None else self._fallback.making_room(self.optimizers)

    def reset(self) -> None:
        for optimizer in self.optimizers:
            reset_state(optimizer)

    def second_moments(self) -> Iterator[SecondMoment]:
        view = self._view
        starts = {id(param): view.slices[name].start for name, param in view.parameters.items()} | {id(self._whole): 0}
        for adam, group in ((each, group) for each in filter(is_adam, self.optimizers) for group in each.param_groups):
            states = {each: state for each in group["params"] if (state := adam.state.get(each))}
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
        return self.optimizers[0].state_dict()

    def load_state_dict(self, state: dict[str, Any]) -> None:
        with self._view.entered():  # torch casts the state to the dtype of the parameters
            if not self._try_to_load(state):
                self.make_room()
                self._try_to_load(state)

    def _try_to_load(self, state: dict[str, Any]) -> bool:
        """Load a state. Return False if it does not fit on the device."""
        try:
            self._load(state)
        except Exception as error:  # the optimizer of a task may raise any error
            if self._fallback is not None and not self._fallback.is_on_host and is_out_of_memory(error):
                return False
            raise ValueError(f"the state of the optimizer is invalid: {error}") from None
        return True

    @abstractmethod
    def _load(self, state: dict[str, Any]) -> None:
        """Load a state. After an error, the current state is unchanged."""

    def _load_into(self, optimizer: Optimizer, state: dict[str, Any], kept: tuple[str, ...] = ()) -> None:
        """Load a state into an optimizer, but not these settings of its parameter groups."""
        state = {**state} | {key: copy.deepcopy(state[key]) for key in state.keys() & {"param_groups"}}
        for saved, group in zip(state.get("param_groups", ()), optimizer.param_groups, strict=False):
            saved.update({key: group[key] for key in kept if key in group})
        with nullcontext() if self._fallback is None else self._fallback.placed([optimizer]):
            optimizer.load_state_dict(state)


class BuiltInRule(_TorchRule):
    """One of `OPTIMIZERS`. They treat all elements alike, so they get all parameters as one tensor, which makes the step of a small model
    three times as fast. They switch to separate tensors when a step first skips an unused parameter."""

    def __init__(self, task: Task, view: StepView, model: FlatModel | None, name: str, lr: float) -> None:
        super().__init__(task, view, model, lr)
        self._task, self._name = task, name
        self._use([self._build(is_whole=view.num_params <= MAX_WHOLE)])

    def _build(self, *, is_whole: bool) -> Optimizer:
        return self._task.optimizer({"": self._whole} if is_whole else dict(self._view.parameters), self._name, self.lr)

    def step(self, gradient: Tensor, unused: set[str], factor: float, scale: float) -> None:
        if self.optimizers[0].param_groups[0]["params"][0] is not self._whole:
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
        state, optimizer = self.optimizers[0].state[self._whole], self._build(is_whole=False)
        self.optimizers = [optimizer]
        for name, param in self._view.parameters.items() if state else ():
            optimizer.state[param] = {
                key: value.clone() if key == "step" else self._view.part(value, name) for key, value in state.items()
            }

    def _load(self, state: dict[str, Any]) -> None:
        optimizer = self._build(is_whole=len(state["param_groups"][0]["params"]) == 1)
        self._load_into(optimizer, state, (*IMPLEMENTATION, "lr"))
        _check_fused_state(optimizer)
        self.optimizers = [optimizer]


class OwnRule(_TorchRule):
    """The result of `Task.optimizer`, which gets each parameter with its name. Its schedulers follow the run.

    Several optimizers step one after the other, with the same gradient. The state of a single one is its own `state_dict`.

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
        is_mixed: bool = False,
    ) -> None:
        self._task, self._model, self._schedule, self._is_reset = task, model, schedule, False
        self._is_mixed, self._is_loaded = is_mixed, False
        self._stepping = threading.RLock()  # local steps do not hold the lock of the peer's model
        self._build_for = partial(build_optimizers, task, view.parameters, name)
        self._keys_of_events = defaultdict[int, set[str]](set)  # by the index of the optimizer
        self._replacements: dict[Tensor, Tensor] = {}
        with view.entered():
            made = self._build(lr, is_lr_given=is_lr_given)
        # A task that keeps its optimizer may look up the state of a parameter.
        is_kept = any(value is each for value in kept_in(task) for each in made.optimizers)
        # Such a task switches the weights itself, while it validates or saves them.
        self._calls_eval = is_kept and any(
            uses(task, method, "eval") and uses(task, method, attribute)
            for attribute, value in vars(task).items()
            for method in ("evaluate", "saved_state")
            if any(value is each for each in made.optimizers)
        )
        if not (is_kept or overrides(task, "before_optimizer_step")) and all(map(is_plain_torch, made.optimizers)):
            self._replacements = view.leave_module()
        super().__init__(task, view, model, made.lr)  # after `leave_module`, which may change the vector
        self._use(made.optimizers)
        peaks = [group.get(key) for group in groups_of(made.optimizers) for key in ("lr", "initial_lr", "max_lr")]
        self.peak_rate = max((float(each) for each in peaks if each is not None), default=0.0) or self.lr

    def _build(self, lr: float, *, is_lr_given: bool = True) -> OwnOptimizers:
        self._num_steps = self._schedule.num_steps
        with nullcontext() if self._model is None else self._model.plain.setting_up():
            return self._build_now(lr, is_lr_given=is_lr_given)

    def _build_now(self, lr: float, *, is_lr_given: bool) -> OwnOptimizers:
        made = self._build_for(lr, self._num_steps, self._schedule.clock.monitors, is_lr_given=is_lr_given)
        if self._schedule.steps_in_ticks and not made.returned:
            raise TaskError(
                f"optimizer() of task {self._task.name!r} takes num_training_steps, but the number of steps is not known in advance; "
                "return the pair (optimizer, scheduler), so that Grapevine can step the scheduler."
            )
        self.schedulers = Schedulers(made.optimizers, made.returned, made.schedulers)
        if self._model is not None:
            self._model.optimizers[:] = [
                *made.optimizers,
                *(each.scheduler for each in made.returned),
                *made.schedulers,
            ]
        return made

    def _use(self, optimizers: Sequence[Optimizer]) -> None:
        for optimizer in optimizers if self._replacements else ():
            replace_parameters(optimizer, self._replacements)
        super()._use(optimizers)
        self.is_schedule_free = any(map(is_adaptive_schedule_free, optimizers))
        with self._stepping:
            self._targets: list[tuple[slice, Target]] | None = None
            self._copies = WeightCopies(each for each in optimizers if self._is_mixed or has_modes(each))
            self._copies.search()
            if self._is_mixed:
                self._copies.remember()

    def _run(self, factor: float) -> None:
        """Let the optimizers' copies of the weights follow the mixing since the last step."""
        with self._stepping:
            for optimizer in filter(is_evaluating, self.optimizers):
                cast(Any, optimizer).train()
            if self._is_loaded:
                self._copies.adopt(is_mixed=self._is_mixed)
            else:
                self._copies.follow()
            super()._run(factor)
            if self._is_mixed:
                self._copies.remember()
            self._is_loaded, self._targets = False, None

    def _step_one(self, optimizer: Optimizer, factor: float) -> None:
        if self._is_mixed or has_modes(optimizer):
            self._copies.before_step(optimizer, is_mixed=self._is_mixed)
        super()._step_one(optimizer, factor)
        if problem := self._copies.after_step(tries_eval=True):
            raise TaskError(f"{problem}.")

    def evaluated(self, weights: Tensor, start: int = 0) -> Tensor:
        if self._calls_eval or not any(has_modes(each) and not is_evaluating(each) for each in self.optimizers):
            return weights
        weights, stop = weights.clone(), start + len(weights)
        with self._stepping:
            if self._targets is None:
                places = {id(each): self._view.slices[name] for name, each in self._view.parameters.items()}
                targets = (each._replace(before=None) if self._is_loaded else each for each in self._copies.targets())
                self._targets = [(places[id(each.parameter)], each) for each in targets if id(each.parameter) in places]
            for place, target in self._targets:
                if (first := max(place.start, start)) < (end := min(place.stop, stop)):
                    target.move(weights[first - start : end - start], slice(first - place.start, end - place.start))
        return weights

    @property
    def follows_length(self) -> bool:
        return self._schedule.takes_steps

    @property
    def is_outdated(self) -> bool:
        """Whether it was built for another length of the run."""
        return self.follows_length and self._num_steps != self._schedule.num_steps

    def rebuild(self, replay: Callable[[], None] | None = None) -> None:
        """Build the optimizers again, and load the state of the old ones, as a resume does. `replay` repeats the events in between."""
        has_state = self.schedulers.has_stepped or any(each.state for each in self.optimizers)
        states = self._states() if has_state else []
        classes = _classes(self.optimizers)
        with self._view.entered() if replay else nullcontext():
            optimizers = self._build(self.lr).optimizers
        self._use(optimizers)
        if replay is not None:
            replay()
            for index, (optimizer, state) in enumerate(zip(optimizers, states, strict=False)):
                groups = zip(optimizer.state_dict()["param_groups"], state["param_groups"], strict=False)
                state["param_groups"] = [
                    old | {key: new[key] for key in self._keys_of_events[index] & new.keys()} for new, old in groups
                ]
                if not overrides(self._task, "before_optimizer_step"):  # only hooks step the task's own schedulers
                    state.pop(SCHEDULE, None)
        with self._view.entered() if replay else nullcontext():
            if states and not self._try_to_load(state := _joined(states, classes)):
                self.make_room()
                self._try_to_load(state)

    @contextmanager
    def changed_by_events(self) -> Iterator[None]:
        """Note which settings of the parameter groups a `with` block changes. `rebuild` takes these from its replay."""
        before = [[{**group} for group in each.param_groups] for each in self.optimizers]
        yield
        for index, optimizer in enumerate(self.optimizers):
            for old, new in zip(before[index], optimizer.param_groups, strict=False):
                self._keys_of_events[index].update(
                    key for key in new if key != "params" and new[key] is not old.get(key)
                )

    def follow_steps(self, steps: int) -> None:
        """Bring the schedulers that count steps to the place of an event, which may change the rate too."""
        if not self._schedule.steps_in_ticks:
            self.schedulers.follow_steps(min(steps, self._num_steps - 1) if self.follows_length else steps)

    def begin_step(self) -> None:
        if self._is_reset:
            super().reset()
            self._is_reset = False
        if not self.has_events:
            if self.is_outdated:
                self.rebuild()
            self.schedulers.follow_epochs(self._schedule.clock.epochs())
        steps = self._schedule.run_steps()
        self.schedulers.advance_to(min(steps, self._num_steps - 1) if self.follows_length else steps)
        self.scheduled_rate = max((each for each in rates_of(*self.optimizers) if each is not None), default=1.0)

    def reset(self) -> None:
        super().reset()
        self._is_reset = True  # the end of an evaluation may restore the state, so the next step repeats this

    def _state(self) -> dict[str, Any]:
        return _joined(self._states(), _classes(self.optimizers))

    def _states(self) -> list[dict[str, Any]]:
        pairs = ((each.state_dict(), self.schedulers.state_dict(each)) for each in self.optimizers)
        return [{**state, **({SCHEDULE: schedule} if schedule else {})} for state, schedule in pairs]

    def _load(self, state: dict[str, Any]) -> None:
        states = [{**each} for each in _split(state, _classes(self.optimizers))]
        schedules = [each.pop(SCHEDULE, {}) for each in states]
        # An optimizer of the task may load in place.
        before = [
            each.state_dict() if is_plain_torch(each) else copy.deepcopy(each.state_dict()) for each in self.optimizers
        ]
        try:
            for optimizer, saved, schedule in zip(self.optimizers, states, schedules, strict=True):
                self._load_into(
                    optimizer, saved, (*IMPLEMENTATION, *self.schedulers.kept_settings(optimizer, schedule))
                )
                _check_fused_state(optimizer)
            for optimizer, schedule in zip(self.optimizers, schedules, strict=True):
                self.schedulers.load_state_dict(optimizer, schedule)
        except Exception:
            for optimizer, saved in zip(self.optimizers, before, strict=True):
                self._load_into(optimizer, saved)
            raise
        with self._stepping:
            self._is_reset, self._is_loaded, self._targets = False, True, None
            self._copies.find_targets()  # the run may end without another step


def _classes(optimizers: Sequence[Optimizer]) -> list[str]:
    return [type(each).__name__ for each in optimizers]


def _joined(states: list[dict[str, Any]], classes: list[str]) -> dict[str, Any]:
    return states[0] if len(states) == 1 else {STATES: states, CLASSES: classes}


def _split(state: dict[str, Any], classes: list[str]) -> list[dict[str, Any]]:
    """Undo `_joined`. Raise ValueError if the state belongs to other optimizers, because torch would load it without an error."""
    saved = [*state[CLASSES]] if state.keys() == {STATES, CLASSES} else None
    if saved is None and len(classes) == 1:
        return [state]
    if saved != classes:
        raise ValueError(
            f"it belongs to {' and '.join(saved or ['one optimizer'])}, but the task has {' and '.join(classes)}"
        )
    return [*state[STATES]]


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
