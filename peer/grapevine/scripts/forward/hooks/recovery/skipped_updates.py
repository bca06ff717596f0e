"""Skips the computation of optimizer steps during a fast-forward, whose weights are replaced at its end anyway."""

import weakref
from collections.abc import Callable
from contextlib import ExitStack
from typing import Any

from torch.optim import Optimizer

from grapevine.scripts.forward.hooks.reduction.placeholders import GradientPlaceholders
from grapevine.sites.core.optimizers import parameters_of
from grapevine.training.torch_internals import step_post_hooks, step_pre_hooks

Arguments = tuple[tuple[Any, ...], dict[str, Any]]


class SkippedUpdates:
    """Hides the gradients during `optimizer.step()`, because optimizers skip parameters without a gradient.

    The first step of each optimizer runs normally, because it creates the optimizer state.
    """

    def __init__(self, placeholders: GradientPlaceholders) -> None:
        self._placeholders = placeholders
        self._hidden = ExitStack()
        self._stepped = weakref.WeakSet[Optimizer]()

    def before_step(self, optimizer: Optimizer, args: tuple[Any, ...], options: dict[str, Any]) -> Arguments | None:
        """Hide the gradients. Return new arguments for the step if it has a closure, as in Lightning."""
        if step_pre_hooks(optimizer) or step_post_hooks(optimizer):  # they may read the gradients
            return None
        # A hand-written update rule may require gradients.
        is_builtin = type(optimizer).step.__module__.startswith("torch.optim.")
        if not (optimizer.state or (is_builtin and optimizer in self._stepped)):
            self._stepped.add(optimizer)
        elif is_builtin and options.get("closure") is not None:
            return args, options | {"closure": self._hiding_after(optimizer, options["closure"])}
        elif is_builtin and len(args) == 2 and args[1] is not None:
            return (args[0], self._hiding_after(optimizer, args[1])), options
        elif not any(map(callable, (*args[1:], *options.values()))):
            self._hidden.enter_context(self._placeholders.hidden(parameters_of(optimizer)))
        return None

    def after_step(self) -> None:
        """Restore the gradients."""
        self._hidden.close()

    def _hiding_after(self, optimizer: Optimizer, closure: Callable[[], Any]) -> Callable[[], Any]:
        """Wrap a closure so that the gradients are visible while it runs, and hidden afterwards."""

        def new() -> Any:
            self._hidden.close()
            loss = closure()
            self._hidden.enter_context(self._placeholders.hidden(parameters_of(optimizer)))
            return loss

        return new
