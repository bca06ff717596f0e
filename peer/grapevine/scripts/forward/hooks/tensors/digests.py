"""Computes fingerprints of weights and inputs, which peers compare to detect divergence (scripts/forward/protocol/fingerprints.py)."""

from collections import defaultdict
from collections.abc import Callable, Iterable, Sequence
from functools import lru_cache, partial
from itertools import chain
from operator import add
from typing import Any, Final
from zlib import crc32

import torch
from torch import Tensor

from grapevine.scripts.forward.hooks.tensors.subclasses import is_dense
from grapevine.scripts.forward.protocol.fingerprints import TOLERANCE, Fingerprint
from grapevine.scripts.runtime.patching import unpatched
from grapevine.sites.core.device_copies import start_fetch
from grapevine.system.torch_internals import as_plain_tensors

#: An input is summarized by this many sums. It is a prime, so that reordering the samples changes the sums.
NUM_SUMS: Final = 13
#: A fingerprint covers at most MAX_TENSORS inputs and as many parameters, and NUM_ELEMENTS elements of each parameter.
MAX_TENSORS: Final = 12
NUM_ELEMENTS: Final = 3
#: The tolerance for half-precision inputs.
HALF_TOLERANCE: Final = 3e-2

_to_list: Final = unpatched(Tensor, "tolist")


def number_of(*values: object) -> int:
    """Return a hash of plain values that is the same in all processes."""
    return crc32(repr(values).encode())


def fingerprint(settings: tuple[float, ...], parameters: Sequence[Tensor], inputs: Sequence[Tensor]) -> Fingerprint:
    """Return a short summary of the optimizer settings, weights and inputs. This synchronizes each device once."""
    return start_fingerprint(settings, parameters, inputs)()


def start_fingerprint(
    settings: tuple[float, ...], parameters: Sequence[Tensor], inputs: Sequence[Tensor]
) -> Callable[[], Fingerprint]:
    """Launch the kernels of `fingerprint`, and return a function that waits for its result."""
    with torch.no_grad(), as_plain_tensors():
        inputs = _evenly_spaced(_dense(inputs))
        trained = [each for each in parameters if each.requires_grad] or list(parameters)
        samples = _few_elements(_dense(_evenly_spaced(trained))) if trained else []
        is_half = any(each.is_floating_point() and each.itemsize < 4 for each in inputs)
        build = partial(_from_values, settings, len(samples), HALF_TOLERANCE if is_half else TOLERANCE)
        return start_fetch([*samples, *chain.from_iterable(map(_sums, inputs))], build)


def _from_values(settings: tuple[float, ...], num_weights: int, tolerance: float, tensors: list[Tensor]) -> Fingerprint:
    values = [_to_list(each) if type(each) is Tensor else each.tolist() for each in tensors]
    weights, sums = values[:num_weights], values[num_weights:]
    return Fingerprint(
        settings,
        tuple(map(float, chain.from_iterable(weights))),
        tuple(map(_folded, sums[::3], sums[1::3], sums[2::3], strict=False)),
        tolerance,
    )


def _dense(tensors: Sequence[Tensor]) -> list[Tensor]:
    return [each for each in tensors if is_dense(each) and not each.dtype.is_complex]


def _evenly_spaced(tensors: list[Tensor]) -> list[Tensor]:
    """Return at most `MAX_TENSORS` of the tensors, evenly spaced."""
    last = len(tensors) - 1
    if last < MAX_TENSORS:
        return tensors
    return [tensors[number * last // (MAX_TENSORS - 1)] for number in range(MAX_TENSORS)]


def _few_elements(parameters: Sequence[Tensor]) -> list[Tensor]:
    """Return a few elements along the longest dimension of each parameter. The choice does not depend on the memory format."""
    return [each.as_strided(*_sample_layout(each.shape, each.stride())) for each in parameters]


@lru_cache(1024)
def _sample_layout(shape: torch.Size, strides: tuple[int, ...]) -> tuple[tuple[int], tuple[int]]:
    """Return the shape and the stride of the view that has these elements."""
    if shape.numel() < 2:
        return (shape.numel(),), (1,)
    size = max(shape)
    step = size // NUM_ELEMENTS + 1
    return (-(-size // step),), (step * strides[shape.index(size)],)


def _sums(tensor: Tensor) -> tuple[Tensor, Tensor, Tensor]:
    """Return `NUM_SUMS` strided sums, the leftover elements, and the norm, which gives the scale for the sums' rounding errors."""
    flat = tensor.reshape(-1).float()
    (size,) = flat.shape
    rows, rest = flat.split_with_sizes([size - size % NUM_SUMS, size % NUM_SUMS])
    return rows.view(-1, NUM_SUMS).sum(0), rest, torch.linalg.vector_norm(flat)


def _folded(sums: Sequence[float], rest: Sequence[float], norm: Any) -> tuple[float, ...]:
    """Add the leftover elements to the sums, and append the norm."""
    return *map(add, sums, rest, strict=False), *sums[len(rest) :], norm


def settings_of(groups: Iterable[dict[str, object]]) -> tuple[float, ...]:
    """Return each numeric hyperparameter of an optimizer, summed over its parameter groups and ordered by name."""
    sums = defaultdict[str, float](float)
    for group in groups:
        for name, value in group.items():
            if isinstance(value, int | float):
                sums[name] += value
            elif name != "params" and isinstance(value, tuple | list):
                for each in value:
                    if isinstance(each, int | float):
                        sums[name] += each
    return tuple([float(sums[name]) for name in sorted(sums)])
