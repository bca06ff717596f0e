"""Measures differences between tensors, and how much of them rounding can explain.

The summation order of a kernel depends on the shape, and a deep model amplifies the resulting errors. The shardability check
measures this amplification: it repeats a forward pass with a random rounding error after each summation (Monte Carlo arithmetic).
"""

import math
from typing import Final

import torch
from torch import Tensor

#: The relative error of a long sum in float32, and of the operands of TF32. A GPU can use TF32 for only some shapes.
FLOAT32, TF32 = 2.0**-16, 2.0**-11
#: The relative error of bitsandbytes, which quantizes a column to int8 unless it has an outlier in the batch.
INT8: Final = 2.0**-6
#: Tensors are compared in chunks of about this many elements, to save memory.
CHUNK_ELEMENTS: Final = 1 << 18
#: A count that comes from comparisons of floats can be off by one. Its error is relative to at least this number.
SMALL_COUNT: Final = 20.0
#: A gradient is summarized by this many sums. It is a prime, so that the rows of a matrix don't cancel each other.
NUM_SUMS: Final = 251


def roundoff_of(operator: str, result: Tensor) -> float:
    """Return the relative error of the sums in a result."""
    if operator.startswith("int8"):
        return INT8
    may_be_tf32 = result.dtype is torch.float32 and not result.is_cpu
    return max(torch.finfo(result.dtype).eps / 2, TF32 if may_be_tf32 else FLOAT32)


def jitter(result: Tensor, roundoff: float) -> None:
    """Add a random relative error of at most `roundoff` to each element, in place."""
    for chunk in _chunks(result):
        chunk.addcmul_(chunk, torch.rand_like(chunk).sub_(0.5), value=2 * roundoff)


def _chunks(tensor: Tensor) -> tuple[Tensor, ...]:
    """Split a large tensor into at most 16 views, to keep temporary tensors small."""
    if tensor.numel() <= CHUNK_ELEMENTS:
        return (tensor,)
    count = min(-(-tensor.numel() // CHUNK_ELEMENTS), 16)
    return tensor.chunk(count, next((dim for dim, size in enumerate(tensor.shape) if size >= count), 0))


def error_of(found: Tensor, expected: Tensor, scale: float = 0.0) -> float:
    """Return the distance between two tensors, relative to the norm of `expected` or to `scale`, whichever is larger.

    For integer tensors, return the fraction of elements that differ. Return infinity if the tensors are not comparable.
    """
    if found.shape != expected.shape:
        return math.inf
    if torch.equal(found, expected):
        return 0.0
    if not (expected.is_floating_point() or expected.is_complex()):
        if expected.dim():
            return float((found != expected).sum()) / max(expected.numel(), SMALL_COUNT)
        return abs(float(found) - float(expected)) / max(abs(float(expected)), SMALL_COUNT)
    norms = []
    dtype = torch.promote_types(expected.dtype, torch.float32)
    for a, b in zip(_chunks(found), _chunks(expected), strict=True):
        is_mask = (a == b) & (b.abs() >= 1e4)  # masks make logits very small or infinite
        a = a.masked_fill(is_mask, 0).to(dtype)
        b = b.masked_fill(is_mask, 0).to(dtype)
        norms.append(torch.stack([(a - b).norm(), b.norm()]))
    distance, norm = torch.stack(norms).norm(dim=0).tolist()
    error: float = distance / max(norm, scale, 1e-30)
    return math.inf if math.isnan(error) else error


def folded(gradient: Tensor) -> Tensor:
    """Summarize a gradient as `NUM_SUMS` strided sums, so that comparing gradients needs little memory."""
    flat = gradient.reshape(-1)
    rest = len(flat) % NUM_SUMS
    sums = flat[rest:].view(-1, NUM_SUMS).sum(0, dtype=torch.float32)
    sums[:rest] += flat[:rest]
    return sums
