"""Captures and restores the training state that ends a fast-forward: optimizers, random generators and the inventory.

Python numbers need no copy, because the fast-forwarding peer ran every line of the script with logged values. The inventory
(scripts/runtime/recovery/inventory.py) has the tensors that it computed from stale weights.
"""

from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn
from torch.amp.grad_scaler import GradScaler
from torch.optim import Optimizer

from grapevine.scripts.forward.hooks.recovery.legacy_groups import legacy_groups
from grapevine.scripts.forward.hooks.tensors.digests import number_of
from grapevine.scripts.runtime.recovery.inventory import Inventory, Trained, read_gradients, restore_gradients
from grapevine.scripts.runtime.state.constants import check_constant, save
from grapevine.scripts.runtime.state.generators import random_state, restore_random
from grapevine.scripts.runtime.state.heap import one_scan
from grapevine.scripts.runtime.state.optimizer_state import (
    read_optimizer,
    read_schedules,
    restore_optimizer,
    restore_schedules,
    schedulers_of,
)
from grapevine.scripts.runtime.state.weights import can_travel, named_weights, names_in
from grapevine.sites.core.device_copies import overwrite
from grapevine.sites.core.optimizers import StateError, parameters_of
from grapevine.system.torch_internals import tensor_leaves
from grapevine.training.devices import accelerators_of


class TrainingObjects(NamedTuple):
    """The optimizers, modules and gradient scalers of the script, in the order of their first use. A deleted optimizer is None."""

    optimizers: Sequence[Optimizer | None]
    modules: Sequence[nn.Module]
    scalers: Sequence[GradScaler]
    inventory: Inventory

    @property
    def trained(self) -> Trained:
        return Trained([each for each in self.optimizers if each is not None], self.modules)


@one_scan()
def read_state(training: TrainingObjects, *, is_final: bool) -> dict[str, Any]:
    """Return the training state, without copying its tensors.

    Args:
        training: The objects that the script has used.
        is_final: Whether the script has ended. Gradients, schedulers and random generators are then omitted.

    Raises:
        StateError: If the state can't be serialized.
    """
    groups = _parameter_groups(training)
    state: dict[str, Any] = {
        "groups": {key: {name: save(tensor) for name, tensor in group.items()} for key, group in groups.items()},
        "optimizers": [each and read_optimizer(each) for each in training.optimizers],
    }
    state["groups"]["inventory"] = training.inventory.read(training.trained, is_final=is_final)
    state["names"] = names_in(state["groups"], named_weights(trained_parameters(training)))
    if is_final:
        for each in filter(None, state["optimizers"]):
            each["settings"] = []  # the schedulers advanced after the last step
        return state
    return state | {
        "gradients": {key: read_gradients(group) for key, group in groups.items()},
        **read_schedules(training.trained.optimizers, training.scalers),
        "random": random_state(_accelerators(training)),
    }


def restore_state(training: TrainingObjects, state: Mapping[str, Any]) -> bool:
    """Load a state, and return whether it contained all weights of this peer. Raises StateError and ClusterError."""
    groups, inventory, trained = _parameter_groups(training), training.inventory, training.trained
    if not groups.keys() <= state["groups"].keys():
        raise StateError(
            "the other peer trains different parameters; run the same script with the same options on all peers"
        )
    if (saved := state["groups"].get("inventory")) is None:
        inventory.restore_older(dict(state.get("variables", ())))
        groups |= legacy_groups(trained, tensor_leaves(state))
        has_all: bool = groups.keys() <= state["groups"].keys()
    else:
        has_all = inventory.restore_variables(saved, trained) or not saved["is_final"]
        has_all &= inventory.restore_models(saved, trained)
    inventory.end_replay()
    for key, group in groups.items():
        for name, tensor in group.items():
            value = state["groups"].get(key, {}).get(name)
            if isinstance(value, list):
                check_constant(tensor, value)
            elif value is not None and value.shape == tensor.shape:
                overwrite(tensor, value)
        if key in state.get("gradients", ()):
            restore_gradients(group, state["gradients"][key])
    with torch.no_grad():
        for optimizer, values in zip(training.optimizers, state["optimizers"], strict=False):
            if optimizer is not None and values is not None:
                restore_optimizer(optimizer, values)
    if "random" in state:
        restore_schedules(state, schedulers_of(trained.optimizers), training.scalers)
        restore_random(state["random"], _accelerators(training))
    return has_all


def trained_parameters(training: TrainingObjects) -> list[Tensor]:
    return training.trained.parameters()


def _accelerators(training: TrainingObjects) -> list[torch.device]:
    return accelerators_of(each for module in training.modules for each in module.parameters())


def _parameter_groups(training: TrainingObjects) -> dict[str, dict[str, Tensor]]:
    """Return the parameters of each optimizer, under keys that are the same on all peers. Each appears only with its first optimizer."""
    groups, seen = {}, set[int]()
    for number, optimizer in enumerate(training.optimizers):
        own = [] if optimizer is None else parameters_of(optimizer)
        if new := {
            str(index): each for index, each in enumerate(own) if can_travel(each) and each.data_ptr() not in seen
        }:
            groups[f"optimizer {number} {number_of([tuple(each.shape) for each in own])}"] = new
            seen.update(each.data_ptr() for each in new.values())
    return groups
