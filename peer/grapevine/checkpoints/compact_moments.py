"""Shrinks the optimizer state that a joining gossip peer copies. With Adam, a snapshot then has 5 instead of 12 bytes per parameter.

The momentum restarts from zero: it covers only about ten steps, so it is outdated after a long copy. Adam's second moment is needed, or the
first steps would be far too large. It is rounded to a power of two, which changes the step of an element by at most 23 %.
"""

import math
from collections.abc import Callable, Mapping
from typing import Any, Final

import torch
from torch import Tensor

from grapevine.checkpoints.packing import pieces_of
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
        exponents, position = torch.empty(value.numel(), dtype=torch.uint8, device="cpu"), 0
        for piece in pieces_of(value):
            values = torch.empty(piece.shape, dtype=torch.float32, device="cpu").copy_(piece).view(-1)
            if not 0 <= values.min() <= values.max() < 2.0**127:  # rounding must not hide invalid values
                return value
            bits = values.view(torch.int32).add_(1 << (_MANTISSA_BITS - 1)).bitwise_right_shift_(_MANTISSA_BITS)
            exponents[position : (position := position + len(bits))] = bits
        return {"exponents": exponents.view(value.shape)}

    if (script := _script_state(optimizer)) is None:
        return _convert(optimizer, shrink)
    return {**optimizer, "state": pack_tree(_convert_script(script, shrink))}


def expand(optimizer: Mapping[str, Tree], max_bytes: int) -> Tree:
    """Return a loadable state from the result of `compact`. Raises BadSnapshot if it is invalid, or its zeros exceed `max_bytes`."""
    moments: list[Any] = []

    def make_room(name: str, value: Any) -> Any:
        nonlocal max_bytes
        moments.append(value)
        match value:
            case {"zeros": shape}:
                if (max_bytes := max_bytes - 4 * math.prod(torch.Size(shape))) < 0 or min(shape, default=0) < 0:
                    raise ValueError
            case {"exponents": exponents}:
                shape = exponents.shape
            case _:
                return value
        zeros = torch.zeros((), dtype=torch.float32, device="cpu").expand(shape)
        return zeros if script is not None else zeros.clone(memory_format=torch.contiguous_format)

    def fill(name: str, out: Any) -> None:
        match next(remaining):
            case {"exponents": exponents}:
                out.view(torch.int32).copy_(exponents).bitwise_left_shift_(_MANTISSA_BITS)

    # The moments are computed in their final place, which for a script is inside its packed state.
    try:
        remaining = iter(moments)
        if (script := _script_state(optimizer)) is None:
            _convert(expanded := _convert(optimizer, make_room), fill)
        else:
            expanded = {**optimizer, "state": pack_tree(_convert_script(script, make_room))}
            _convert_script(_script_state(expanded), fill)
    except ValueError, TypeError, AttributeError, RuntimeError:
        raise BadSnapshot("is truncated or damaged") from None
    return expanded


def _script_state(optimizer: Mapping[str, Tree]) -> Tree:
    """Return views of the packed state of a script, or None for a task."""
    packed = optimizer.get("state")
    return unpack_tree(packed.numpy().data, copy=False) if isinstance(packed, Tensor) else None


def _convert_script(script: Tree, change: Callable[[str, Any], Any]) -> Tree:
    """Convert only a script's optimizers. Its other parts, such as variables, must stay exact."""
    return {name: _convert(part, change) if name == "optimizers" else part for name, part in script.items()}


def _convert(tree: Tree, change: Callable[[str, Any], Any]) -> Tree:
    if isinstance(tree, Mapping):
        return {
            key: change(key, each) if key in FIRST + SECOND else _convert(each, change) for key, each in tree.items()
        }
    return [_convert(each, change) for each in tree] if isinstance(tree, list) else tree
