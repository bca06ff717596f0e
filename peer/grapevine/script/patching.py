"""Temporarily patches torch, so that users' scripts and training loops need no changes."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from typing import Any

import torch
from torch import Tensor

from grapevine.system.torch_internals import CLIPPING

Method = Callable[..., Any]


@contextmanager
def patched(owner: Any, name: str, make: Callable[[Method], Method]) -> Iterator[None]:
    """Replace a method of a class, or a function of a module, inside a `with` block.

    Args:
        make: Takes the original function and returns its replacement.
    """
    old = getattr(owner, name)
    setattr(owner, name, make(old))
    try:
        yield
    finally:
        setattr(owner, name, old)


@contextmanager
def before_clipping(prepare: Callable[[Sequence[Tensor]], object]) -> Iterator[None]:
    """Call `prepare` before each function of torch that clips gradients or computes their norm, inside a `with` block.

    Args:
        prepare: Gets the tensors with which the script calls the function. These are parameters or gradients.
    """
    is_busy = False  # torch's functions call each other

    def replace(function: Method) -> Method:
        def new(*args: Any, **options: Any) -> Any:
            nonlocal is_busy
            if is_busy:
                return function(*args, **options)
            is_busy = True
            try:
                args, options = _with_list(args, options)
                prepare(args[0] if args else next(iter(options.values())))
                return function(*args, **options)
            finally:
                is_busy = False

        return new

    with ExitStack() as replaced:
        for name in CLIPPING:
            replaced.enter_context(replaced_code(name, replace))
        yield


@contextmanager
def replaced_code(name: str, replace: Callable[[Method], Method]) -> Iterator[None]:
    """Replace the code of one of torch's functions for clipping.

    The function object stays the same. So the change also affects libraries that imported the function earlier."""
    cell = CLIPPING[name]
    old = cell.cell_contents
    cell.cell_contents = replace(old)
    try:
        yield
    finally:
        cell.cell_contents = old


def _with_list(args: tuple[Any, ...], options: dict[str, Any]) -> tuple[tuple[Any, ...], dict[str, Any]]:
    """Return the same arguments with a list of tensors instead of a generator, because two functions read them."""
    if args:
        return (_as_list(args[0]), *args[1:]), options
    name = "parameters" if "parameters" in options else "tensors"
    return (), {name: _as_list(options[name]), **{key: value for key, value in options.items() if key != name}}


def _as_list(tensors: Any) -> Any:
    # torch warns about an empty generator
    return [tensors] if isinstance(tensors, Tensor) else list(tensors) or tensors


def outside_compiler(hook: Method) -> Method:
    """Return a hook that `torch.compile` calls instead of tracing it. It does not import the compiler."""

    def new(*args: Any, **options: Any) -> Any:
        return (torch.compiler.disable(hook) if torch.compiler.is_compiling() else hook)(*args, **options)  # type: ignore[no-untyped-call]

    return new
