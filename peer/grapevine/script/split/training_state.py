"""The state of a training, which a machine that joins late copies from another one."""

from __future__ import annotations

import gc
from collections.abc import Iterable, Sequence
from typing import Any, Final

import torch
from torch import Tensor
from torch.amp.grad_scaler import GradScaler
from torch.optim import Optimizer
from torch.optim.lr_scheduler import LRScheduler
from torch.utils._python_dispatch import is_traceable_wrapper_subclass

from grapevine.script.split.model_buffers import ModelBuffers, untrained_weights
from grapevine.script.split.step_settings import numbers, replace

#: Nested lists, and dictionaries with strings as keys, of tensors, numbers, strings and None.
TrainingState = dict[str, Any]

#: Marks the attributes of an object in the state of an optimizer, such as the projection of GaLore or a tensor with 8 bits for each value.
OBJECT: Final = "__object__"
#: A loop can make so many more steps than the machine whose schedule it has copied. OneCycleLR refuses steps after its last one.
SPARE_STEPS: Final = 8


class StateError(Exception):
    """The state of a training can't be sent, or it does not fit the script."""


def read_state(
    optimizers: Sequence[Optimizer], scalers: Sequence[GradScaler], buffers: ModelBuffers, *, is_whole: bool = False
) -> TrainingState:
    """Return the state of these optimizers and their models. The tensors are not copied. Raises StateError.

    is_whole: also return the other weights in this process (`untrained_weights`)."""
    everything = _all_parameters(optimizers)
    return {
        "optimizers": [_read_optimizer(optimizer, buffers, everything) for optimizer in optimizers],
        "untrained": [tensor.detach() for tensor in untrained_weights(everything)] if is_whole else [],
        "scalers": [scaler.state_dict() for scaler in scalers],
        "schedulers": [numbers(vars(scheduler)) for scheduler in _schedulers(optimizers)],
    }


def restore_state(
    state: TrainingState, optimizers: Sequence[Optimizer], scalers: Sequence[GradScaler], buffers: ModelBuffers
) -> None:
    """Copy the state into these optimizers and their models. Raises StateError, before anything has changed."""
    if len(state["optimizers"]) != len(optimizers):
        raise StateError(
            f"this script has {len(optimizers)} optimizers, and that of the other machine has {len(state['optimizers'])}; "
            "run the same script on all machines"
        )
    everything = _all_parameters(optimizers)
    pairs = []
    for optimizer, saved in zip(optimizers, state["optimizers"], strict=True):
        own = _tensors(optimizer, buffers, everything)
        _check_shapes(own, saved["tensors"])
        pairs += [*zip(own, saved["tensors"], strict=True)]
    untrained = untrained_weights(everything) if state["untrained"] else []
    if [tensor.shape for tensor in untrained] == [tensor.shape for tensor in state["untrained"]]:
        pairs += [*zip(untrained, state["untrained"], strict=True)]
    with torch.no_grad():
        for tensor, value in pairs:
            tensor.data.copy_(value)
        for optimizer, saved in zip(optimizers, state["optimizers"], strict=True):
            _restore_optimizer(optimizer, saved)
    for scaler, values in zip(scalers, state["scalers"], strict=False):
        if values and scaler.is_enabled():
            scaler.load_state_dict(values)
    schedulers = _schedulers(optimizers)
    if len(schedulers) == len(state["schedulers"]):
        for scheduler, values in zip(schedulers, state["schedulers"], strict=True):
            _restore_numbers(vars(scheduler), values)
            if hasattr(scheduler, "total_steps"):
                scheduler.last_epoch = max(min(scheduler.last_epoch, scheduler.total_steps - SPARE_STEPS), 0)


def _schedulers(optimizers: Sequence[Optimizer]) -> list[LRScheduler]:
    """Return the learning-rate schedulers of these optimizers, in the same order on all machines."""
    found = [each for each in gc.get_objects() if issubclass(type(each), LRScheduler)]
    inner = {id(child): number for each in found for number, child in enumerate(getattr(each, "_schedulers", ()))}
    found.sort(key=lambda each: (inner.get(id(each), -1), type(each).__name__))
    return [each for optimizer in optimizers for each in found if getattr(each, "optimizer", None) is optimizer]


def _restore_numbers(group: dict[str, Any], values: dict[str, Any]) -> None:
    own = numbers(group)
    for name, value in values.items():
        if name in own and own[name] != value:
            replace(group, name, value)


def _read_optimizer(optimizer: Optimizer, buffers: ModelBuffers, everything: Iterable[Tensor]) -> TrainingState:
    name = type(optimizer).__name__
    parameters = _parameters(optimizer)
    try:
        states = [_plain(optimizer.state.get(parameter, {}), name) for parameter in parameters]
    except RecursionError:
        sentence = f"the state of {name} contains objects that refer to each other, which other machines can't copy"
        raise StateError(f"{sentence}; use AdamW") from None
    return {
        "tensors": [tensor.detach() for tensor in _tensors(optimizer, buffers, everything)],
        "states": states,
        "settings": [numbers(group) for group in optimizer.param_groups],
    }


def _restore_optimizer(optimizer: Optimizer, saved: TrainingState) -> None:
    for group, settings in zip(optimizer.param_groups, saved["settings"], strict=False):
        _restore_numbers(group, settings)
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
    """Return a value of an optimizer's state. If there is an old tensor, it gets the new content. Otherwise the result is a new tensor.

    on_device: whether counts of steps are on the device of the parameter, as fused optimizers need them."""
    if isinstance(value, list):
        return [_load(item, None, parameter, on_device) for item in value]
    if isinstance(value, dict) and OBJECT in value:
        if old is None:
            raise StateError(
                "the state of the optimizer contains an object that is missing on this machine; start it again, or use AdamW"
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
    is_count = value.dim() == 0 and not on_device
    return value.detach().clone().to("cpu" if is_count else parameter.device)


def _plain(value: Any, name: str) -> Any:
    """Return a value of an optimizer's state with plain lists, dictionaries and tensors. name: that of the optimizer."""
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
        f"the state of {name} contains an object of the type {type(value).__name__}, which other machines can't copy; use AdamW"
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


def _check_shapes(own: Sequence[Tensor], others: Sequence[Tensor]) -> None:
    if len(own) != len(others):
        raise StateError(
            f"the model has {len(own)} parameters and buffers here, and {len(others)} on the other machine; run the same script on all "
            "machines"
        )
    for number, (tensor, other) in enumerate(zip(own, others, strict=True)):
        if tensor.shape != other.shape:
            raise StateError(
                f"parameter {number} has the shape {[*tensor.shape]} here, and {[*other.shape]} on the other machine; run the same script "
                "with the same options on all machines"
            )


def _tensors(optimizer: Optimizer, buffers: ModelBuffers, everything: Iterable[Tensor]) -> list[Tensor]:
    """Return the parameters of an optimizer and the buffers that belong to them."""
    parameters = _parameters(optimizer)
    found = [buffer.tensor for buffer in buffers.of(parameters, everything)]
    return [*parameters, *(tensor for tensor in found if tensor is not None)]


def _parameters(optimizer: Optimizer) -> list[Tensor]:
    return [parameter for group in optimizer.param_groups for parameter in group["params"]]


def _all_parameters(optimizers: Sequence[Optimizer]) -> list[Tensor]:
    return [parameter for optimizer in optimizers for parameter in _parameters(optimizer)]
