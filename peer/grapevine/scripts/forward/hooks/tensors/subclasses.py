"""The class and the attributes of a tensor, such as the metadata of MONAI's `MetaTensor`.

Grapevine slices, sends and logs only plain tensors. Each shard gets its arguments with their class and the attributes of the whole batch.
An attribute of a result must be a constant or equal to that of an argument, so that a peer can restore it without computing a shard."""

import enum
from collections.abc import Iterator, Mapping
from functools import lru_cache
from pathlib import PurePath
from typing import Any, Final, NamedTuple

import numpy
import torch
from torch import Tensor, nn

from grapevine.sites.core.device_copies import bytes_of
from grapevine.system.torch_internals import as_plain_tensors

PLAIN: Final = (int, float, str, bytes, type(None), enum.Enum, torch.dtype, torch.device, torch.Size, slice)
#: Attributes with more levels of containers are not supported.
MAX_DEPTH: Final = 16
_IMMUTABLE: Final = (*PLAIN, type, PurePath, numpy.generic, numpy.dtype)


class OpaqueValue(Exception):
    """A value contains an object that Grapevine can't flatten or copy."""


class Metadata(NamedTuple):
    """What a tensor has besides its values.

    Attributes:
        cls: Its class.
        attributes: A deep copy of its attributes. None if the tensor can't be rebuilt from its values and its attributes.
        originals: The attributes themselves.
    """

    cls: type[Tensor]
    attributes: dict[str, Any] | None
    originals: dict[str, Any]

    @classmethod
    def of(cls, tensor: Tensor) -> Metadata | None:
        """Return the metadata of a tensor, or None for a parameter or a plain tensor without attributes."""
        if type(tensor) is nn.Parameter or (type(tensor) is Tensor and not vars(tensor)):
            return None
        originals = {name: value for name, value in vars(tensor).items() if not _is_internal(name)}
        if type(tensor) is Tensor and not originals:
            return None
        try:
            with as_plain_tensors():
                is_supported = has_plain_values(tensor) and is_dense(tensor)
                return cls(type(tensor), _copy(originals) if is_supported else None, originals)
        except OpaqueValue:
            return cls(type(tensor), None, originals)

    def wrap(self, plain: Tensor) -> Tensor:
        """Return an alias of a plain tensor with this class and a copy of these attributes."""
        with as_plain_tensors():
            tensor = plain.as_subclass(self.cls)
            vars(tensor).update(_copy(self.attributes))
        return tensor

    def equals(self, other: Metadata) -> bool:
        with as_plain_tensors():
            return self.cls is other.cls and _are_equal(self.attributes, other.attributes)

    def signature(self, tensor: Tensor) -> tuple[object, ...]:
        """Return this argument's part of the call signature: its class, and which attributes differ between samples.

        Only a batch in which an attribute differs lets the shardability check detect whether the model reads it.
        """
        if self.attributes is None:
            return self.cls.__name__, None
        with as_plain_tensors():
            return self.cls.__name__, *sorted(_varying(self.attributes, tensor.shape[:1], ""))


class AttributeSource(NamedTuple):
    """The argument whose attribute a result has.

    Attributes:
        place: Its index among the leaves of the arguments.
        is_shared: Whether both tensors refer to the same object.
    """

    place: int
    is_shared: bool


class ResultType(NamedTuple):
    """How to restore the class and the attributes of a result. Each attribute has an `AttributeSource` or a constant value."""

    cls: type[Tensor]
    attributes: dict[str, Any]

    @classmethod
    def of(cls, result: Metadata, arguments: Mapping[int, Metadata]) -> ResultType:
        """Find the source of each attribute of an output.

        Raises:
            OpaqueValue: If an attribute is neither a constant nor that of an argument.
        """
        if result.attributes is None:
            raise OpaqueValue
        with as_plain_tensors():
            return cls(result.cls, {name: _origin(name, value, arguments) for name, value in result.originals.items()})

    def restore(self, tensor: Tensor, arguments: Mapping[int, Metadata]) -> None:
        """Change a new plain tensor in place. Hooks on an alias would miss the gradients that flow from other results."""
        for name, value in self.attributes.items():
            if isinstance(value, AttributeSource):
                source = arguments[value.place]
                assert source.attributes is not None
                with as_plain_tensors():
                    value = source.originals[name] if value.is_shared else _copy(source.attributes[name])
            vars(tensor)[name] = value
        tensor.__class__ = self.cls


def has_plain_values(tensor: Tensor) -> bool:
    """Return whether a tensor consists of ordinary memory and its attributes. Wrappers such as `DTensor` do not."""
    return _is_thin(type(tensor))


def plain_alias(tensor: Tensor) -> Tensor:
    """Return a tensor of the class `Tensor` with the same memory and the same place in the autograd graph."""
    return tensor if type(tensor) is Tensor else tensor.as_subclass(Tensor)


@lru_cache(maxsize=256)
def _is_thin(cls: Any) -> bool:
    """Return whether a tensor class has neither its own `__torch_dispatch__` nor slots."""
    has_slots = any(vars(base).get("__slots__") for base in cls.__mro__)
    return cls.__torch_dispatch__ is Tensor.__torch_dispatch__ and not has_slots


def _is_internal(name: str) -> bool:
    """Return whether `torch.compile` or loading/placeholder.py set this attribute, rather than the script."""
    return "_dynamo_" in name or name == "skipped_batch"


def is_dense(tensor: Tensor) -> bool:
    return tensor.layout is torch.strided and not (tensor.is_nested or tensor.is_quantized or tensor.is_meta)


def _origin(name: str, value: Any, arguments: Mapping[int, Metadata]) -> Any:
    """Return the `AttributeSource` of an output's attribute, or its value if it is a constant. Raises OpaqueValue otherwise."""
    for place, argument in arguments.items():
        if argument.attributes is not None and name in argument.attributes:
            is_shared = value is argument.originals[name]
            if is_shared or _are_equal(value, argument.attributes[name]):
                return AttributeSource(place, is_shared and not isinstance(value, _IMMUTABLE))
    if not isinstance(value, PLAIN):
        raise OpaqueValue
    return value


def _copy(value: Any, depth: int = 0) -> Any:
    """Return a deep copy. Raises OpaqueValue for objects whose changes could pass unnoticed, and for tensors that need gradients."""
    if isinstance(value, _IMMUTABLE):
        return value
    if depth < MAX_DEPTH and type(value) is dict:
        return {key: _copy(each, depth + 1) for key, each in value.items()}
    if depth < MAX_DEPTH and type(value) in (list, tuple):
        return type(value)([_copy(each, depth + 1) for each in value])
    if type(value) is numpy.ndarray and not value.dtype.hasobject:
        return value.copy()
    if type(value) is Tensor and is_dense(value) and not value.requires_grad:
        return value.clone()
    raise OpaqueValue


def _are_equal(a: Any, b: Any) -> bool:
    """Compare two values that `_copy` accepts. NaN is equal to itself."""
    if a is b or type(a) is not type(b):
        return a is b
    if isinstance(a, dict):
        return a.keys() == b.keys() and all(_are_equal(each, b[key]) for key, each in a.items())
    if isinstance(a, list | tuple):
        return len(a) == len(b) and all(map(_are_equal, a, b, strict=True))
    if isinstance(a, numpy.ndarray):
        return bool((a.shape, a.dtype, a.tobytes()) == (b.shape, b.dtype, b.tobytes()))
    if isinstance(a, Tensor):
        return (a.shape, a.dtype, a.device) == (b.shape, b.dtype, b.device) and bytes_of(a).equal(bytes_of(b))
    return bool(a == b or (a != a and b != b))


def _varying(value: Any, size: tuple[int, ...], path: str) -> Iterator[str]:
    """Yield the paths of the values that have one element for each sample, unless all these are equal."""
    if isinstance(value, dict):
        for key, each in value.items():
            yield from _varying(each, size, f"{path}.{key}")
        return
    shape = (len(value),) if isinstance(value, list | tuple) else getattr(value, "shape", None)
    if size and isinstance(shape, tuple) and shape[:1] == size and not _is_uniform(value):
        yield path


def _is_uniform(values: Any) -> bool:
    if isinstance(values, Tensor):
        return _are_equal(values, values[:1].expand_as(values))
    return all(_are_equal(values[0], each) for each in values[1:])
