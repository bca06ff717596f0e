"""Finds the models of a script, and names their weights as `state_dict()` does."""

from collections.abc import Iterable, Mapping
from typing import Any

from torch import Tensor, nn

from grapevine.checkpoints.tensor_values import is_plain
from grapevine.scripts.runtime.state.scope import select
from grapevine.system.torch_internals import (
    ORIGINAL_MODULE,
    non_persistent_buffers,
    own_buffers,
    own_parameters,
    tensor_leaves,
)


def named_weights(trained: Iterable[Tensor]) -> dict[str, Tensor]:
    """Return the weights and buffers of the models with these parameters. With several models, each name begins with the class of one."""
    trained = list(trained)
    roots, includes = select(trained)
    left, models = {id(each) for each in trained}, dict[str, nn.Module]()
    for module in sorted(roots, key=lambda each: -len([*each.parameters()])):
        if not left.isdisjoint(own := {*map(id, module.parameters())}):
            left, model = left - own, getattr(module, ORIGINAL_MODULE, module)
            model = model.module if isinstance(model, nn.parallel.DistributedDataParallel) else model
            name = type(model).__name__
            models[f"{name}{len(models) + 1}" if name in models else name] = model
    weights = {}
    for label, model in models.items():
        for path, module in model.named_modules(prefix=label if len(models) > 1 else "", remove_duplicate=False):
            for name, tensor in (*own_parameters(module).items(), *own_buffers(module).items()):
                if tensor is not None and includes(tensor) and name not in non_persistent_buffers(module):
                    weights[f"{path}.{name}".lstrip(".").replace(f"{ORIGINAL_MODULE}.", "")] = tensor
    return weights


def names_in(state: Any, weights: Mapping[str, Tensor]) -> dict[str, int | None]:
    """Map each weight's name to its index among the tensors of a state, or to None if the state lacks it."""
    numbers = {(each.data_ptr(), each.shape): number for number, each in enumerate(tensor_leaves(state))}
    return {
        name: numbers.get((each.data_ptr(), each.shape)) if is_plain(each) else None for name, each in weights.items()
    }


def exported(trained: Iterable[Tensor], steps: int) -> dict[str, Any]:
    """Return a state with nothing but the models."""
    weights = named_weights(trained)
    groups = plain_tensors(weights)
    return {"groups": groups, "names": names_in(groups, weights), "steps": steps}


def plain_tensors(weights: Mapping[str, Tensor]) -> list[Tensor]:
    """Return the weights that can be serialized, without duplicates."""
    return [*{id(each): each for each in weights.values() if is_plain(each)}.values()]


def weights_in(state: Any, names: Mapping[str, int | None]) -> dict[str, Tensor]:
    """Return the weights in a state by name, given the mapping from `names_in`."""
    tensors = tensor_leaves(state)
    return {name: tensors[number] for name, number in names.items() if number is not None}


def can_travel(tensor: Tensor) -> bool:
    return is_plain(tensor) and tensor.numel() > 0
