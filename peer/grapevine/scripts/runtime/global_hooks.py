"""Declares and installs the process-wide hooks and callbacks. None of them outlives its `with` block."""

import os
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager, suppress
from functools import partial
from typing import Final, NamedTuple

from torch.nn.modules.module import register_module_parameter_registration_hook
from torch.optim.optimizer import register_optimizer_step_post_hook, register_optimizer_step_pre_hook

from grapevine.scripts.runtime.patch_targets import DEFAULT, EVERY, GOSSIP, JOIN
from grapevine.scripts.runtime.patching import Method, outside_compiler
from grapevine.scripts.system.torch_internals import loaded_compiler


class Hook(NamedTuple):
    """A kind of hook. The first three fields are its row in docs/reference/patches.md."""

    label: str
    used_with: str
    reason: str
    install: Callable[[Method], AbstractContextManager[object]]


def hooked(hook: Hook, callback: Method) -> AbstractContextManager[object]:
    """Install a callback for the duration of a `with` block."""
    return hook.install(callback)


class _Callbacks(list[Method]):
    """Calls the current callbacks, in the order of their installation."""

    def run(self, *_: object) -> None:
        for callback in self.copy():
            callback()

    @contextmanager
    def including(self, callback: Method) -> Iterator[None]:
        self.append(callback)
        try:
            yield
        finally:
            self.remove(callback)


_before_fork, _in_child, _before_compiling = _Callbacks(), _Callbacks(), _Callbacks()
if hasattr(os, "register_at_fork"):  # Python can't unregister these handlers
    os.register_at_fork(before=_before_fork.run, after_in_child=_in_child.run)


def attach_to_compiler() -> bool:
    """Connect `BEFORE_COMPILING` to the compiler, and return whether that was necessary.

    Call this regularly, because the compiler is imported late, and `torch.compiler.reset` removes its callbacks.
    """
    compiler = loaded_compiler()
    if compiler is None or not _before_compiling or _before_compiling.run in compiler.start_callbacks():
        return False
    compiler.on_start(_before_compiling.run)
    return True


@contextmanager
def _compiler_callback(callback: Method) -> Iterator[None]:
    try:
        with _before_compiling.including(callback):
            yield
    finally:
        with suppress(ValueError, ImportError):  # it is not attached
            if not _before_compiling and (compiler := loaded_compiler()):
                compiler.start_callbacks().remove(_before_compiling.run)


def _step_hook(
    register: Callable[[Method], AbstractContextManager[object]], callback: Method
) -> AbstractContextManager[object]:
    return register(outside_compiler(callback))


BEFORE_STEP: Final = Hook(
    "before `Optimizer.step`", EVERY, "to finish the all-reduce", partial(_step_hook, register_optimizer_step_pre_hook)
)
AFTER_STEP: Final = Hook(
    "after `Optimizer.step`",
    EVERY,
    "to count steps, and to save or load the state",
    partial(_step_hook, register_optimizer_step_post_hook),
)
NEW_PARAMETER: Final = Hook(
    "for new parameters",
    f"{JOIN}, {GOSSIP}",
    "to notice new models and frozen weights",
    register_module_parameter_registration_hook,
)
BEFORE_COMPILING: Final = Hook(
    "before `torch.compile` compiles",
    DEFAULT,
    "to all-reduce before compiled code reads a gradient",
    _compiler_callback,
)
BEFORE_FORK: Final = Hook("before a fork", DEFAULT, "to give each worker its own seeds", _before_fork.including)
IN_FORKED_CHILD: Final = Hook(
    "in a forked child", f"{DEFAULT}, `--checkpoint`", "to keep workers out of the cluster", _in_child.including
)

HOOKS: Final = (BEFORE_STEP, AFTER_STEP, NEW_PARAMETER, BEFORE_COMPILING, BEFORE_FORK, IN_FORKED_CHILD)
