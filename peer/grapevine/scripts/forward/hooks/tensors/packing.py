"""Serializes the outputs of a forward pass. The format holds only tensors and JSON, so it can't make another peer run code."""

import json
import marshal
import math
from collections.abc import Collection, Sequence
from functools import lru_cache
from typing import Any, Final, NamedTuple

import torch
from torch import Tensor

from grapevine.scripts.forward.protocol.messages import join, split
from grapevine.sites.core.device_copies import bytes_of, fetch

#: An output up to this size is sent and logged with its forward pass, in training and in evaluation. Larger ones are gathered on demand.
TRAINING_BYTES: Final = 1 << 18
EVALUATION_BYTES: Final = 1 << 20
#: The limit for the total size of the outputs inside objects, such as a key-value cache.
OBJECT_BYTES: Final = 1 << 14
#: The limit for the total size of the outputs that are sent with one forward pass.
CALL_BYTES: Final = 1 << 21
#: When the log is full, it keeps only the values of tensors with at most this many elements, such as a loss.
FEW: Final = 16
#: Headers repeat in every step, so those up to this size are parsed only once.
CACHED_BYTES: Final = 1 << 12


class PackedResult(NamedTuple):
    """One output tensor of a shard, as it is sent and logged.

    Attributes:
        dtype: Its dtype.
        shape: Its shape in this shard.
        requires_grad: Whether it requires a gradient.
        dim: Its batch dimension, `ADDED` if the shards are summed, or `SAME` if it is equal in all shards.
        weight: The shard's weight in that sum.
        is_eager: Whether its values are sent with the forward pass, rather than gathered on demand.
        value: Its values, or None if they are not sent or the log dropped them.
    """

    dtype: torch.dtype
    shape: tuple[int, ...]
    requires_grad: bool
    dim: int
    weight: float
    is_eager: bool
    value: Tensor | None


ADDED: Final = -1
SAME: Final = -2


def describe(tensor: Tensor, *, is_eager: bool, dim: int = SAME, weight: float = 1.0) -> PackedResult:
    """Return a tensor as a `PackedResult`, which includes its values only if `is_eager` is set."""
    return PackedResult(
        tensor.dtype, tuple(tensor.shape), tensor.requires_grad, dim, weight, is_eager, tensor if is_eager else None
    )


def select_eager_outputs(sizes: Sequence[int], in_objects: Collection[int], *, is_training: bool) -> list[bool]:
    """Return for each output whether it is small enough to be sent with its forward pass.

    Args:
        sizes: The size of each output for the full batch, in bytes.
        in_objects: The indices of the outputs that are attributes of objects, such as a key-value cache.
        is_training: Whether the lower limit for training applies.
    """
    limit = TRAINING_BYTES if is_training else EVALUATION_BYTES
    left = CALL_BYTES
    are_objects_small = not in_objects or sum(sizes[number] for number in in_objects) <= OBJECT_BYTES
    chosen = []
    for number, size in enumerate(sizes):
        is_tiny = size <= 8 * FEW
        fits = size <= min(limit, left) and (are_objects_small or number not in in_objects)
        chosen.append(is_tiny or fits)
        if chosen[-1]:
            left -= size
    return chosen


def on_host(results: Sequence[PackedResult]) -> list[PackedResult]:
    """Return the results with their values on the CPU."""
    if not [each for each in results if each.value is not None and not each.value.is_cpu]:
        return list(results)
    fetched = iter(fetch([each.value for each in results if each.value is not None]))
    return [each if each.value is None else each._replace(value=next(fetched)) for each in results]


def pack(results: Sequence[PackedResult], extra: Any = None) -> bytes:
    """Serialize outputs, along with any JSON value in `extra`.

    There are three sections: a JSON header, the small tensors and the large tensors. A full log drops the last one.
    """
    small: list[bytes] = []
    large: list[bytes] = []
    for each in on_host(results):
        if each.value is not None:
            section = large if each.value.numel() > FEW else small
            section.append(bytes_of(each.value).numpy().tobytes())
    rows = ", ".join([_header_row(*each[:-1]) for each in results])
    header = f"[[{rows}], {'null' if extra is None else json.dumps(extra)}]"
    return join([header.encode(), b"".join(small), b"".join(large)])


@lru_cache(maxsize=256, typed=True)
def _header_row(dtype: torch.dtype, *fields: object) -> str:
    return json.dumps([str(dtype).removeprefix("torch."), *fields])


def unpack(data: bytes) -> tuple[list[PackedResult], Any]:
    """Return the outputs and the extra value that `pack` serialized.

    Raises:
        ValueError: If the bytes are invalid.
    """
    try:
        header, *values = split(data)
        described, extra = (_read_known_header if len(header) <= CACHED_BYTES else _read_header)(header)
        results = []
        starts = [0, 0]
        for each in described:
            dtype = each.dtype
            count = math.prod(each.shape)
            value = None
            section = 1 if count > FEW else 0
            if each.is_eager and section < len(values):
                start = starts[section]
                starts[section] += count * dtype.itemsize
                content = bytearray(values[section][start : starts[section]])
                flat = torch.frombuffer(content, dtype=dtype) if count else torch.empty(0, dtype=dtype, device="cpu")
                value = flat.view(each.shape)
            results.append(PackedResult(*each[:-1], value))
    except TypeError, AttributeError, RuntimeError, RecursionError:
        raise ValueError("invalid results") from None
    return results, marshal.loads(marshal.dumps(extra))  # a fast deep copy, because the header is cached


def _read_header(header: bytes) -> tuple[list[PackedResult], Any]:
    """Parse and validate a header. Return the outputs without their values, and the extra value."""
    rows, extra = json.loads(header)
    results = []
    for name, shape, requires_grad, dim, weight, is_eager in rows:
        dtype = getattr(torch, name)
        if not isinstance(dtype, torch.dtype) or min(shape, default=0) < 0 or not SAME <= dim < len(shape):
            raise ValueError("invalid results")
        results.append(
            PackedResult(
                dtype, tuple(map(int, shape)), bool(requires_grad), int(dim), float(weight), bool(is_eager), None
            )
        )
    return results, extra


_read_known_header: Final = lru_cache(maxsize=64)(_read_header)
