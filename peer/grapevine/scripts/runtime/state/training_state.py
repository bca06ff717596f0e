"""Reads and restores the optimizers and their models under loader sharding and gossip. The inventory has the rest of the state."""

from collections.abc import Iterable, Sequence
from itertools import compress
from typing import Any, Final

import torch
from torch import Tensor
from torch.amp.grad_scaler import GradScaler
from torch.optim import Optimizer

from grapevine.scripts.runtime.state.constants import Saved, check_constant, save
from grapevine.scripts.runtime.state.model_buffers import ModelBuffers, untrained_weights
from grapevine.scripts.runtime.state.optimizer_state import (
    read_optimizer,
    read_schedules,
    restore_optimizer,
    restore_schedules,
    schedulers_of,
)
from grapevine.sites.core.device_copies import overwrite
from grapevine.sites.core.optimizers import StateError, parameters_of

#: Nested lists, and dictionaries with strings as keys, of tensors, numbers, strings and None.
TrainingState = dict[str, Any]

#: A loop can take this many more steps than the peer whose schedule it has copied. OneCycleLR refuses steps after its last one.
SPARE_STEPS: Final = 8


def read_state(optimizers: Sequence[Optimizer], scalers: Sequence[GradScaler], buffers: ModelBuffers) -> TrainingState:
    """Return the state of these optimizers and their models. Tensors are not copied, and constant ones are omitted (constants.py).

    Raises:
        StateError: If the state can't be serialized.
    """
    everything = _all_parameters(optimizers)
    return {
        "optimizers": [
            {
                "tensors": [*map(save, _tensors(optimizer, buffers, everything))],
                "changing": [each in buffers.changing for each in buffers.of(parameters_of(optimizer), everything)],
                **read_optimizer(optimizer),
            }
            for optimizer in optimizers
        ],
        **read_schedules(optimizers, scalers),
    }


def restore_state(
    state: TrainingState, optimizers: Sequence[Optimizer], scalers: Sequence[GradScaler], buffers: ModelBuffers
) -> None:
    """Copy the state into these optimizers and their models. A tensor whose entry is None stays as it is.

    Raises:
        StateError: If the state does not match. Nothing has changed then.
    """
    if len(state["optimizers"]) != len(optimizers):
        raise StateError(
            f"this script has {len(optimizers)} optimizers, but the other peer's has {len(state['optimizers'])}; run the same "
            "script on all peers"
        )
    everything = _all_parameters(optimizers)
    pairs = []
    for optimizer, saved in zip(optimizers, state["optimizers"], strict=True):
        own = _tensors(optimizer, buffers, everything)
        _check_shapes(own, saved["tensors"])
        pairs += [*zip(own, saved["tensors"], strict=True)]
    untrained = untrained_weights(everything) if state.get("untrained") else []  # a checkpoint without an inventory
    if (
        untrained
        and len(untrained) == len(state["untrained"])
        and all(map(_has_shape, untrained, state["untrained"], strict=False))
    ):
        pairs += [*zip(untrained, state["untrained"], strict=True)]
    for tensor, value in pairs:
        if not isinstance(value, Tensor | None):
            check_constant(tensor, value)
    buffers.changing.clear()
    with torch.no_grad():
        for tensor, value in pairs:
            if isinstance(value, Tensor):
                overwrite(tensor, value)
        for optimizer, saved in zip(optimizers, state["optimizers"], strict=True):
            restore_optimizer(optimizer, saved)
            buffers.changing.update(compress(buffers.of(parameters_of(optimizer), everything), saved["changing"]))
    schedulers = schedulers_of(optimizers)
    if len(schedulers) != len(state["schedulers"]):
        schedulers = []
    own_epochs = [each.last_epoch if hasattr(each, "total_steps") else None for each in schedulers]
    restore_schedules(state, schedulers, scalers)
    for scheduler, own_epoch in zip(schedulers, own_epochs, strict=True):
        # A loop that has skipped to this step ends with the others, so it needs no spare steps.
        if hasattr(scheduler, "total_steps") and not own_epoch == scheduler.last_epoch < scheduler.total_steps:
            scheduler.last_epoch = max(min(scheduler.last_epoch, scheduler.total_steps - SPARE_STEPS), 0)


def _has_shape(tensor: Tensor, saved: Saved) -> bool:
    return not isinstance(saved, Tensor) or tensor.shape == saved.shape


def _check_shapes(own: Sequence[Tensor], others: Sequence[Saved]) -> None:
    if len(own) != len(others):
        raise StateError(
            f"the model has {len(own)} parameters and buffers here, and {len(others)} on the other peer; run the same script on all peers"
        )
    for number, (tensor, other) in enumerate(zip(own, others, strict=True)):
        if isinstance(other, Tensor) and tensor.shape != other.shape:
            raise StateError(
                f"parameter {number} has the shape {[*tensor.shape]} here, and {[*other.shape]} on the other peer; run the same "
                "script with the same options on all peers"
            )


def _tensors(optimizer: Optimizer, buffers: ModelBuffers, everything: Iterable[Tensor]) -> list[Tensor]:
    """Return the parameters of an optimizer and the buffers that belong to them."""
    parameters = parameters_of(optimizer)
    found = [buffer.tensor for buffer in buffers.of(parameters, everything)]
    return [*parameters, *(tensor for tensor in found if tensor is not None)]


def _all_parameters(optimizers: Sequence[Optimizer]) -> list[Tensor]:
    return [parameter for optimizer in optimizers for parameter in parameters_of(optimizer)]
