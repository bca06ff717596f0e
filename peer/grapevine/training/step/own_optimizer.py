"""Calls a task's own `optimizer()`, and refuses a result that can't work."""

import inspect
import logging
from collections.abc import Mapping, Sequence
from functools import partial
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn
from torch.optim.lr_scheduler import ReduceLROnPlateau

from grapevine.system.logs import event
from grapevine.system.user_code import signature_of
from grapevine.training.hooks import VALIDATION_END, hooks_of
from grapevine.training.model.references import reachable, tensors_in
from grapevine.training.model.rollback import Rollback
from grapevine.training.step.optimizer_forms import Scheduled, drives, groups_of, is_optimizer, parse
from grapevine.training.task import AS_SCRIPT, Optimizer, Task, TaskError, explained, mentions, overrides
from grapevine.training.torch_internals import step_post_hooks, step_pre_hooks, tree_map_only

log = logging.getLogger("grapevine.peer")


class OwnOptimizers(NamedTuple):
    """A task's optimizers, the schedulers that it has returned, those that it steps itself, and its argument `lr`."""

    optimizers: list[Optimizer]
    returned: list[Scheduled]
    schedulers: list[Any]
    lr: float


def takes_num_steps(task: Task) -> bool:
    """Return whether the task's `optimizer()` has the parameter `num_training_steps`."""
    return overrides(task, "optimizer") and "num_training_steps" in signature_of(task.optimizer).parameters


def build_optimizers(
    task: Task,
    params: Mapping[str, nn.Parameter],
    name: str,
    lr: float,
    num_steps: int,
    monitors: Mapping[str, str],
    *,
    is_lr_given: bool = True,
) -> OwnOptimizers:
    """Return the checked result of `Task.optimizer`. Raises TaskError.

    If `lr` is only Grapevine's default and the task passes it on, the call is undone, and repeated with the optimizer's own default.
    If several optimizers get it, that is the lowest of their defaults.
    """
    before = None if is_lr_given else Rollback([task])
    call = partial(_call, task, params, name, num_steps=num_steps, monitors=monitors)
    optimizers, returned = call(lr)
    defaults = [] if before is None else [_default_rate(each, lr) for each in optimizers]
    if before is not None and (default := min((each for each in defaults if each != lr), default=lr)) != lr:
        first_rates = [*map(_rates, optimizers)]
        before.restore()
        before = Rollback([task])
        optimizers, returned = call(default)
        # An optimizer with a large fixed rate has only seemed to get `lr`.
        pairs = zip(defaults, first_rates, map(_rates, optimizers), strict=False)
        lr = min((each for each, old, new in pairs if old != new), default=default)
        if lr != default:
            before.restore()
            optimizers, returned = call(lr)
        message = "no learning rate is given, so optimizer() gets the default of %s, %s"
        kind = type(optimizers[defaults.index(lr)]).__name__
        log.info(message, kind, lr, extra=event("default-learning-rate", lr=lr))
    made = OwnOptimizers(optimizers, returned, _own_schedulers(task, optimizers, returned), lr)
    if problem := _optimizer_problem(task, params, optimizers) or _scheduler_problem(task, made):
        raise TaskError(f"optimizer() of task {task.name!r} {problem}.")
    for group in groups_of(filter(is_adam, optimizers)):
        if group["fused"] is None and group["foreach"] is None and not group["differentiable"]:
            group["fused"] = True
    return made


def is_adam(optimizer: Optimizer) -> bool:
    """Return whether it is torch's own Adam or AdamW."""
    return type(optimizer) in (torch.optim.Adam, torch.optim.AdamW)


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
) -> tuple[list[Optimizer], list[Scheduled]]:
    length, subject = (
        {"num_training_steps": num_steps} if takes_num_steps(task) else {},
        f"optimizer() of task {task.name!r}",
    )
    with explained(f"{subject} failed"):
        return parse(task.optimizer(dict(params), name, lr, **length), subject, monitors)


def _own_schedulers(task: Task, optimizers: Sequence[Optimizer], returned: Sequence[Scheduled]) -> list[Any]:
    """Return the schedulers that the task keeps but has not returned, without those inside another one."""
    known = [task, *map(_closures, optimizers)]
    stepped = [each.scheduler for each in returned]
    found = [each for each in reachable(known, without=stepped) if any(_schedules(each, o) for o in optimizers)]
    inner = {
        id(each)
        for outer in (*stepped, *found)
        for each in reachable([outer], without=[task, *optimizers])
        if each is not outer
    }
    return [each for each in found if id(each) not in inner]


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


def _rates(optimizer: Optimizer) -> list[float]:
    """Return all learning rates that an optimizer and its schedulers were built with."""
    rates = [
        getattr(optimizer, "defaults", {}).get("lr"),
        *(g.get(key) for g in optimizer.param_groups for key in ("lr", "initial_lr", "max_lr")),
    ]
    return [rate for rate in rates if isinstance(rate, float)]


def _default_rate(optimizer: Optimizer, lr: float) -> Any:
    """Return the default rate of the optimizer's class if it has got `lr`, and otherwise `lr`. SGD keeps Grapevine's default."""
    # A task that divides `lr` by more than this has already adapted it to its optimizer.
    is_passed_on = any(rate >= lr / 4 for rate in _rates(optimizer))
    if is_passed_on and not isinstance(optimizer, torch.optim.SGD):
        for base in type(optimizer).__mro__[:-1]:
            if (parameter := signature_of(base).parameters.get("lr")) is not None:
                return parameter.default if isinstance(parameter.default, float | int) else lr
    return lr


def _needs_arguments(value: Any) -> bool:
    try:
        signature_of(type(value).step).bind(value)
    except TypeError:
        return True
    except AttributeError:  # a wrapper forwards the method
        pass
    return False


def _optimizer_problem(task: Task, params: Mapping[str, nn.Parameter], optimizers: Sequence[Optimizer]) -> str:
    """Return the end of the error message for optimizers that can't work, or ""."""
    names, owners = {id(param): name for name, param in params.items()}, dict[int, str]()
    for optimizer in optimizers:
        kind = type(optimizer).__name__
        if _needs_arguments(optimizer):
            return f"returns {kind}, whose step() needs a closure, but a task computes each gradient once; use another one, or {AS_SCRIPT}"
        if isinstance(optimizer, torch.optim.SparseAdam):
            return f"returns {kind}, but peers exchange dense gradients; use Adam"
        trained = {id(each): each for group in optimizer.param_groups for each in group["params"] if each.requires_grad}
        for key, param in trained.items():
            if key in owners:
                return (
                    f"gives the parameter {names[key]!r} to both {owners[key]} and {kind}, so each step would update it twice; give it "
                    "to only one of them (tied weights are one parameter)"
                )
            if key in names:
                owners[key] = kind
                continue
            for name, value in vars(task).items():
                if any(each is param for each in tensors_in([value], without=[task, *optimizers])):
                    return f"trains a parameter in self.{name}, which is not a part of the model; add it to the module that model() returns"
    return ""


def _scheduler_problem(task: Task, made: OwnOptimizers) -> str:
    """Return the end of the error message for schedulers that can't work, or ""."""
    optimizers, returned, schedulers, _ = made
    if any(isinstance(each, ReduceLROnPlateau) for each in schedulers) and VALIDATION_END not in hooks_of(task):
        return (
            "keeps a ReduceLROnPlateau, which needs the validations of the run; return the pair (optimizer, scheduler)"
        )
    may_step = overrides(task, "before_optimizer_step") or mentions(type(task), "step")
    may_step |= not all(map(is_plain_torch, optimizers))
    for each in returned:
        kind = type(each.scheduler).__name__
        if not each.monitor and _needs_arguments(each.scheduler):
            return f"returns {kind}, whose step() needs an argument; step it in a hook instead"
        if not may_step and not any(drives(each.scheduler, optimizer) for optimizer in optimizers):
            return f"returns a {kind}, but not its {type(each.scheduler.optimizer).__name__}; return that optimizer too"
    for optimizer in () if may_step else optimizers:
        has_scheduler = any("initial_lr" in group for group in optimizer.param_groups)
        if has_scheduler and not any(drives(each.scheduler, optimizer) for each in returned):
            return f"builds a scheduler that is never stepped; return the pair ({type(optimizer).__name__}, scheduler)"
    # Two lists are the most common form for several optimizers, and it is easy to miss that their schedulers count epochs.
    timed = [each for each in returned if not each.monitor]
    counts_epochs = timed and not any(each.has_interval or each.is_bare for each in timed)
    if len(optimizers) > 1 and takes_num_steps(task) and counts_epochs:
        return (
            "takes num_training_steps, but schedulers in a list or a dict count epochs, as in Lightning; return a list of pairs "
            '(optimizer, scheduler), or give each as {"scheduler": scheduler, "interval": "step"} or with "interval": "epoch"'
        )
    return ""
