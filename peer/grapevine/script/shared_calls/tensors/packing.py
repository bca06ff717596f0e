"""Turns the results of a call into bytes and back. The bytes describe tensors only, so they can't make another machine run code."""

from __future__ import annotations

import copy
import json
import math
from collections.abc import Collection, Sequence
from functools import lru_cache
from typing import Any, Final, NamedTuple

import torch
from torch import Tensor

from grapevine.protocols.shared_calls.messages import join, split
from grapevine.script.devices.transfers import bytes_of, fetch

#: A result travels with its call, and is logged, if it has at most so many bytes: in training, in an evaluation, and inside an object
#: together with the other ones there. All results of a call have at most the last number.
TRAINING_BYTES: Final = 1 << 18
EVALUATION_BYTES: Final = 1 << 20
OBJECT_BYTES: Final = 1 << 14
CALL_BYTES: Final = 1 << 21
#: A full log keeps the values of tensors with so few elements, such as a loss.
FEW: Final = 16
#: Headers repeat in each step. Those of at most so many bytes are parsed only once.
CACHED_BYTES: Final = 1 << 12


class Packed(NamedTuple):
    """One result of a shard. dim: that of its rows; -1: the shards are added up, each times its weight; -2: it is the same for all shards.
    travels: whether its value travels with the call. value: None if it does not, or if the log has forgotten it."""

    dtype: torch.dtype
    shape: tuple[int, ...]
    requires_grad: bool
    dim: int
    weight: float
    travels: bool
    value: Tensor | None


ADDED: Final = -1
SAME: Final = -2


def describe(tensor: Tensor, *, travels: bool, dim: int = SAME, weight: float = 1.0) -> Packed:
    return Packed(
        tensor.dtype,
        tuple(tensor.shape),
        tensor.requires_grad,
        dim,
        weight,
        travels,
        tensor if travels else None,
    )


def travelling(sizes: Sequence[int], in_objects: Collection[int], *, is_training: bool) -> list[bool]:
    """Return which results travel with their call. sizes: their bytes for the whole batch. in_objects: the numbers of those in objects."""
    limit, left = TRAINING_BYTES if is_training else EVALUATION_BYTES, CALL_BYTES
    are_objects_small = sum(sizes[number] for number in in_objects) <= OBJECT_BYTES
    chosen = []
    for number, size in enumerate(sizes):
        chosen.append(size <= 8 * FEW or (size <= min(limit, left) and (are_objects_small or number not in in_objects)))
        left -= size * chosen[-1]
    return chosen


def on_host(results: Sequence[Packed]) -> list[Packed]:
    """Return the results with their values on the CPU."""
    values = [each.value for each in results if each.value is not None]
    if all(each.is_cpu for each in values):
        return list(results)
    fetched = iter(fetch(values))
    return [each if each.value is None else each._replace(value=next(fetched)) for each in results]


def pack(results: Sequence[Packed], extra: Any = None) -> bytes:
    """Return the bytes of results. extra: further values, as JSON can store them."""
    rows, values = [], ([], [])  # type: list[Any], tuple[list[bytes], list[bytes]]
    for each in on_host(results):
        rows.append([str(each.dtype)[6:], *each[1:6]])
        if each.value is not None:
            values[each.value.numel() > FEW].append(bytes_of(each.value).numpy().tobytes())
    return join([json.dumps([rows, extra]).encode(), *map(b"".join, values)])


def unpack(data: bytes) -> tuple[list[Packed], Any]:
    """Return the arguments of `pack`. Raises ValueError if the bytes are invalid."""
    try:
        header, *values = split(data)
        described, extra = (_read_known_header if len(header) <= CACHED_BYTES else _read_header)(header)
        results, starts = [], [0, 0]
        for each in described:
            dtype, count, value = each.dtype, math.prod(each.shape), None
            if each.travels and (part := int(count > FEW)) < len(values):
                start, starts[part] = starts[part], starts[part] + count * dtype.itemsize
                content = bytearray(values[part][start : starts[part]])
                value = (torch.frombuffer(content, dtype=dtype) if count else torch.empty(0, dtype=dtype)).view(
                    each.shape
                )
            results.append(Packed(*each[:-1], value))
    except (TypeError, AttributeError, RuntimeError, RecursionError):
        raise ValueError("invalid results") from None
    return results, copy.deepcopy(extra) if isinstance(extra, list) else extra


def _read_header(header: bytes) -> tuple[list[Packed], Any]:
    """Return (the results without their values, the further values)."""
    (rows, extra), results = json.loads(header), []
    for name, shape, requires_grad, dim, weight, travels in rows:
        dtype = getattr(torch, name)
        if not isinstance(dtype, torch.dtype) or min(shape, default=0) < 0 or not SAME <= dim < len(shape):
            raise ValueError("invalid results")
        results.append(
            Packed(dtype, tuple(map(int, shape)), bool(requires_grad), int(dim), float(weight), bool(travels), None)
        )
    return results, extra


_read_known_header: Final = lru_cache(maxsize=64)(_read_header)
