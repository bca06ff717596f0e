"""Keeps the parameters and buffers of a module in memory that Grapevine chooses, whatever the task's code assigns to them."""

from collections import defaultdict
from collections.abc import Iterable, Mapping
from typing import Any

from torch import Tensor, nn

from grapevine.system.torch_internals import own_buffers, own_parameters
from grapevine.training.model.rollback import is_alias, storage_of
from grapevine.training.task import TaskError
from grapevine.training.torch_internals import own_children


class Entries:
    """Some entries of a module's `state_dict()`. The memory of such a tensor is called its place.

    Args:
        tensors: The entries by name, each tensor once.
        others: Tensors of the task. Those that share an entry's memory, such as the values of a stored `state_dict()`, continue to do so.

    Attributes:
        aliases: These tensors, with the names of their entries.
    """

    def __init__(self, module: nn.Module, tensors: Mapping[str, Tensor], others: Iterable[Tensor] = ()) -> None:
        self.tensors = tensors
        self._tables: list[tuple[str, Any, str, Tensor]] = []  # (name, the dict of its layer, its key there, tensor)
        self._layers: dict[str, tuple[Any, str, nn.Module]] = {}  # likewise for the layers that contain entries
        by_storage = defaultdict(list)
        for name, tensor in tensors.items():
            layer, (*path, key) = module, name.split(".")
            for depth, part in enumerate(path, 1):
                children: Any = own_children(layer)
                self._layers[".".join(path[:depth])] = children, part, (layer := children[part])
            table = own_parameters(layer) if key in own_parameters(layer) else own_buffers(layer)
            self._tables.append((name, table, key, tensor))
            by_storage[storage_of(tensor)].append(name)
        self._frozen = [(name, p) for name, p in module.named_parameters() if not p.requires_grad]
        own = {*map(id, module.parameters()), *map(id, module.buffers())}
        self.aliases = [
            (name, other)
            for other in others
            if id(other) not in own and storage_of(other)
            for name in by_storage.get(storage_of(other), ())
            if is_alias(other, tensors[name])
        ]

    def move_to(self, places: Mapping[str, Tensor]) -> None:
        """Let the entries use this memory, and the values in it."""
        for name, tensor in (*self.tensors.items(), *self.aliases):
            tensor.data = places[name]

    def keep_assignments(self, places: Mapping[str, Tensor]) -> None:
        """Copy each value that was assigned, as by `self.mean = ...` or `weight.data = ...`, to its place. Raises TaskError."""
        for name, (table, key, layer) in self._layers.items():
            if key not in table or table[key] is not layer:
                raise TaskError(
                    f"the layer {name!r} was replaced during the training; use its load_state_dict() instead."
                )
        for name, param in self._frozen:
            if param.requires_grad:
                raise TaskError(
                    f"the parameter {name!r} was unfrozen during the training; leave it trainable in model(), and set its .grad to "
                    "None in before_optimizer_step() while it should stay fixed."
                )
        assigned = []
        for name, table, key, tensor in self._tables:
            current, place = table[key] if key in table else None, places[name]
            if current is not tensor or tensor.data_ptr() != place.data_ptr() or tensor.shape != place.shape:
                # A copy, because the value may be in the place of another entry.
                assigned.append((table, key, tensor, place, checked_value(name, current, place).detach().clone()))
        for table, key, tensor, place, value in assigned:
            tensor.data = place.copy_(value)
            table[key] = tensor


def checked_value(name: str, value: Tensor | None, place: Tensor) -> Tensor:
    """Return an assigned value in the shape of its place. Raises TaskError if it does not fit."""
    if value is None:
        raise TaskError(f"{name!r} was removed during the training; give the model its final structure in model().")
    if value.shape != place.shape and not value.numel() == place.numel() == 1:
        raise TaskError(
            f"the shape of {name!r} changed from {[*place.shape]} to {[*value.shape]}; give it its final shape in model(), or "
            "register a cache with persistent=False."
        )
    if value.is_floating_point() and not place.is_floating_point():
        raise TaskError(
            f"the integer buffer {name!r} got floating-point values; create it as a float tensor in model()."
        )
    return value.reshape(place.shape)
