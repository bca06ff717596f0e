"""The inventory's models: the weights and buffers of all modules in the training's scope, such as an EMA or a teacher.

Modules are found on the heap, so they need no variable. Those with the same class and shapes are told apart by their reference paths.
"""

import gc
import math
import zlib
from collections.abc import Container, Iterable, Mapping, Sequence
from typing import Any, Final, NamedTuple

from torch import Tensor, nn

from grapevine.checkpoints.tensor_values import rebind
from grapevine.scripts.runtime.recovery.changes import memory_of
from grapevine.scripts.runtime.recovery.references import Reference
from grapevine.scripts.runtime.state.constants import check_constant, is_large, save
from grapevine.scripts.runtime.state.scope import join_scope, select
from grapevine.scripts.runtime.state.weights import can_travel
from grapevine.sites.core.device_copies import overwrite
from grapevine.system.torch_internals import non_persistent_buffers

#: Weights that the training has not changed are left out if they are larger than the trained ones by this factor.
MAX_UNCHANGED: Final = 2.0


class Model(NamedTuple):
    """An outermost module.

    Attributes:
        kind: Describes its class and its shapes.
        path: Its reference path, or an empty string.
        tensors: Its weights and buffers by name, except those that the engine or an earlier model stores.
    """

    kind: str
    path: str
    module: nn.Module
    tensors: dict[str, Tensor]


def find_models(
    trained: Sequence[Tensor], stored: Iterable[Tensor], used: Sequence[nn.Module], references: Iterable[Reference]
) -> list[Model]:
    """Return the models: first the trained ones, then those in `used`, and then the others by their paths."""
    roots, includes = select(trained, with_followers=True)
    paths = {id(each.value): each.path for each in references if each.is_a(nn.Module)}
    # A collection is slow, and only a model that no variable refers to can be garbage.
    if any(id(root) not in paths and [*root.parameters(), *root.buffers()] for root in roots):
        roots.clear()
        gc.collect()
        roots, includes = select(trained, with_followers=True)
    order = {id(each): number for number, each in enumerate((*trained, *used))}

    def rank(root: nn.Module) -> tuple[float, str]:
        return min(order.get(id(each), math.inf) for each in (root, *root.parameters())), paths.get(id(root), "~")

    seen, models = {each.data_ptr() for each in stored if can_travel(each)}, []
    for root in sorted(roots, key=rank):
        named: list[tuple[str, Tensor]] = [*root.named_parameters(), *root.named_buffers()]
        tensors = {
            name: each for name, each in named if includes(each) and can_travel(each) and each.data_ptr() not in seen
        }
        seen.update(each.data_ptr() for each in tensors.values())
        if tensors:
            shapes = zlib.crc32(repr([[*each.shape] for each in root.parameters()]).encode())
            models.append(Model(f"{type(root).__name__} {shapes}", paths.get(id(root), ""), root, tensors))
    return models


def read_models(models: Sequence[Model], trained: Sequence[Tensor], unchanged: Container[int]) -> list[dict[str, Any]]:
    """Return the models' part of a state. `unchanged` has the memory of the tensors that every peer has already."""
    scope, ids = join_scope(), {*map(id, trained)}
    spare: dict[int, int] = {}
    for model in models:
        is_exported = not ids.isdisjoint(map(id, model.module.parameters()))
        for each in model.tensors.values():
            if is_large(each) and memory_of(each) in unchanged and not (is_exported and each.requires_grad):
                spare[id(each)] = each.numel()
    if sum(spare.values()) <= MAX_UNCHANGED * sum(map(Tensor.numel, trained)):
        spare = {}
    return [
        {
            "kind": model.kind,
            "path": model.path,
            "is_untouched": scope is not None and scope.is_untouched_copy(model.tensors.values()),
            "weights": {
                name: value
                for name, each in model.tensors.items()
                if not isinstance(value := save(each), Tensor) or id(each) not in spare
            },
        }
        for model in models
    ]


def paired(models: Sequence[Model], saved: Sequence[Mapping[str, Any]]) -> list[tuple[Model, Mapping[str, Any] | None]]:
    """Return each model with its entry in a state. If its path is gone, as after the end of a function, the order decides."""
    left, entries = dict(enumerate(saved)), dict[int, Mapping[str, Any]]()
    for needs_path in (True, False):
        for index, model in enumerate(models):
            for number, each in left.items() if index not in entries else ():
                if each["kind"] == model.kind and (not needs_path or each["path"] == model.path != ""):
                    entries[index] = left.pop(number)
                    break
    return [(model, entries.get(index)) for index, model in enumerate(models)]


def restore_model(model: Model, saved: Mapping[str, Any] | None) -> bool:
    """Load a model's entry, and return whether the model is now up to date. Raises StateError."""
    scope = join_scope()
    is_untouched = scope is not None and scope.is_untouched_copy(model.tensors.values())
    if saved is None:
        return is_untouched
    for name, tensor in model.tensors.items():
        if (value := saved["weights"].get(name)) is None:
            continue
        if not isinstance(value, Tensor):
            check_constant(tensor, value)
        elif value.shape != tensor.shape:
            layer, _, buffer = name.rpartition(".")
            if buffer not in non_persistent_buffers(model.module.get_submodule(layer)):  # a cache fits its own inputs
                rebind(tensor, value)
        elif scope is not None and is_untouched and saved["is_untouched"]:
            scope.borrow(tensor, value, id(model.module))
        else:
            overwrite(tensor, value)
    return True
