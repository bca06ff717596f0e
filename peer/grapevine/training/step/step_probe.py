"""Tries whether an optimizer's step begins at the parameters, or at a copy that the mixing does not reach.

The updates alone can't show that: with different data, a healthy step also points against the mixing. So a probe shrinks a few weights
when the gradient exists, looks whether the step has kept that change, and removes it. Shrinking stays inside a clipping or a norm limit.
"""

import math
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from typing import Any, Final, NamedTuple
from weakref import WeakKeyDictionary

import torch
from torch import Tensor
from torch.utils.hooks import RemovableHandle

from grapevine.training.step.copy_search import parameters_of

type Counts = tuple[int, int]

#: These steps of an optimizer are probed.
PROBED: Final = (2, 16)
#: A probe changes the largest of the first `WINDOW` elements, in this many parameters.
NUM_PARAMETERS, WINDOW = 8, 4096
#: The fractions by which they shrink. They differ, so that no regular update can look like the return of all of them.
FRACTIONS: Final = (0.4, 0.9, 0.4, 0.9)
#: An element has returned if it keeps less than this fraction of its change, and a probe if that fraction of its elements has.
KEPT, RETURNED = 0.3, 0.75


class _Change(NamedTuple):
    """All but the parameter are on the host, because an optimizer that runs out of memory moves there during its step."""

    parameter: Tensor
    elements: tuple[Tensor, ...]
    before: Tensor
    amount: Tensor


class _Probe:
    """Changes the weights until `remove`.

    Args:
        tensors_of: Returns the plain tensor of a parameter, followed by its known copies.
        turn: Probes with consecutive numbers give each element another fraction.
    """

    @torch.no_grad()
    def __init__(
        self, parameters: Sequence[Tensor], tensors_of: Callable[[Tensor], Sequence[Tensor]], turn: int
    ) -> None:
        self._tensors_of, self._changes = tensors_of, list[_Change]()
        usable = [each for each in parameters if each.is_floating_point() and each.dim()]
        usable = [each for each in usable if each.grad is not None] or usable
        for parameter in sorted(usable, key=Tensor.numel, reverse=True)[:NUM_PARAMETERS]:
            if count := min((weights := tensors_of(parameter)[0]).numel(), len(FRACTIONS)):
                largest = weights.reshape(-1)[:WINDOW].abs().topk(count).indices.cpu()
                elements = torch.unravel_index(largest, weights.shape)
                before = weights[elements].to("cpu", torch.promote_types(weights.dtype, torch.float32))
                shrunk = before * (1 - before.new_tensor(FRACTIONS).roll(turn)[:count])
                self._changes.append(_Change(parameter, elements, before, shrunk.to(weights.dtype) - before))
        self._add(1)

    def _add(self, sign: int) -> None:
        for parameter, elements, _, amount in self._changes:
            for tensor in self._tensors_of(parameter):
                tensor[elements] = (tensor[elements] + sign * amount.to(tensor.device)).to(tensor.dtype)

    @torch.no_grad()
    def count(self) -> Counts:
        """Return how many elements have returned to their former values, and how many were changed."""
        num_returned = num_changed = 0
        for parameter, elements, before, amount in self._changes:
            distance = (self._tensors_of(parameter)[0][elements].cpu() - before).abs()
            num_returned += int((distance < KEPT * amount.abs()).sum())
            num_changed += int(amount.count_nonzero())
        return num_returned, num_changed

    @torch.no_grad()
    def remove(self) -> None:
        self._add(-1)


@dataclass(slots=True)
class _History:
    """The probes of one optimizer.

    Attributes:
        steps: The earliest steps of its remaining probes.
        is_suspect: Whether its last probe was taken back.
        is_repeated: Whether its last step had several gradients.
    """

    steps: Sequence[int] = PROBED
    is_suspect: bool = False
    is_repeated: bool = False


class StepGuard:
    """Probes the first steps of optimizers. All processes that hold the model call its methods.

    An optimizer such as SAM restores the weights after its closure. So a probe that was taken back is repeated at the very beginning of
    the next step, although it can then change one gradient.

    Args:
        tensors_of: See `_Probe`.
        gather: Returns a value of each of these processes.
    """

    def __init__(
        self, tensors_of: Callable[[Tensor], Sequence[Tensor]], gather: Callable[[Counts], Sequence[Counts]]
    ) -> None:
        self._tensors_of, self._gather = tensors_of, gather
        self._histories = WeakKeyDictionary[Any, _History]()
        self._probe: _Probe | None = None
        self._hooks = WeakKeyDictionary[Any, RemovableHandle]()
        self._turn = 0

    def before_step(self, optimizer: Any, num_steps: int, *, is_repeated: bool) -> None:
        """Call this when a gradient exists. `is_repeated` is whether this step has had another one."""
        history = self._histories.setdefault(optimizer, _History())
        was_repeated, history.is_repeated = history.is_repeated, is_repeated
        if is_repeated or was_repeated or optimizer in self._hooks:  # a line search would keep the probe's change
            return
        if history.is_suspect or num_steps + 1 >= min(history.steps, default=math.inf):
            history.steps = history.steps[not history.is_suspect :]
            self._begin(optimizer)

    def _begin(self, optimizer: Any, *_: object) -> None:
        if self._probe is None:  # the `step` of a base class runs the hooks again
            self._turn += 1
            self._probe = _Probe(parameters_of(optimizer), self._tensors_of, self._turn)

    def after_step(self, optimizer: Any) -> bool:
        """Return whether the optimizer has taken back two probes in a row."""
        history = self._histories.setdefault(optimizer, _History())
        if (hook := self._hooks.pop(optimizer, None)) is not None:
            hook.remove()
        was_suspect, history.is_suspect = history.is_suspect, self.cancel()
        if history.is_suspect and not was_suspect:
            begin = torch.compiler.disable(self._begin)  # type: ignore[no-untyped-call]
            with suppress(AttributeError):  # a wrapper may have no hooks
                self._hooks[optimizer] = optimizer.register_step_pre_hook(begin)
        return was_suspect and history.is_suspect

    def cancel(self) -> bool:
        """Remove the current probe. Return True if the optimizer has taken it back."""
        probe, self._probe = self._probe, None
        if probe is None:
            return False
        num_returned, num_changed = map(sum, zip(*self._gather(probe.count()), strict=True))
        if num_changed >= len(FRACTIONS) and num_returned >= RETURNED * num_changed:
            return True
        probe.remove()
        return False

    def close(self) -> None:
        while self._hooks:
            self._hooks.popitem()[1].remove()
