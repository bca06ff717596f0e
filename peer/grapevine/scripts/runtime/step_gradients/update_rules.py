"""Finds the update rule of an optimizer: the function inside `step` that changes the weights, given only `.grad` and the optimizer state.

Wrappers, subclasses and hooks that clip gradients or add noise all run before this function."""

import inspect
from collections.abc import Callable
from contextlib import ExitStack
from functools import partial
from types import CellType
from typing import Any

from torch.optim import LBFGS, Optimizer

from grapevine.scripts.runtime.patching import Method, patched
from grapevine.training.step.weight_copies import KNOWN_MODULES


class UpdateRules:
    """Intercepts the calls of update rules.

    Args:
        intercept: Called instead of a rule, with the rule, the optimizer, and the arguments of `step`.
        trusts_all: Whether the innermost `step` of an unknown optimizer counts as its update rule (`--trust-optimizer`).
    """

    def __init__(self, intercept: Callable[..., Any], *, trusts_all: bool) -> None:
        self._intercept = intercept
        self.trusts_all = trusts_all
        self._intercepted: set[Method] = set()
        self._patches = ExitStack()

    def find(self, optimizer: Optimizer) -> Method | None:
        """Return the update rule that an optimizer has or inherits, and intercept it from now on. Return None if it has no known one."""
        if isinstance(optimizer, LBFGS):  # its step evaluates the loss
            return None
        bases = [each for each in type(optimizer).__mro__ if each is not Optimizer and "step" in vars(each)]
        rules = {base: inspect.unwrap(vars(base)["step"]) for base in bases}
        for base, rule in rules.items():
            if rule in self._intercepted or rule.__module__.startswith(KNOWN_MODULES):
                return self.trust(base)
        if self.trusts_all and bases and not _wrapped_by(optimizer):
            # An inherited `step` has torch's decorator only in the subclass.
            return self.trust(next(base for base in bases if rules[base] is rules[bases[-1]]))
        return None

    def trust(self, owner: type[Optimizer]) -> Method | None:
        """Intercept the `step` of a class as an update rule, and return this rule. Return None if it has no decorator."""
        rule: Method = inspect.unwrap(owner.step)
        if rule not in self._intercepted:
            if (cell := _cell_of(rule, owner.step)) is None:
                return None
            self._patches.enter_context(patched(cell, "cell_contents", lambda old: partial(self._intercept, old)))
            self._intercepted.add(rule)
        return rule

    def is_whole_step(self, optimizer: Optimizer) -> bool:
        """Return whether the `step` of this optimizer is nothing but a known update rule."""
        return self.find(optimizer) is inspect.unwrap(type(optimizer).step)

    def inner_optimizers(self, optimizer: Optimizer, depth: int = 4) -> list[Optimizer]:
        """Return the optimizers with a known rule that this one may call: itself, or those that it wraps."""
        if self.find(optimizer) is not None:
            return [optimizer]
        if not depth:
            return []
        return [inner for each in _wrapped_by(optimizer) for inner in self.inner_optimizers(each, depth - 1)]

    def close(self) -> None:
        """Stop intercepting."""
        self._patches.close()
        self._intercepted.clear()


def _wrapped_by(optimizer: Optimizer) -> list[Optimizer]:
    members: list[object] = []
    for value in vars(optimizer).values():
        members += value if isinstance(value, list | tuple) else [value]
    return list(dict.fromkeys(each for each in members if isinstance(each, Optimizer)))


def _cell_of(rule: Method, step: Method) -> CellType | None:
    """Return the variable through which the innermost decorator of `step` calls the rule.

    Replacing the method of the class would miss the references that subclasses and learning-rate schedulers have taken earlier."""
    decorator = inspect.unwrap(step, stop=lambda each: vars(each).get("__wrapped__") is rule)
    return next((cell for cell in getattr(decorator, "__closure__", None) or () if cell == CellType(rule)), None)
