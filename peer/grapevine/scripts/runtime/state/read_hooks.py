"""Intercepts the values that a script reads from tensors, as with `item()`."""

import sys
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from functools import partial, wraps
from types import FrameType
from typing import Any, Final, Protocol

import numpy
import torch
from torch import Tensor
from torch.compiler import is_dynamo_compiling

from grapevine.scripts.runtime.patching import Method, calling_frame, patched
from grapevine.scripts.runtime.state.read_keys import OPTIMIZER, module_of
from grapevine.scripts.runtime.state.scope import join_scope
from grapevine.scripts.system.torch_internals import LoaderIterator

METHODS: Final = ("item", "tolist", "numpy", "__bool__", "__float__", "__int__", "__index__", "__repr__")
#: These are methods, and also functions of torch.
FUNCTIONS: Final = ("equal", "allclose", "is_nonzero")
#: These modules read many values in each step, which never reach the script.
UNLOGGED_MODULES: Final = ("grapevine.", OPTIMIZER)
#: Results of other types, such as a tracer's symbols, are not concrete values.
PLAIN: Final = (int, float, complex, str, list, numpy.ndarray)


class ReadObserver(Protocol):
    def see(self, name: str, value: Any, caller: FrameType) -> Any:
        """Return the value that the script receives from the tensor method `name`, whose local result is `value`."""


@contextmanager
def seen_reads(current: Callable[[], ReadObserver | None]) -> Iterator[None]:
    """Pass all reads inside a `with` block to the object that `current` returns, if any."""
    is_busy = False  # these methods call each other
    unlogged_files = set[str | None]()  # those of `UNLOGGED_MODULES`

    def replace(name: str, method: Method) -> Method:
        @wraps(method)
        def new(*args: Any, **options: Any) -> Any:
            nonlocal is_busy
            if name in METHODS and not is_dynamo_compiling():  # a shortcut, since Adam reads one value per parameter
                outer = sys._getframe(1).f_back  # the caller of the patch's wrapper
                if is_busy or outer is None or outer.f_code.co_filename in unlogged_files:
                    return method(*args, **options)
            if torch.compiler.is_compiling():  # it no longer knows torch's own functions
                return (getattr(torch.ops.aten, name) if name in FUNCTIONS and args else method)(*args, **options)
            if module_of(caller := calling_frame()).startswith(UNLOGGED_MODULES):
                unlogged_files.add(caller.f_globals.get("__file__"))
                return method(*args, **options)
            if is_busy or (reads := current()) is None:
                return method(*args, **options)
            if (scope := join_scope()) is not None and args and scope.is_unrelated_weight(args[0]):
                return method(*args, **options)
            is_busy = True
            while caller.f_back is not None and module_of(caller) == Tensor.__format__.__module__:
                caller = caller.f_back
            try:
                return reads.see(name, method(*args, **options), caller)
            finally:
                is_busy = False

        return new

    def unseen(load: Method) -> Method:
        """Wrap a loader method so that tensor reads inside it are not intercepted. Datasets make many, and they are never logged."""

        def new(iterator: Any) -> Any:
            nonlocal is_busy
            if torch.compiler.is_compiling() or is_busy or current() is None:
                return load(iterator)
            is_busy = True
            try:
                return load(iterator)
            finally:
                is_busy = False

        return new

    with ExitStack() as patches:
        patches.enter_context(patched(LoaderIterator, "__next__", unseen))
        for name in (*METHODS, *FUNCTIONS):
            patches.enter_context(patched(Tensor, name, partial(replace, name)))
        for name in FUNCTIONS:
            patches.enter_context(patched(torch, name, partial(replace, name)))
        yield
