"""Calls a task's own `optimizer()`, and refuses a result that can't work."""

from __future__ import annotations

import inspect
import logging
from collections.abc import Mapping
from functools import partial
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn
from torch.optim.lr_scheduler import ReduceLROnPlateau

from grapevine.system.logs import event
from grapevine.system.torch_internals import step_post_hooks, step_pre_hooks, tree_map_only
from grapevine.training.hooks import VALIDATION_END, hooks_of
from grapevine.training.model.references import reachable, tensors_in
from grapevine.training.model.rollback import Rollback
from grapevine.training.step.optimizer_forms import Scheduled, is_optimizer, parse
from grapevine.training.task import AS_SCRIPT, Optimizer, Task, TaskError, explained, mentions, overrides

log = logging.getLogger("grapevine.peer")


class OwnOptimizer(NamedTuple):
    """A task's optimizer, the schedulers that it has returned, those that it steps itself, and its argument `lr`."""

    optimizer: Optimizer
    returned: list[Scheduled]
    schedulers: list[Any]
    lr: float


def takes_num_steps(task: Task) -> bool:
    """Return whether the task's `optimizer()` has the parameter `num_training_steps`."""
    return overrides(task, "optimizer") and "num_training_steps" in inspect.signature(task.optimizer).parameters


def build_optimizer(
    task: Task,
    params: Mapping[str, nn.Parameter],
    name: str,
    lr: float,
    num_steps: int,
    monitors: Mapping[str, str],
    *,
    is_lr_given: bool = True,
) -> OwnOptimizer:
    """Return the checked result of `Task.optimizer`. Raises TaskError.

    If `lr` is only Grapevine's default and the task passes it on, the call is undone, and repeated with the optimizer's own default.
    """
    before = None if is_lr_given else Rollback([task])
    optimizer, returned = _call(task, params, name, lr, num_steps, monitors)
    if before is not None and (default := _default_rate(optimizer, lr)) != lr:
        before.restore()
        optimizer, returned = _call(task, params, name, lr := default, num_steps, monitors)
        message = "no learning rate is given, so optimizer() gets the default of %s, %s"
        log.info(message, type(optimizer).__name__, default, extra=event("default-learning-rate", lr=default))
    known, stepped = [task, *_closures(optimizer)], [each.scheduler for each in returned]
    schedulers = [each for each in reachable(known, without=stepped) if _schedules(each, optimizer)]
    inner = {
        id(each)
        for outer in (*stepped, *schedulers)
        for each in reachable([outer], without=[task, optimizer])
        if each is not outer
    }
    made = OwnOptimizer(optimizer, returned, [each for each in schedulers if id(each) not in inner], lr)
    if problem := _problem(task, params, made):
        raise TaskError(f"optimizer() of task {task.name!r} {problem}.")
    if type(optimizer) in (torch.optim.Adam, torch.optim.AdamW):
        for group in optimizer.param_groups:
            if group["fused"] is None and group["foreach"] is None and not group["differentiable"]:
                group["fused"] = True
    return made


def has_step_hooks(optimizer: Optimizer) -> bool:
    return bool(_step_hooks(optimizer))


def is_plain_torch(optimizer: Optimizer) -> bool:
    """Return whether a step runs only code of torch."""
    step = inspect.unwrap(optimizer.step)
    modules = type(optimizer).__module__, getattr(step, "__module__", "")
    return all(each.startswith("torch.optim") for each in modules) and not has_step_hooks(optimizer)


def replace_parameters(optimizer: Optimizer, replacements: Mapping[Tensor, Tensor]) -> None:
    """Let an optimizer of torch update other tensors."""
    for group in optimizer.param_groups:
        group["params"] = [replacements.get(param, param) for param in group["params"]]
    for param in [*optimizer.state]:
        new, state = replacements.get(param, param), optimizer.state.pop(param)
        moves = new.device != param.device
        optimizer.state[new] = tree_map_only(Tensor, partial(Tensor.to, device=new.device), state) if moves else state


def _call(
    task: Task, params: Mapping[str, nn.Parameter], name: str, lr: float, num_steps: int, monitors: Mapping[str, str]
) -> tuple[Any, list[Scheduled]]:
    length, subject = (
        {"num_training_steps": num_steps} if takes_num_steps(task) else {},
        f"optimizer() of task {task.name!r}",
    )
    with explained(f"{subject} failed"):
        return parse(task.optimizer(dict(params), name, lr, **length), subject, monitors)


def _schedules(value: object, optimizer: Optimizer) -> bool:
    """Return whether a value is a scheduler of this optimizer, of torch or of another library."""
    has_methods = all(hasattr(type(value), name) for name in ("step", "state_dict", "load_state_dict"))
    return has_methods and not is_optimizer(value) and getattr(value, "optimizer", None) is optimizer


def _step_hooks(optimizer: Optimizer) -> list[Any]:
    try:
        return [*step_pre_hooks(optimizer).values(), *step_post_hooks(optimizer).values()]
    except AttributeError:  # a wrapper
        return []


def _closures(optimizer: Optimizer) -> list[object]:
    return [inspect.getclosurevars(each).nonlocals for each in _step_hooks(optimizer) if inspect.isfunction(each)]


def _default_rate(optimizer: Optimizer, lr: float) -> Any:
    """Return the default rate of the optimizer's class if it has got `lr`, and otherwise `lr`. SGD keeps Grapevine's default."""
    rates = [
        getattr(optimizer, "defaults", {}).get("lr"),
        *(g.get(key) for g in optimizer.param_groups for key in ("lr", "initial_lr", "max_lr")),
    ]
    # A task that divides `lr` by more than this has already adapted it to its optimizer.
    is_passed_on = any(isinstance(rate, float) and rate >= lr / 4 for rate in rates)
    if is_passed_on and not isinstance(optimizer, torch.optim.SGD):
        for base in type(optimizer).__mro__[:-1]:
            if (parameter := inspect.signature(base).parameters.get("lr")) is not None:
                return parameter.default if isinstance(parameter.default, float | int) else lr
    return lr


def _needs_arguments(value: Any) -> bool:
    try:
        inspect.signature(type(value).step).bind(value)
    except TypeError:
        return True
    except AttributeError:  # a wrapper forwards the method
        pass
    return False


def _problem(task: Task, params: Mapping[str, nn.Parameter], made: OwnOptimizer) -> str:
    """Return the end of the error message for an optimizer that can't work, or ""."""
    optimizer, returned, schedulers, _ = made
    kind, groups = type(optimizer).__name__, optimizer.param_groups
    if _needs_arguments(optimizer):
        return f"returns {kind}, whose step() needs a closure, but a task computes each gradient once; use another one, or {AS_SCRIPT}"
    if isinstance(optimizer, torch.optim.SparseAdam):
        return f"returns {kind}, but peers exchange dense gradients; use Adam"
    if any(isinstance(each, ReduceLROnPlateau) for each in schedulers) and VALIDATION_END not in hooks_of(task):
        return (
            "keeps a ReduceLROnPlateau, which needs the validations of the run; return the pair (optimizer, scheduler)"
        )
    for each in returned:
        if not each.monitor and _needs_arguments(each.scheduler):
            return f"returns {type(each.scheduler).__name__}, whose step() needs an argument; step it in a hook instead"
    may_step = overrides(task, "before_optimizer_step") or not is_plain_torch(optimizer) or mentions(type(task), "step")
    if not returned and not may_step and any("initial_lr" in group for group in groups):
        return "builds a scheduler that is never stepped; return the pair (optimizer, scheduler)"
    own = {*map(id, params.values())}
    for param in (each for group in groups for each in group["params"] if each.requires_grad and id(each) not in own):
        for name, value in vars(task).items():
            if any(each is param for each in tensors_in([value], without=[task, optimizer])):
                return f"trains a parameter in self.{name}, which is not a part of the model; add it to the module that model() returns"
    return ""
