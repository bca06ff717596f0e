"""Moves the tensors in batches and outputs between devices, and keeps the types of the objects around them."""

import copy
from collections import UserDict, deque
from collections.abc import Mapping
from types import MappingProxyType, ModuleType
from typing import Any, Final

import numpy as np
import torch
from torch import Tensor
from torch.utils.data import Dataset

from grapevine.training.devices import has_pinned_memory

#: These contain no part of a batch. Neither do callables, such as classes, models and tokenizers.
_OPAQUE: Final = (int, float, str, bytes, type(None), np.ndarray, np.generic, ModuleType, Dataset)


def moved(value: Any, device: torch.device) -> Any:
    """Return a value with its tensors on a device. The argument does not change.

    An object with a method `to` moves itself, as a `PackedSequence` must. Any other object with tensors in its items or attributes is
    copied shallowly. An object without tensors is returned as it is.
    """
    if device.type == "cpu" and all(each.is_cpu for each in tensors_of(value)):
        return value
    return _moved(value, device, {})


def tensors_of(value: Any) -> list[Tensor]:
    """Return the tensors in the items and attributes of a value, at any depth."""
    found, pending, seen = [], [value], set()
    while pending:
        if isinstance(value := pending.pop(), Tensor):
            found.append(value)
        elif type(value) is tuple:  # the usual batch takes a fast path
            pending += value
        elif not _is_opaque(value) and id(value) not in seen:
            seen.add(id(value))
            pending += [*_items(value).values(), *_attributes(value).values()]
    return found


def _moved(value: Any, device: torch.device, done: dict[int, Any]) -> Any:
    """Move each object once. `done` has the results by id."""
    if _is_opaque(value):
        return value
    if id(value) not in done:
        done[id(value)] = value  # ends a cycle
        done[id(value)] = _tensor_on(value, device) if isinstance(value, Tensor) else _object_on(value, device, done)
    return done[id(value)]


def _tensor_on(tensor: Tensor, device: torch.device) -> Tensor:
    if has_pinned_memory(device) and tensor.is_cpu and tensor.layout == torch.strided and not tensor.is_nested:
        # A copy from pageable memory would synchronize.
        return torch.empty_like(tensor, pin_memory=True).copy_(tensor).to(device, non_blocking=True)
    return tensor.to(device)


def _object_on(value: Any, device: torch.device, done: dict[int, Any]) -> Any:
    kind = type(value)
    # The `to` of a dict, such as `BatchEncoding`, would synchronize for each tensor.
    if callable(getattr(kind, "to", None)) and not isinstance(value, dict | UserDict):
        result = (own := copy.copy(value)).to(device)  # it may work in place
        return own if result is None else result
    items, attributes = (
        {key: new for key, old in parts.items() if (new := _moved(old, device, done)) is not old}
        for parts in (_items(value), _attributes(value))
    )
    if not items and not attributes:
        return value
    if isinstance(value, MappingProxyType):
        return MappingProxyType({**value, **items})
    if isinstance(value, tuple):
        result = getattr(kind, "_make", kind)([items.get(i, old) for i, old in enumerate(value)])
    else:
        result = copy.copy(value)
        for key, new in items.items():
            result[key] = new
    for name, new in attributes.items():
        object.__setattr__(result, name, new)  # also in a frozen dataclass
    return result


def _is_opaque(value: object) -> bool:
    return isinstance(value, _OPAQUE) or callable(value)


def _items(value: object) -> Mapping[Any, Any]:
    """Return the items of a built-in container. Other containers have theirs in attributes."""
    if isinstance(value, dict):
        return dict(dict.items(value))
    if isinstance(value, MappingProxyType):
        return value
    return dict(enumerate(value)) if isinstance(value, tuple | list | deque) else {}


def _attributes(value: object) -> dict[str, Any]:
    """Return the attributes in an object's `__dict__` and slots."""
    if type(value) in (tuple, list, dict):
        return {}
    state: Any = object.__getstate__(value)
    return {**(state[0] or {}), **state[1]} if isinstance(state, tuple) else state or {}
