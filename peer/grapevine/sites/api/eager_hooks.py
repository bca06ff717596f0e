"""Forward pre-hooks that `torch.compile` never sees, so that they can be removed without another compilation.

Compiled code checks the hooks of each module that it has traced, unless the module had none. So the hooks are absent while the compiler
runs. Afterwards they run wherever the call of a module is not compiled.
"""

from collections.abc import Callable, Iterable
from typing import Any

import torch
from torch import nn
from torch.utils.hooks import RemovableHandle

from grapevine.sites.torch_internals import PRE_HOOKS, around_compilations, never_compile


class EagerHooks:
    """Calls `see` with a module, its positional and its keyword arguments, until `close`."""

    def __init__(self, modules: Iterable[nn.Module], see: Callable[[nn.Module, Any, Any], object]) -> None:
        self._modules, self._see, self._has_run = [*modules], see, set[nn.Module]()
        self._hook = _Hook(torch.compiler.disable(self._run))  # type: ignore[no-untyped-call]
        never_compile(_Hook.__call__)
        self._handles: dict[nn.Module, RemovableHandle] = {}
        self._attach(self._modules)
        self._stop_following = around_compilations(self._detach, self._attach_again)

    def _run(self, module: nn.Module, args: Any, options: Any) -> None:
        self._has_run.add(module)
        self._see(module, args, options)

    def _attach(self, modules: Iterable[nn.Module]) -> None:
        for each in modules:
            if each not in self._handles:
                self._handles[each] = each.register_forward_pre_hook(self._hook, with_kwargs=True)

    def _attach_again(self) -> None:
        """Leave out the modules whose other hooks the compiler may have traced."""
        self._attach(
            each
            for each in self._modules
            if each in self._has_run or all(isinstance(hook, _Hook) for hook in getattr(each, PRE_HOOKS).values())
        )

    def _detach(self) -> None:
        while self._handles:
            self._handles.popitem()[1].remove()

    def keep_only(self, module: nn.Module) -> None:
        if self._modules != [module]:
            self._detach()
            self._modules = [module]
            self._attach(self._modules)

    def close(self) -> None:
        self._stop_following()
        self._detach()


class _Hook:
    """A copy of the model gets one that does nothing."""

    def __init__(self, run: Callable[..., object] | None = None) -> None:
        self._run = run

    def __call__(self, module: nn.Module, args: Any, options: Any = None) -> None:
        """A hook that was removed during the call of its module gets no `options`."""
        # `torch.compiler.reset` forgets the callbacks that hide this hook.
        if not torch.compiler.is_compiling() and self._run is not None:
            self._run(module, args, options)

    def __reduce__(self) -> tuple[Any, ...]:
        return _Hook, ()
