"""Computes the fingerprints of weights and inputs (grapevine/calls/fingerprints.py)."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import Final
from zlib import crc32

import torch
from torch import Tensor

from grapevine.calls.fingerprints import TOLERANCE, Fingerprint

#: An input is folded into so many sums. It is a prime, so that another order of the rows gives other sums.
NUM_SUMS: Final = 13
#: So many tensors of the inputs and of the weights count, and so many elements of each weight.
MAX_TENSORS: Final = 12
NUM_ELEMENTS: Final = 3
#: The tolerance for inputs with 16 bits.
HALF_TOLERANCE: Final = 3e-2


def number_of(*values: object) -> int:
    """Return a number that identifies plain values, and is the same in all processes."""
    return crc32(repr(values).encode())


def fingerprint(settings: tuple[float, ...], parameters: Sequence[Tensor], inputs: Sequence[Tensor]) -> Fingerprint:
    with torch.no_grad(), torch._C.DisableTorchFunctionSubclass():
        inputs = _some([each for each in inputs if _is_dense(each)])
        trained = [each for each in parameters if each.requires_grad] or list(parameters)
        samples = [
            _samples(each) for each in _some([each for each in trained if _is_dense(each) and each.is_contiguous()])
        ]
        weights = tuple(torch.cat([each.to(samples[0].device) for each in samples]).tolist()) if samples else ()
        is_half = any(each.is_floating_point() and each.itemsize < 4 for each in inputs)
        return Fingerprint(settings, weights, tuple(map(_sums, inputs)), HALF_TOLERANCE if is_half else TOLERANCE)


def _is_dense(tensor: Tensor) -> bool:
    return tensor.layout is torch.strided and not (
        tensor.is_nested or tensor.is_meta or tensor.is_quantized or tensor.is_complex()
    )


def _some(tensors: list[Tensor]) -> list[Tensor]:
    """Return at most MAX_TENSORS, evenly spread."""
    count = min(len(tensors), MAX_TENSORS)
    return [tensors[number * (len(tensors) - 1) // max(count - 1, 1)] for number in range(count)]


def _samples(parameter: Tensor) -> Tensor:
    return parameter.view(-1)[:: parameter.numel() // NUM_ELEMENTS + 1].float()


def _sums(tensor: Tensor) -> tuple[float, ...]:
    """Return sums over the elements, and their norm, against which rounding errors of the sums are small."""
    flat = tensor.reshape(-1).float()
    end = len(flat) - len(flat) % NUM_SUMS
    sums = flat[:end].view(-1, NUM_SUMS).sum(0)
    sums[: len(flat) - end] += flat[end:]
    return tuple(torch.cat([sums, flat.norm()[None]]).tolist())


def settings_of(groups: Iterable[dict[str, object]]) -> tuple[float, ...]:
    """Return the sum of each number in the parameter groups of an optimizer."""
    sums: dict[str, float] = {}
    for group in groups:
        for name, value in group.items():
            for each in value if isinstance(value, tuple | list) and name != "params" else (value,):
                if isinstance(each, int | float):
                    sums[name] = sums.get(name, 0.0) + each
    return tuple(sums[name] for name in sorted(sums))
