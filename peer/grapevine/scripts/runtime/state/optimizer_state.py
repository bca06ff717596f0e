"""The state of an optimizer and of its schedulers as plain values and tensors, which another peer can load."""

from collections.abc import Mapping, Sequence
from typing import Any, Final

import torch
from torch import Tensor
from torch.amp.grad_scaler import GradScaler
from torch.optim import Optimizer
from torch.optim.lr_scheduler import LRScheduler

from grapevine.scripts.runtime.state.heap import instances_of
from grapevine.sites.core.optimizers import StateError, parameters_of, restore_numbers
from grapevine.sites.core.step_settings import numbers
from grapevine.sites.torch_internals import INNER_SCHEDULERS
from grapevine.system.torch_internals import is_traceable_wrapper_subclass

#: Marks the attributes of an object in an optimizer's state, such as GaLore's projector or an 8-bit quantized tensor.
OBJECT: Final = "__object__"


def schedulers_of(optimizers: Sequence[Optimizer]) -> list[LRScheduler]:
    """Return the learning-rate schedulers of these optimizers, in the same order on all peers."""
    found = instances_of(LRScheduler)
    inner = {id(child): number for each in found for number, child in enumerate(getattr(each, INNER_SCHEDULERS, ()))}
    found.sort(key=lambda each: (inner.get(id(each), -1), type(each).__name__))
    return [each for optimizer in optimizers for each in found if getattr(each, "optimizer", None) is optimizer]


def read_schedules(optimizers: Sequence[Optimizer], scalers: Sequence[GradScaler]) -> dict[str, Any]:
    """Return the entries of a state for the learning-rate schedulers and the loss scales."""
    return {
        "schedulers": [numbers(vars(each)) for each in schedulers_of(optimizers)],
        "scalers": [each.state_dict() for each in scalers],
    }


def restore_schedules(
    state: Mapping[str, Any], schedulers: Sequence[LRScheduler], scalers: Sequence[GradScaler]
) -> None:
    for scheduler, values in zip(schedulers, state["schedulers"], strict=False):
        restore_numbers(vars(scheduler), values)
    for scaler, values in zip(scalers, state["scalers"], strict=False):
        if values and scaler.is_enabled():
            scaler.load_state_dict(values)


def read_optimizer(optimizer: Optimizer) -> dict[str, Any]:
    """Return the state of an optimizer without its parameters. The tensors are not copied. Raises StateError."""
    name = type(optimizer).__name__
    try:
        states = [_plain(optimizer.state.get(parameter, {}), name) for parameter in parameters_of(optimizer)]
    except RecursionError:
        message = f"the state of {name} contains objects that refer to each other, which other peers can't copy"
        raise StateError(f"{message}; use AdamW") from None
    return {"states": states, "settings": [numbers(group) for group in optimizer.param_groups]}


def restore_optimizer(optimizer: Optimizer, saved: dict[str, Any]) -> None:
    for group, settings in zip(optimizer.param_groups, saved["settings"], strict=False):
        restore_numbers(group, settings)
    states = iter(saved["states"])
    for group in optimizer.param_groups:
        on_device = bool(group.get("capturable") or group.get("fused"))
        for parameter, state in zip(group["params"], states, strict=False):
            if state or parameter in optimizer.state:
                old = optimizer.state[parameter]
                new = {name: _load(value, old.get(name), parameter, on_device) for name, value in state.items()}
                old.clear()
                old.update(new)


def _load(value: Any, old: Any, parameter: Tensor, on_device: bool) -> Any:
    """Restore one value of an optimizer's state, in place if `old` is a matching tensor, and return it.

    Args:
        on_device: Whether step counters belong on the parameter's device, as fused optimizers require.
    """
    if isinstance(value, list):
        return [_load(item, None, parameter, on_device) for item in value]
    if isinstance(value, dict) and OBJECT in value:
        if old is None:
            raise StateError(
                "the optimizer state contains an object that is missing on this peer; restart this peer, or use AdamW"
            )
        for name, item in value[OBJECT].items():
            setattr(old, name, _load(item, getattr(old, name, None), parameter, on_device))
        return old
    if isinstance(value, dict):
        return {name: _load(item, None, parameter, on_device) for name, item in value.items()}
    if not isinstance(value, Tensor):
        return value
    if isinstance(old, Tensor) and old.shape == value.shape and old.dtype == value.dtype:
        return old.copy_(value)
    if value.dim() and value.shape == parameter.shape:  # fused optimizers need the strides of the parameter
        return torch.empty_like(parameter, dtype=value.dtype, requires_grad=False).copy_(value)
    is_count = value.dim() == 0 and not on_device
    return value.detach().clone().to("cpu" if is_count else parameter.device)


def _plain(value: Any, name: str) -> Any:
    """Convert a value in the state of the optimizer `name` to plain lists, dictionaries and tensors."""
    if isinstance(value, dict) and all(isinstance(key, str) for key in value):
        return {key: _plain(item, name) for key, item in value.items()}
    if isinstance(value, (list, tuple)):
        return [_plain(item, name) for item in value]
    if type(value) in (Tensor, torch.nn.Parameter):
        return value.detach()
    if value is None or isinstance(value, (bool, int, float, str)):
        return value
    if (attributes := _attributes(value)) is not None:
        return {OBJECT: {key: _plain(item, name) for key, item in attributes.items()}}
    raise StateError(
        f"the state of {name} contains an object of the type {type(value).__name__}, which other peers can't copy; use AdamW"
    )


def _attributes(value: Any) -> dict[str, Any] | None:
    """Return the attributes of an object that can change during the training; None if it has none."""
    if is_traceable_wrapper_subclass(value):
        return {name: getattr(value, name) for name in value.__tensor_flatten__()[0]}
    if isinstance(value, Tensor):
        return None
    attributes: dict[str, Any] | None = getattr(value, "__dict__", None)
    constant = (torch.dtype, torch.device)
    return attributes and {name: item for name, item in attributes.items() if not isinstance(item, constant)}
