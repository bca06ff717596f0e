"""Shrinks the optimizer state that a joining gossip peer copies. With Adam, a snapshot then has 5 instead of 12 bytes per parameter.

The momentum restarts from zero: it covers only about ten steps, so it is outdated after a long copy. Adam's second moment is needed, or the
first steps would be far too large. It is rounded to a power of two, which changes the step of an element by at most 23 %.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping
from typing import Any, Final

import torch
from torch import Tensor

from grapevine.checkpoints.snapshot import BadSnapshot, Tree, pack_tree, unpack_tree

#: The names of the moments in the optimizers of torch.
FIRST: Final = ("exp_avg", "momentum_buffer")
SECOND: Final = ("exp_avg_sq", "max_exp_avg_sq")
_MANTISSA_BITS: Final = 23


def compact(optimizer: Mapping[str, Tree]) -> Tree:
    """Return the `optimizer` of a snapshot with smaller float32 moments. The argument does not change. Raises BadSnapshot."""

    def shrink(name: str, value: Any) -> Any:
        if type(value) is not Tensor or value.dtype is not torch.float32 or not value.numel():
            return value
        if name in FIRST:
            return {"zeros": [*value.shape]}
        if not 0 <= value.min() <= value.max() < 2.0**127:  # rounding must not hide invalid values
            return value
        bits = value.to("cpu", copy=True).view(torch.int32).add_(1 << (_MANTISSA_BITS - 1))
        return {"exponents": bits.bitwise_right_shift_(_MANTISSA_BITS).to(torch.uint8)}

    return _convert(optimizer, shrink)


def expand(optimizer: Mapping[str, Tree], max_bytes: int) -> Tree:
    """Return a loadable state from the result of `compact`. Raises BadSnapshot if it is invalid, or its zeros exceed `max_bytes`."""

    def grow(name: str, value: Any) -> Any:
        nonlocal max_bytes
        match value:
            case {"zeros": shape}:
                if (max_bytes := max_bytes - 4 * math.prod(torch.Size(shape))) < 0:
                    raise ValueError
                return torch.zeros(shape, dtype=torch.float32)
            case {"exponents": exponents}:
                return exponents.int().bitwise_left_shift_(_MANTISSA_BITS).view(torch.float32)
        return value

    try:
        return _convert(optimizer, grow)
    except (ValueError, TypeError, AttributeError, RuntimeError):
        raise BadSnapshot("is truncated or damaged") from None


def _convert(optimizer: Mapping[str, Tree], change: Callable[[str, Any], Any]) -> Tree:
    def visit(tree: Tree) -> Tree:
        if isinstance(tree, Mapping):
            return {key: change(key, each) if key in FIRST + SECOND else visit(each) for key, each in tree.items()}
        return [*map(visit, tree)] if isinstance(tree, list) else tree

    if not isinstance(packed := optimizer.get("state"), Tensor):
        return visit(optimizer)
    script = unpack_tree(packed.numpy().tobytes())  # its other parts, such as variables, must stay exact
    parts = {name: visit(part) if name == "optimizers" else part for name, part in script.items()}
    return {**optimizer, "state": pack_tree(parts)}
