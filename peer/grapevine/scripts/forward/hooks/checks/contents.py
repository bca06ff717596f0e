"""Takes snapshots of tensors, arrays and random generators, to detect and undo changes."""

import random
from collections.abc import Iterator, Sequence
from itertools import compress, repeat
from operator import is_, ne, not_
from typing import Any, Final

import numpy
import torch
from torch import Tensor, nn

from grapevine.scripts.forward.hooks.tensors.flat_buffers import FlatBuffers, flat_copy
from grapevine.sites.core.device_copies import bytes_of, overwrite
from grapevine.system.torch_internals import version_of
from grapevine.training.torch_internals import has_storage, storage_id

#: Tensors and arrays up to this many elements are copied. For larger or trainable tensors, the check intercepts the writing operators.
MAX_ELEMENTS: Final = 1 << 16
KINDS: Final = (Tensor, numpy.ndarray, random.Random, numpy.random.RandomState, numpy.random.Generator, torch.Generator)
#: All devices can concatenate these.
_COMMON_DTYPES: Final = {
    torch.float64,
    torch.float32,
    torch.float16,
    torch.bfloat16,
    torch.int64,
    torch.int32,
    torch.uint8,
    torch.bool,
}


class ContentSnapshot:
    """A snapshot of the data in tensors, arrays and generators. For large or trainable tensors, it only has the storage and the version.

    Args:
        values: Instances of `KINDS`, or the modules `random` and `numpy.random`.
    """

    def __init__(self, values: Sequence[Any]) -> None:
        is_tensor = [*map(issubclass, map(type, values), repeat(Tensor))]
        self._tensors: list[Tensor] = [*filter(has_storage, compress(values, is_tensor))]
        self._data = [each.data for each in self._tensors]  # an assignment to `.data` has no operator and no version
        self._storage_versions = _storage_versions(self._tensors)
        self._is_copied = [
            (type(each) is Tensor or (type(each) is nn.Parameter and not each.requires_grad))
            and not (each.is_nested or each.is_meta or each.is_quantized)
            and 0 < each.nbytes <= MAX_ELEMENTS * each.itemsize
            for each in self._tensors
        ]
        self._small = FlatBuffers([*compress(self._data, self._is_copied)]).groups if any(self._is_copied) else []
        self._bytes = [*map(_joined, self._small)]
        others = compress(values, map(not_, is_tensor))
        self._others = [each for each in others if not isinstance(each, random.SystemRandom)]
        self._states = [*map(_state, self._others)]

    def find_change(self, *, may_synchronize: bool = True) -> object:
        """Return a value that differs from the snapshot, or None. Without `may_synchronize`, it leaves out what `differences` compares."""
        now = _storage_versions(self._tensors)
        if now != self._storage_versions:
            return next(compress(self._tensors, map(ne, now, self._storage_versions, strict=False)))
        for data, _ in self._changed_data(may_synchronize=may_synchronize):
            return next(compress(self._tensors, map(is_, self._data, repeat(data))))
        for other, state in zip(self._others, self._states, strict=True):
            if not _is_equal(_state(other), state):
                return other
        return None

    def differences(self) -> list[Tensor]:
        """Return flags that show whether small tensors on accelerators changed. The caller can fetch them together with other values."""
        return [
            (_joined(group) != old).any() for group, old in zip(self._small, self._bytes, strict=True) if not old.is_cpu
        ]

    def _changed_data(self, *, may_synchronize: bool = True) -> Iterator[tuple[Tensor, Tensor]]:
        """Yield the data of each small tensor whose values changed, and its earlier bytes."""
        for group, old in zip(self._small, self._bytes, strict=True):
            if (may_synchronize or old.is_cpu) and not torch.equal(_joined(group), old):
                parts = zip(group, old.split_with_sizes([each.nbytes for each in group]), strict=True)
                yield from ((each, part) for each, part in parts if not torch.equal(bytes_of(each), part))

    def sharing_memory(self, tensor: Tensor) -> Tensor:
        """Return a watched tensor with the same storage as this one, or this one if there is none."""
        memory = has_storage(tensor) and storage_id(tensor.untyped_storage())
        return next(compress(self._tensors, (each == memory for each, _ in self._storage_versions)), tensor)

    def restore(self) -> bool:
        """Undo the changes, and return whether that was possible."""
        if self.find_change() is None:
            return True
        is_complete = True
        for number, (memory, version) in enumerate(_storage_versions(self._tensors)):
            old_memory, old_version = self._storage_versions[number]
            if memory != old_memory:
                self._tensors[number].data = self._data[number]
            if version != old_version and not self._is_copied[number]:
                is_complete = False
        for data, old in self._changed_data():
            overwrite(data, old.clone().view(data.dtype).view(data.shape))
        for other, state in zip(self._others, self._states, strict=True):
            if not _is_equal(_state(other), state):
                _set_state(other, state)
        self._storage_versions = _storage_versions(self._tensors)
        return is_complete


def versions_of(tensors: Sequence[Tensor]) -> list[int]:
    """Return the version counters, which in-place operations increment. Inference tensors have none, and get 0."""
    try:
        return [*map(version_of, tensors)]
    except RuntimeError:
        return [0 if each.is_inference() else version_of(each) for each in tensors]


def _storage_versions(tensors: Sequence[Tensor]) -> list[tuple[int, int]]:
    """Return each tensor's storage id and version counter."""
    return [*zip(map(storage_id, map(Tensor.untyped_storage, tensors)), versions_of(tensors), strict=True)]


def _joined(tensors: Sequence[Tensor]) -> Tensor:
    """Return a copy of the bytes of tensors with the same dtype and device."""
    if tensors[0].dtype in _COMMON_DTYPES:
        return flat_copy(tensors).view(torch.uint8)
    return torch.cat([*map(bytes_of, tensors)])


def _state(value: Any) -> Any:
    """Return a copy of a generator's state or of a small array. Return None for a large array."""
    if isinstance(value, numpy.ndarray):
        return value.copy() if value.size <= MAX_ELEMENTS else None
    if isinstance(value, torch.Generator):
        return value.get_state().numpy()
    if isinstance(value, numpy.random.Generator):
        return value.bit_generator.state
    return value.getstate() if value is random or isinstance(value, random.Random) else value.get_state(legacy=False)


def _set_state(value: Any, state: Any) -> None:
    """Restore what `_state` returned."""
    if isinstance(value, numpy.ndarray):
        value[...] = state
    elif isinstance(value, torch.Generator):
        value.set_state(torch.from_numpy(state))
    elif isinstance(value, numpy.random.Generator):
        value.bit_generator.state = state
    elif value is random or isinstance(value, random.Random):
        value.setstate(state)
    else:
        value.set_state(state)


def _is_equal(a: Any, b: Any) -> bool:
    if isinstance(a, dict):
        return all(map(_is_equal, a.values(), b.values(), strict=False))
    return bool(a.tobytes() == b.tobytes() if isinstance(a, numpy.ndarray) else a == b)
