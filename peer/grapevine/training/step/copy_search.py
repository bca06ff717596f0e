"""Searches an optimizer for copies of its parameters, such as master weights.

A *role* is a place that has one tensor for each parameter: an entry of their states, a list or a dict in an attribute or in an inner
optimizer, or an attribute of the parameters. The values decide whether a role is a copy, and they do so for all its tensors together,
because a momentum is as zero as a new bias.
"""

import math
from collections import defaultdict
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any, Final, NamedTuple

import torch
from torch import Tensor

#: The search goes through this many attributes and keys.
MAX_DEPTH: Final = 4
#: About this many elements of each tensor are compared.
NUM_SAMPLED: Final = 1024
#: Parameter-free optimizers measure their distance from the initial weights under these names. That distance includes the mixing.
ORIGINS: Final = ("p0", "init_buffer", "init_param")


class Copy(NamedTuple):
    parameter: Tensor
    tensor: Tensor


class Likeness(NamedTuple):
    """The squared norms of some parameters, of the tensors of a role, and of their difference."""

    parameters: float = 0.0
    tensors: float = 0.0
    difference: float = 0.0

    def is_copy(self, *, may_stray: bool) -> bool:
        """With `may_stray`, the tensors need only contain the parameters, as the second sequence of a schedule-free optimizer does."""
        return self.difference < self.parameters / 4 or (may_stray and self.difference < self.tensors)


def parameters_of(optimizer: Any) -> list[Tensor]:
    return [each for group in optimizer.param_groups for each in group["params"]]


def roles_in(optimizer: Any) -> dict[str, list[Copy]]:
    """Return the float tensors of each role with their parameters. They need not be copies."""
    parameters = parameters_of(optimizer)
    by_id, seen = {id(each): each for each in parameters}, set[int]()
    owned, listed = defaultdict[str, list[Copy]](list), defaultdict[str, list[Tensor]](list)

    def visit(value: Any, path: tuple[str, ...], owner: Tensor | None) -> None:
        if isinstance(value, Tensor):
            if owner is None:
                listed[".".join(path)].append(value)
            elif value.is_floating_point() or value.is_complex():
                owned[".".join(path)].append(Copy(owner, value))
        elif id(value) not in seen and len(path) < MAX_DEPTH:
            seen.add(id(value))
            for key, each in _entries(value, is_by_name=owner is None):
                if (parameter := by_id.get(key if isinstance(key, int) else id(key))) is not None:
                    visit(each, path, parameter)
                elif not isinstance(key, Tensor) and key not in ORIGINS:
                    visit(each, (*path, key) if isinstance(key, str) else path, owner)

    visit(optimizer, (), None)
    for each in parameters:
        visit(vars(each), ("parameter",), each)
    return {**{role: in_order(parameters, tensors) for role, tensors in listed.items()}, **owned}


def _entries(value: Any, *, is_by_name: bool) -> Iterable[tuple[Any, Any]]:
    """Return the contents of a container. Their keys are None if they share one role, as in a dict by the names of the parameters."""
    if isinstance(value, Mapping):
        has_names = is_by_name and all(isinstance(k, str) and isinstance(each, Tensor) for k, each in value.items())
        return [(None, each) for each in value.values()] if has_names else [*value.items()]
    if isinstance(value, list | tuple):
        return [(None, each) for each in value if not isinstance(each, int | float | str)]
    return [*vars(value).items()] if hasattr(value, "param_groups") else ()


def in_order(parameters: Sequence[Tensor], tensors: Sequence[Tensor]) -> list[Copy]:
    """Pair a list with all parameters, the trained ones, or those with a low precision. Return [] if none of these has its shapes."""
    trained, shapes = [each for each in parameters if each.requires_grad], [each.shape for each in tensors]
    for chosen in (parameters, trained, *([p for p in each if p.itemsize < 4] for each in (parameters, trained))):
        if [each.shape for each in chosen] == shapes:
            return [*map(Copy, chosen, tensors, strict=False)]
    return []


def likeness(copies: Iterable[Copy]) -> Likeness:
    """Compare a sample of plain tensors with their parameters."""
    sums = []
    for parameter, tensor in copies:
        if tensor.shape != parameter.shape or tensor.is_sparse:
            return Likeness(difference=math.inf)
        if tensor.data_ptr() != parameter.data_ptr():
            own, other = sample(parameter), sample(tensor).to(parameter.device)
            sums.append([each.abs().square() for each in (own, other, other - own)])
    return Likeness(*summed(sums))


def summed(rows: Sequence[Sequence[Tensor]]) -> list[float]:
    """Return the sum of all elements in each column, with one synchronization."""
    sums = [torch.stack([each.sum().real.float() for each in row]).to(rows[0][0].device) for row in rows]
    return torch.stack(sums).sum(0).tolist() if sums else []


def sample(tensor: Tensor) -> Tensor:
    values = tensor.detach().reshape(-1)[:: tensor.numel() // NUM_SAMPLED + 1]
    return values.to(torch.promote_types(values.dtype, torch.float32))


def stand_ins(
    optimizers: Iterable[Any], parameters: Iterable[Tensor], equal: Callable[[Tensor, Tensor], bool]
) -> list[Copy]:
    """Return the parameters of a model for which the optimizers train a copy instead, such as one in float32, each with that copy.

    Copies with equal values must have the order of their parameters.
    """
    trained = {id(each): each for optimizer in optimizers for each in parameters_of(optimizer)}
    left, found = defaultdict[torch.Size, list[Tensor]](list), []
    for each in {id(each): each for each in parameters}.values():
        if trained.pop(id(each), None) is None and each.requires_grad:
            left[each.shape].append(each)
    for tensor in trained.values():
        for number, each in enumerate(candidates := left[tensor.shape]):
            if each.itemsize <= tensor.itemsize and equal(tensor.detach().to(each.dtype), each.detach()):
                found.append(Copy(candidates.pop(number), tensor))
                break
    return found


def have_other_gradients(copies: Iterable[Copy]) -> bool:
    """Return whether a plain gradient is unrelated to that of its copy, so that the two do not belong together."""
    rows = [[sample(each), sample(other).to(each.device)] for each, other in copies if each.shape == other.shape]
    sums = (summed([[a * a, a * b, b * b]]) for a, b in rows)
    return any(2 * ab < math.sqrt(aa * bb) < math.inf for aa, ab, bb in sums)
