"""Takes snapshots of tensors, arrays and random generators, to detect and undo changes."""

from __future__ import annotations

import random
from collections import defaultdict
from collections.abc import Sequence
from typing import Any, Final

import numpy
import torch
from torch import Tensor, nn

from grapevine.script.devices.transfers import bytes_of, overwrite
from grapevine.system.torch_internals import has_storage, storage_id, version_of

#: Tensors and arrays up to this many elements are copied. For larger or trainable tensors, the check intercepts the writing operators.
MAX_ELEMENTS: Final = 1 << 16
KINDS: Final = (Tensor, numpy.ndarray, random.Random, numpy.random.RandomState, numpy.random.Generator, torch.Generator)


class ContentSnapshot:
    """A snapshot of the data in tensors, arrays and generators. For large or trainable tensors, it only has the storage and the version.

    Args:
        values: Instances of `KINDS`, or the modules `random` and `numpy.random`.
    """

    def __init__(self, values: Sequence[Any]) -> None:
        self._tensors = [each for each in values if isinstance(each, Tensor) and has_storage(each)]
        self._data = [each.data for each in self._tensors]  # an assignment to `.data` has no operator and no version
        self._storage_versions = [*map(_storage_version, self._tensors)]
        self._small = defaultdict[torch.device, list[Tensor]](list)
        for each, data in zip(self._tensors, self._data, strict=True):
            if _is_copied(each):
                self._small[each.device].append(data)
        self._bytes = [*map(_joined, self._small.values())]
        self._others = [each for each in values if not isinstance(each, Tensor | random.SystemRandom)]
        self._states = [*map(_state, self._others)]

    def has_changed(self) -> bool:
        """Return whether anything differs from the snapshot. This synchronizes each device that has small tensors once."""
        return (
            [*map(_storage_version, self._tensors)] != self._storage_versions
            or not all(map(torch.equal, map(_joined, self._small.values()), self._bytes))
            or not all(map(_is_equal, map(_state, self._others), self._states))
        )

    def restore(self) -> bool:
        """Undo the changes, and return whether that was possible."""
        if not self.has_changed():
            return True
        is_complete = True
        for tensor, data, (memory, version) in zip(self._tensors, self._data, self._storage_versions, strict=True):
            if _storage_version(tensor)[0] != memory:
                tensor.data = data
            if not _is_copied(tensor) and _storage_version(tensor)[1] != version:
                is_complete = False
        for tensors, old in zip(self._small.values(), self._bytes, strict=True):
            for each, part in zip(tensors, old.split_with_sizes([each.nbytes for each in tensors]), strict=True):
                if not torch.equal(bytes_of(each), part):
                    overwrite(each, part.clone().view(each.dtype).view(each.shape))
        for other, state in zip(self._others, self._states, strict=True):
            if not _is_equal(_state(other), state):
                _set_state(other, state)
        self._storage_versions = [*map(_storage_version, self._tensors)]
        return is_complete


def _is_copied(tensor: Tensor) -> bool:
    """Return whether the snapshot includes this tensor's values."""
    is_plain = type(tensor) is Tensor or (type(tensor) is nn.Parameter and not tensor.requires_grad)
    return (
        is_plain
        and 0 < tensor.numel() <= MAX_ELEMENTS
        and not (tensor.is_nested or tensor.is_meta or tensor.is_quantized)
    )


def _storage_version(tensor: Tensor) -> tuple[int, int]:
    """Return a tensor's storage id and version counter."""
    return storage_id(tensor.untyped_storage()), 0 if tensor.is_inference() else version_of(tensor)


def _joined(tensors: Sequence[Tensor]) -> Tensor:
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
        return all(map(_is_equal, a.values(), b.values()))
    return bool(a.tobytes() == b.tobytes() if isinstance(a, numpy.ndarray) else a == b)
