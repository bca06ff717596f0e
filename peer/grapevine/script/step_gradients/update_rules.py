"""Finds the update rule of an optimizer: the function inside `step` that changes the weights, given only `.grad` and the optimizer state.

Wrappers, subclasses and hooks that clip gradients or add noise all run before this function."""

from __future__ import annotations

import inspect
from collections.abc import Callable
from contextlib import ExitStack
from functools import partial
from types import CellType
from typing import Any, Final

from torch.optim import LBFGS, Optimizer

from grapevine.script.patching import Method, patched

#: The optimizers in these modules add no noise.
KNOWN_MODULES: Final = ("torch.optim.", "transformers.optimization")


class UpdateRules:
    """Intercepts the calls of update rules.

    Args:
        intercept: Called instead of a rule, with the rule, the optimizer, and the arguments of `step`.
        trusts_all: Whether the whole `step` of any optimizer counts as its update rule (`--trust-optimizer`).
    """

    def __init__(self, intercept: Callable[..., Any], *, trusts_all: bool) -> None:
        self._intercept = intercept
        self._trusts_all = trusts_all
        self._intercepted: set[Method] = set()
        self._patches = ExitStack()

    def find(self, optimizer: Optimizer) -> Method | None:
        """Return the update rule that an optimizer has or inherits, and intercept it from now on. Return None if it has no known one."""
        if isinstance(optimizer, LBFGS):  # its step evaluates the loss
            return None
        for base in type(optimizer).__mro__:
            if base is Optimizer or (step := vars(base).get("step")) is None:
                continue
            rule: Method = inspect.unwrap(step)
            if rule in self._intercepted:
                return rule
            is_known = self._trusts_all or rule.__module__.startswith(KNOWN_MODULES)
            if is_known and (cell := _cell_of(rule, step)) is not None:
                self._patches.enter_context(patched(cell, "cell_contents", lambda old: partial(self._intercept, old)))
                self._intercepted.add(rule)
                return rule
        return None

    def is_whole_step(self, optimizer: Optimizer) -> bool:
        """Return whether the `step` of this optimizer is nothing but a known update rule."""
        return self.find(optimizer) is inspect.unwrap(type(optimizer).step)

    def inner_optimizers(self, optimizer: Optimizer, depth: int = 4) -> list[Optimizer]:
        """Return the optimizers with a known rule that this one may call: itself, or those that it wraps."""
        if self.find(optimizer) is not None:
            return [optimizer]
        if not depth:
            return []
        members: list[object] = []
        for value in vars(optimizer).values():
            members += value if isinstance(value, list | tuple) else [value]
        wrapped = dict.fromkeys(each for each in members if isinstance(each, Optimizer))
        return [inner for each in wrapped for inner in self.inner_optimizers(each, depth - 1)]

    def close(self) -> None:
        """Stop intercepting."""
        self._patches.close()
        self._intercepted.clear()


def _cell_of(rule: Method, step: Method) -> CellType | None:
    """Return the variable through which the innermost decorator of `step` calls the rule.

    Replacing the method of the class would miss the references that subclasses and learning-rate schedulers have taken earlier."""
    decorator = inspect.unwrap(step, stop=lambda each: vars(each).get("__wrapped__") is rule)
    return next((cell for cell in getattr(decorator, "__closure__", None) or () if cell == CellType(rule)), None)
