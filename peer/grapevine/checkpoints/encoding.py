"""Converts nested Python values to what a state can store, and back. Nothing is pickled, because a state may come from another host."""

from collections import Counter, OrderedDict, defaultdict, deque
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any, Final

import numpy
import torch
from torch import Tensor

from grapevine.checkpoints.tensor_values import compact, dense, resolved

_PLAIN: Final = (bool, int, float, str, type(None))
_SEQUENCES: Final[dict[str, Any]] = {each.__name__: each for each in (list, tuple, set, frozenset, torch.Size)}
_MAPPINGS: Final[dict[str, Any]] = {each.__name__: each for each in (dict, OrderedDict, Counter)}
_FACTORIES: Final[dict[str, Any]] = {each.__name__: each for each in (int, float, list, dict, set)}


class Unsupported(Exception):
    """A value can't be stored. The message describes it."""


class TensorTable:
    """The tensors of a state. Each is stored once, however many variables refer to it, and is not copied."""

    def __init__(self) -> None:
        self.tensors: list[Tensor] = []
        self._numbers: dict[object, int] = {}

    def add(self, values: Tensor) -> list[Any]:
        """Store a dense tensor, and return its entry for `stored`."""
        key = values.device, values.data_ptr(), values.shape, values.stride(), values.dtype, values.is_conj()
        if key not in self._numbers:
            self._numbers[key] = len(self.tensors)
            self.tensors.append(compact(values))
        return [self._numbers[key], [*values.shape]]


def stored(tensors: Sequence[Tensor], entry: Sequence[Any]) -> Tensor:
    number, shape = entry
    values: Tensor = tensors[number].expand(shape)
    return values


def encode(value: Any, store: Callable[[Tensor], object], storable: Callable[[Tensor], Tensor | None] = dense) -> Any:
    """Return a value in a form for JSON. Raises Unsupported.

    Args:
        store: Takes each result of `storable`, and returns its entry.
        storable: Returns the values of a tensor, or None if they can't be stored.
    """
    kind, inner = type(value), partial(encode, store=store, storable=storable)
    if kind in _PLAIN:
        return value
    if kind in _SEQUENCES.values() or kind is deque:
        return [kind.__name__, [inner(each) for each in list(value)], getattr(value, "maxlen", None)]
    if kind in _MAPPINGS.values() or (kind is defaultdict and value.default_factory in _FACTORIES.values()):
        pairs = [[inner(key), inner(each)] for key, each in list(value.items())]
        # `Module.load_state_dict` reads the versions of the layers from this attribute.
        extra = value.default_factory.__name__ if kind is defaultdict else inner(getattr(value, "__dict__", None))
        return [kind.__name__, pairs, extra]
    if issubclass(kind, Tensor):
        if (tensor := resolved(value)) is None or (values := storable(tensor)) is None:
            raise Unsupported("a tensor that is not dense, or has an unusual dtype")
        return ["tensor", store(values), not values.is_cpu]
    if kind is bytes:
        return ["bytes", store(_as_tensor(numpy.frombuffer(value, numpy.uint8))), None]
    if issubclass(kind, numpy.generic) and value.dtype.kind in "biufU" and type(value.item()) in _PLAIN:
        return ["scalar", value.item(), value.dtype.str]
    if kind is numpy.ndarray and value.dtype.kind in "biufcSU":
        return ["array", store(_as_tensor(value)), [value.dtype.str, [*value.shape]]]
    raise Unsupported(f"an object of the type {kind.__name__}")


def decode(tree: Any, tensors: Sequence[Tensor], accelerator: torch.device) -> Any:
    """Return a copy of the value that `encode` got. Tensors that were on an accelerator move to this one."""
    if not isinstance(tree, list):
        return tree
    kind, content, extra = tree
    if kind == "tensor":
        return stored(tensors, content).to(accelerator if extra else "cpu", copy=True)
    if kind == "scalar":
        if (dtype := numpy.dtype(extra)).kind not in "biufU":  # other types take a number as a size
            raise ValueError(f"a scalar has the type {dtype}")
        return dtype.type(content)
    if kind in ("bytes", "array"):
        data = stored(tensors, content).numpy().tobytes()
        return data if kind == "bytes" else numpy.frombuffer(data, extra[0]).reshape(extra[1]).copy()
    if kind in _SEQUENCES or kind == "deque":
        elements = [decode(each, tensors, accelerator) for each in content]
        return deque(elements, extra) if kind == "deque" else _SEQUENCES[kind](elements)
    items = {decode(key, tensors, accelerator): decode(each, tensors, accelerator) for key, each in content}
    if kind == "defaultdict":
        return defaultdict(_FACTORIES[extra], items)
    mapping = _MAPPINGS[kind](items)
    if extra is not None:
        vars(mapping).update(decode(extra, tensors, accelerator))
    return mapping


def _as_tensor(array: Any) -> Tensor:
    return torch.from_numpy(numpy.require(array.reshape(-1), requirements=["C", "W"]).view(numpy.uint8))
