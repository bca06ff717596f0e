"""Finds the steps of a training loop through the public hooks of its optimizers."""

from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from functools import partial
from typing import Any, Final

import torch
from torch.optim import Optimizer

#: An optimizer that runs this often without the others is in no inner loop.
MAX_ALONE: Final = 200


class StepHooks:
    """A step ends when each optimizer has run, or with `end_step`. An optimizer that a GradScaler tells to skip its update has not run.

    Nothing calls `end_step` in a loop whose iterations are unknown. If an optimizer runs there in a second iteration before all others
    have run, it becomes the *clock*: each of its runs ends a step.

    Args:
        before_update: Called with an optimizer and its number, when its gradients are final. With a closure, that is after each call.
        after_update: Called after that optimizer.
        after_step: Called after the last optimizer of a step.
        is_ignored: Returns whether the step that an optimizer is about to make without a closure is no training.
        has_gone_on: Returns whether another iteration has begun since the last optimizer, or None if the iterations are known.

    Attributes:
        last_step: The numbers of the optimizers that have run in the last step.
    """

    def __init__(
        self,
        optimizers: Sequence[Optimizer],
        before_update: Callable[[Optimizer, int], object],
        after_update: Callable[[], object],
        after_step: Callable[[], object],
        is_ignored: Callable[[Optimizer], bool],
        has_gone_on: Callable[[], bool | None] = lambda: None,
    ) -> None:
        self._num_optimizers, self._counts = len(optimizers), Counter[int]()
        self._is_ignored, self._counts_step = is_ignored, True
        self._has_gone_on, self.last_step = has_gone_on, frozenset[int]()
        self._clock: int | None = None
        self._depth = 0  # the `step` of a subclass may call that of its base class, which runs the hooks again
        self._before_update, self._after_update, self._after_step = before_update, after_update, after_step
        before, after = map(torch.compiler.disable, (self._before, self._after))  # `optimizer.step` may be compiled
        self._handles = [each.register_step_pre_hook(partial(before, n)) for n, each in enumerate(optimizers)]
        self._handles += [each.register_step_post_hook(partial(after, n)) for n, each in enumerate(optimizers)]

    def end_iteration(self) -> None:
        """Forget an `optimizer.step` that has raised an exception, which the script has caught."""
        self._depth = 0

    @contextmanager
    def paused(self) -> Iterator[None]:
        """Ignore the optimizers inside a block."""
        self._depth += 1
        try:
            yield
        finally:
            self._depth -= 1

    @property
    def is_between_steps(self) -> bool:
        return not self._counts

    def follows_clock(self, number: int) -> bool:
        """Return whether an optimizer may run after the end of its iteration's step."""
        return self._clock not in (None, number)

    def _before(self, number: int, optimizer: Optimizer, args: Any, options: Any) -> Any:
        self._depth += 1
        if self._depth > 1:
            return None
        has_closure = any(map(callable, (options.get("closure"), *args[1:2])))
        self._counts_step = not _is_skipped(optimizer) and (has_closure or not self._is_ignored(optimizer))
        if not self._counts_step:
            return None
        if number in self._counts and (has_gone_on := self._has_gone_on()) is not None:
            self._clock = number if has_gone_on or self._counts[number] >= MAX_ALONE else self._clock
        if callable(closure := options.get("closure")):
            return args, {**options, "closure": partial(self._run_closure, closure, optimizer, number)}
        if len(args) > 1 and callable(args[1]):
            return (args[0], partial(self._run_closure, args[1], optimizer, number), *args[2:]), options
        self._before_update(optimizer, number)
        return None

    def _run_closure(self, closure: Callable[[], object], optimizer: Optimizer, number: int) -> object:
        try:
            loss = closure()
        except BaseException:
            self._depth = 0  # the script may catch it, for instance to skip a batch that is too large
            raise
        self._before_update(optimizer, number)
        return loss

    def _after(self, number: int, optimizer: Optimizer, *_: object) -> None:
        self._depth -= 1
        if self._depth or not self._counts_step:
            return
        self._after_update()
        self._counts[number] += 1
        if len(self._counts) == self._num_optimizers or number == self._clock:
            self.end_step()

    def end_step(self) -> None:
        self.last_step = frozenset(self._counts)
        self._counts.clear()
        self._after_step()

    def close(self) -> None:
        while self._handles:
            self._handles.pop().remove()


def _is_skipped(optimizer: Optimizer) -> bool:
    """Return whether a GradScaler has told a fused optimizer about an overflow."""
    return bool(getattr(optimizer, "found_inf", False))
