"""Finds the modules and "mirrors" of checkpoints in formats 1 to 3, which identify them by their shapes.

A mirror is a list or dict of tensors with the shapes of the trained parameters.
"""

import gc
from collections import Counter, defaultdict
from collections.abc import Iterable, Mapping, Sequence
from typing import Any

import torch
from torch import Tensor, nn

from grapevine.scripts.forward.hooks.tensors.digests import number_of
from grapevine.scripts.runtime.recovery.inventory import Trained
from grapevine.scripts.runtime.state.heap import instances_of, referrers_of
from grapevine.scripts.runtime.state.read_keys import callers, module_of
from grapevine.scripts.runtime.state.scope import join_scope, select
from grapevine.scripts.runtime.state.weights import can_travel
from grapevine.sites.core.optimizers import parameters_of


def legacy_groups(training: Trained, loaded: Iterable[Tensor]) -> dict[str, dict[str, Tensor]]:
    """Return the tensors outside the optimizers under the keys of such a checkpoint. `loaded` are that checkpoint's own tensors."""
    gc.collect()
    containers = instances_of(dict, list)
    scope = join_scope()
    trained = training.groups()
    shapes = {each.shape for group in trained for each in group}
    seen = {each.data_ptr() for each in loaded}

    def take_unseen(tensors: Iterable[tuple[Any, Tensor]]) -> dict[str, Tensor]:
        found = {str(name): each for name, each in tensors if can_travel(each) and each.data_ptr() not in seen}
        seen.update(each.data_ptr() for each in found.values())
        return found

    groups = {}
    take_unseen(enumerate(each for optimizer in training.optimizers for each in parameters_of(optimizer)))
    roots, includes = select(training.parameters(), with_followers=True)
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
        for state in each.state.values()
        for value in state.values()
        if type(value) is Tensor
    }
    wanted = [Counter(each.shape for each in group) for group in trained if group]
    mirrors = {id(each): each for each in containers if _is_mirror(each, wanted, seen)}
    if scope is not None:
        own = {
            key: [each for each in _values(mirror) if not scope.is_in_module(each)] for key, mirror in mirrors.items()
        }
        mirrors = {
            key: mirrors[key]
            for key, each in own.items()
            if any(map(scope.is_written, each)) or (each and scope.is_initial_copy(each))
        }
    for key, mirror in _by_stable_key(mirrors, _values, training).items():
        groups[key] = take_unseen(
            pair for pair in enumerate(_values(mirror)) if not (scope and scope.is_in_module(pair[1]))
        )
    return {key: group for key, group in groups.items() if group}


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


def _by_stable_key(owners: Mapping[int, Any], tensors_of: Any, training: Trained) -> dict[str, Any]:
    """Return modules or mirrors under keys that are the same on all peers.

    A key consists of the type and the tensor shapes. Ties are numbered: trained owners first, then by first use, then by variable name.
    """
    alike: dict[str, list[Any]] = defaultdict(list)
    for owner in owners.values():
        alike[f"{type(owner).__name__} {_signature(tensors_of(owner))}"].append(owner)
    names = _names([owner for group in alike.values() if len(group) > 1 and tensors_of(group[0]) for owner in group])
    order = {id(module): number for number, module in enumerate(training.modules)}
    trained = {id(each) for optimizer in training.optimizers for each in parameters_of(optimizer)}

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
    tables += [dict(each.f_locals) for each in callers() if owners and not module_of(each).startswith("grapevine.")]
    for table in tables:
        if type(table) is not dict:
            continue
        for name, value in list(table.items()):
            if isinstance(name, str):
                names[id(value)].add(name)
    return names
