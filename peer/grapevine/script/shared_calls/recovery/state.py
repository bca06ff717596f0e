"""Captures and restores the training state that ends a fast-forward: weights, optimizers and random generators.

Ordinary Python variables need no copy, because the fast-forwarding peer ran every line of the script. But it ran them with stale weights.
The state therefore includes all modules of the process, and all "mirrors": lists and dicts of tensors with the shapes of the trained
parameters, such as a moving average or the best model so far.

Large tensors that the training did not change are omitted (script/state/constants.py). With `grapevine.join`, so is everything outside
its scope (script/state/scope.py).
"""

from __future__ import annotations

import gc
import sys
from collections import Counter, defaultdict
from collections.abc import Iterable, Mapping, Sequence
from types import FrameType
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn
from torch.amp.grad_scaler import GradScaler
from torch.optim import Optimizer

from grapevine.script.devices.transfers import overwrite
from grapevine.script.shared_calls.tensors.digests import number_of
from grapevine.script.state.constants import check_constant, save
from grapevine.script.state.generators import random_state, restore_random
from grapevine.script.state.heap import instances_of, referrers_of
from grapevine.script.state.optimizer_state import (
    StateError,
    parameters_of,
    read_optimizer,
    read_schedules,
    restore_optimizer,
    restore_schedules,
    schedulers_of,
)
from grapevine.script.state.scope import join_scope, select
from grapevine.script.state.weights import can_travel, named_weights, names_in
from grapevine.system.torch_internals import tree_leaves
from grapevine.training.devices import accelerators_of


class TrainingObjects(NamedTuple):
    """The optimizers, modules and gradient scalers of the script, in the order of their first use. A deleted optimizer is None."""

    optimizers: Sequence[Optimizer | None]
    modules: Sequence[nn.Module]
    scalers: Sequence[GradScaler]


def read_state(training: TrainingObjects, *, is_final: bool) -> dict[str, Any]:
    """Return the training state, without copying its tensors.

    Args:
        training: The objects that the script has used.
        is_final: Whether the script has ended. Gradients, schedulers and random generators are then omitted.

    Raises:
        StateError: If the state can't be serialized.
    """
    optimizers = [each for each in training.optimizers if each is not None]
    groups = _tensor_groups(training)
    state: dict[str, Any] = {
        "groups": {key: {name: save(tensor) for name, tensor in group.items()} for key, group in groups.items()},
        "optimizers": [each and read_optimizer(each) for each in training.optimizers],
    }
    state["names"] = names_in(state["groups"], named_weights(trained_parameters(training)))
    if (scope := join_scope()) is not None:
        state["untouched"] = [key for key, group in groups.items() if scope.is_untouched_copy(group.values())]
    if is_final:
        for each in filter(None, state["optimizers"]):
            each["settings"] = []  # the schedulers advanced after the last step
        return state
    return state | {
        "gradients": {
            key: {
                name: tensor.grad
                for name, tensor in group.items()
                if tensor.is_leaf and tensor.grad is not None and not tensor.grad.is_sparse
            }
            for key, group in groups.items()
        },
        **read_schedules(optimizers, training.scalers),
        "random": random_state(_accelerators(training)),
    }


def restore_state(training: TrainingObjects, state: Mapping[str, Any]) -> bool:
    """Load a state, and return whether it contained all weights of this peer. Raises StateError if it does not match."""
    groups = _tensor_groups(training, [each for each in tree_leaves(state) if isinstance(each, Tensor)])
    scope = join_scope()
    untouched = {key for key, group in groups.items() if scope and scope.is_untouched_copy(group.values())}
    for key, group in groups.items():
        if key.startswith("optimizer") and key not in state["groups"]:
            raise StateError(
                "the other peer trains different parameters; run the same script with the same options on all peers"
            )
        for name, tensor in group.items():
            value = state["groups"].get(key, {}).get(name)
            if isinstance(value, list):
                check_constant(tensor, value)
            elif value is not None and value.shape == tensor.shape:
                if scope is not None and key in untouched and key in state.get("untouched", ()):
                    scope.borrow(tensor, value, key)
                else:
                    overwrite(tensor, value)
            if tensor.requires_grad and tensor.is_leaf and key in state.get("gradients", ()):
                gradient = state["gradients"][key].get(name)
                tensor.grad = None if gradient is None else torch.empty_like(tensor).copy_(gradient)
    with torch.no_grad():
        for optimizer, saved in zip(training.optimizers, state["optimizers"], strict=False):
            if optimizer is not None and saved is not None:
                restore_optimizer(optimizer, saved)
    if "random" in state:
        schedulers = schedulers_of([each for each in training.optimizers if each is not None])
        restore_schedules(state, schedulers, training.scalers)
        restore_random(state["random"], _accelerators(training))
    return all(key in state["groups"] for key in groups.keys() - untouched)


def _accelerators(training: TrainingObjects) -> list[torch.device]:
    return accelerators_of(each for module in training.modules for each in module.parameters())


def _tensor_groups(training: TrainingObjects, loaded: Iterable[Tensor] = ()) -> dict[str, dict[str, Tensor]]:
    """Return the tensors that may depend on the training, grouped by the optimizer, module or mirror that owns them.

    Each tensor appears once, and the groups have the same keys on all peers.

    Args:
        training: The objects that the script has used.
        loaded: The tensors of a received state, which would otherwise be mistaken for mirrors.
    """
    gc.collect()
    containers = instances_of(dict, list)
    scope = join_scope()
    of_optimizers = [parameters_of(each) if each is not None else [] for each in training.optimizers]
    trained = _trained(training)
    shapes = {each.shape for group in trained for each in group}
    seen = {each.data_ptr() for each in loaded}

    def take_unseen(tensors: Iterable[tuple[Any, Tensor]]) -> dict[str, Tensor]:
        found = {str(name): each for name, each in tensors if can_travel(each) and each.data_ptr() not in seen}
        seen.update(each.data_ptr() for each in found.values())
        return found

    groups = {
        f"optimizer {number} {_signature(each)}": take_unseen(enumerate(each))
        for number, each in enumerate(of_optimizers)
        if each
    }
    roots, includes = select(trained_parameters(training), with_followers=True)
    for key, root in _by_stable_key(
        {id(root): root for root in roots}, lambda root: [*root.parameters()], training
    ).items():
        # A frozen weight changes only if it tracks a trained one, as in a moving average.
        changing = [
            (name, each) for name, each in root.named_parameters() if each.requires_grad or each.shape in shapes
        ]
        tensors: list[tuple[str, Tensor]] = [*changing, *root.named_buffers()]
        groups[key] = take_unseen((name, each) for name, each in tensors if includes(each))
    known = {
        each.grad.data_ptr() for group in trained for each in group if each.grad is not None and not each.grad.is_sparse
    }
    seen |= known | {
        value.data_ptr()
        for each in training.optimizers
        if each is not None
        for state in each.state.values()
        for value in state.values()
        if type(value) is Tensor
    }
    wanted = [Counter(each.shape for each in group) for group in trained if group]
    mirrors = {id(each): each for each in containers if _is_mirror(each, wanted, seen)}
    if scope is not None:
        mirrors = {key: each for key, each in mirrors.items() if scope.includes_mirror(_values(each))}
    for key, mirror in _by_stable_key(mirrors, _values, training).items():
        groups[key] = take_unseen(
            pair for pair in enumerate(_values(mirror)) if not (scope and scope.is_in_module(pair[1]))
        )
    return {key: group for key, group in groups.items() if group}


def trained_parameters(training: TrainingObjects) -> list[Tensor]:
    return [each for group in _trained(training) for each in group]


def _trained(training: TrainingObjects) -> list[list[Tensor]]:
    """Return the parameters of each optimizer. Without an optimizer, return the trainable parameters of each module."""
    groups = [parameters_of(each) for each in training.optimizers if each is not None]
    if any(groups):
        return [group for group in groups if group]
    return [[each for each in module.parameters() if each.requires_grad] for module in training.modules]


def _values(container: Any) -> list[Tensor]:
    return list(dict.values(container) if isinstance(container, dict) else container)


def _is_mirror(container: Any, wanted: Sequence[Counter[torch.Size]], seen: set[int]) -> bool:
    """Return whether a list or dict holds only tensors, not all of them `seen`, that cover one of the `wanted` sets of shapes."""
    first = next(iter(dict.values(container) if issubclass(type(container), dict) else list.__iter__(container)), None)
    if type(first) not in (Tensor, nn.Parameter):
        return False
    values = _values(container)
    if not all(type(each) in (Tensor, nn.Parameter) and can_travel(each) for each in values):
        return False
    if all(each.data_ptr() in seen for each in values):
        return False
    shapes = Counter(each.shape for each in values)
    return any(each <= shapes for each in wanted)


def _signature(tensors: Sequence[Tensor]) -> int:
    return number_of([tuple(each.shape) for each in tensors])


def _by_stable_key(owners: Mapping[int, Any], tensors_of: Any, training: TrainingObjects) -> dict[str, Any]:
    """Return modules or mirrors under keys that are the same on all peers.

    A key consists of the type and the tensor shapes. Ties are numbered: trained owners first, then by first use, then by variable name.
    """
    alike: dict[str, list[Any]] = defaultdict(list)
    for owner in owners.values():
        alike[f"{type(owner).__name__} {_signature(tensors_of(owner))}"].append(owner)
    names = _names([owner for group in alike.values() if len(group) > 1 and tensors_of(group[0]) for owner in group])
    order = {id(module): number for number, module in enumerate(training.modules)}
    trained = {
        id(each) for optimizer in training.optimizers if optimizer is not None for each in parameters_of(optimizer)
    }

    def rank(owner: Any) -> tuple[bool, int, list[str]]:
        return (
            trained.isdisjoint(map(id, tensors_of(owner))),
            order.get(id(owner), len(order)),
            sorted(names[id(owner)]),
        )

    return {
        f"{key} {number}": owner
        for key, group in sorted(alike.items())
        for number, owner in enumerate(sorted(group, key=rank))
    }


def _names(owners: Sequence[Any]) -> dict[int, set[str]]:
    """Return the names of the variables, attributes and keys under which the script holds each of these objects."""
    names: dict[int, set[str]] = defaultdict(set)
    tables = [each if type(each) is dict else getattr(each, "__dict__", None) for each in referrers_of(*owners)]
    frame: FrameType | None = sys._getframe(1)  # this frame would refer to itself
    while frame is not None and owners:
        if not frame.f_globals.get("__name__", "").startswith("grapevine."):
            tables.append(dict(frame.f_locals))
        frame = frame.f_back
    for table in tables:
        if type(table) is not dict:
            continue
        for name, value in list(table.items()):
            if isinstance(name, str):
                names[id(value)].add(name)
    return names
