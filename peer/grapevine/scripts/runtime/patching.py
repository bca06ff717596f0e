"""The registry of patches, with which users' scripts and training loops need no changes.

Each target (patch_targets.py) gets one wrapper, which calls a chain of handlers. When the last handler is removed, the original returns. If
another library has wrapped the function meanwhile, or the program holds a reference to it, the wrapper only passes calls through.
"""

import inspect
import os
import sys
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, ExitStack, contextmanager
from functools import partial, update_wrapper
from multiprocessing.reduction import ForkingPickler
from pkgutil import resolve_name
from types import BuiltinFunctionType, CellType, FrameType, FunctionType, MethodType, ModuleType
from typing import Any, Final
from weakref import WeakValueDictionary

import torch
from torch import Tensor

from grapevine.scripts.runtime.patch_targets import check_declared
from grapevine.scripts.system.torch_internals import CLIPPING, build_function_tables

Method = Callable[..., Any]

_ABSENT: Final = object()
#: By the id of the owner and the attribute's name. A patch lives as long as its wrapper.
_patches: Final[WeakValueDictionary[tuple[int, str], _Patch]] = WeakValueDictionary()


@contextmanager
def patched(owner: Any, name: str, make: Callable[[Method], Method]) -> Iterator[None]:
    """Add a handler to a method of a class, or a function of a module, inside a `with` block.

    The newest handler runs first. Blocks can end in any order.

    Args:
        make: Takes the next handler or the original function, and returns the handler. It is called again if an older handler is removed.

    Raises:
        LookupError: If the target is not declared.
    """
    check_declared(owner, name)
    patch = _patches.get((id(owner), name))
    # Another library's function may never call an earlier wrapper, so it gets a new one.
    if patch is None or not (patch.handlers or getattr(owner, name) in (patch.wrapper, patch.original)):
        patch = _patches[id(owner), name] = _Patch(owner, name)
    key = object()
    patch.add(key, make)
    try:
        yield
    finally:
        patch.remove(key)


@contextmanager
def replaced_value(owner: Any, name: str, value: object) -> Iterator[None]:
    """Set an attribute inside a `with` block. If the program assigns it meanwhile, that value stays."""
    check_declared(owner, name)
    before = _stored(owner, name)
    setattr(owner, name, value)
    try:
        yield
    finally:
        _restore(owner, name, value, before)


def unpatched(owner: Any, name: str) -> Method:
    """Return a function as it is without Grapevine's handlers."""
    patch = _patches.get((id(owner), name))
    function: Method = getattr(owner, name)
    return patch.original if patch is not None and (patch.handlers or function is patch.wrapper) else function


class Suspension:
    """A reusable context manager in which a patched method skips its handler, in all threads.

    It only saves time: use it where the handler would pass each call through. It has no effect on a method with several handlers.
    """

    def __init__(self, owner: type, name: str) -> None:
        self._key = id(owner), name
        self._is_enabled = True
        self._suspended: _Patch | None = None

    def __enter__(self) -> None:
        patch = _patches.get(self._key)
        if self._is_enabled and patch is not None and len(patch.handlers) == 1:
            self._suspended = patch
            patch.call = patch.original

    def __exit__(self, *_: object) -> None:
        if (patch := self._suspended) is not None:
            self._suspended = None
            if patch.handlers:
                patch.call = [*patch.handlers.values()][-1][1]

    def disable(self) -> None:
        """Restore the handler, and never skip it again."""
        self._is_enabled = False
        self.__exit__()


def calling_frame() -> FrameType:
    """In a handler, return the frame that called it, not counting the wrapper. Without such a frame, return the outermost one."""
    frame = sys._getframe(1)
    frame = frame.f_back or frame
    while frame.f_globals is globals() and frame.f_back is not None:
        frame = frame.f_back
    return frame


def picklable_originals() -> AbstractContextManager[None]:
    """Let `multiprocessing` pickle the originals inside a `with` block. Pickle refuses a function whose name leads to another object."""
    before = getattr(ForkingPickler, "reducer_override", lambda *_: NotImplemented)

    def reducer_override(pickler: object, value: object) -> Any:
        if type(value) in (FunctionType, BuiltinFunctionType):
            for reference in _patches.valuerefs():
                if (patch := reference()) is not None and patch.original is value and patch.public_name:
                    return resolve_name, (patch.public_name,)
        return before(pickler, value)

    return replaced_value(ForkingPickler, "reducer_override", reducer_override)


class _Patch:
    """The wrapper of one target, and its handlers.

    Attributes:
        handlers: The `make` function and the handler of each open `patched` block, the oldest first.
        call: The newest handler, or the original.
        public_name: The target as "module:name", or "" for a closure cell.
    """

    def __init__(self, owner: Any, name: str) -> None:
        self._owner, self._name = owner, name
        self._before = _stored(owner, name)
        self._installation = ExitStack()
        self.original: Method = getattr(owner, name)
        self.call = self.original
        self.handlers: dict[object, tuple[Callable[[Method], Method], Method]] = {}
        self.public_name = f"{owner.__name__}:{name}" if isinstance(owner, ModuleType) else ""
        if isinstance(owner, type):
            self.public_name = f"{owner.__module__}:{owner.__qualname__}.{name}"
        self.wrapper = self._wrap_function() if isinstance(owner, ModuleType | CellType) else self._wrap_method()

    def add(self, key: object, make: Callable[[Method], Method]) -> None:
        self.handlers[key] = make, make(self.call)
        self._forward_to(self.handlers[key][1])
        if len(self.handlers) == 1:
            self._install()

    def remove(self, key: object) -> None:
        position = [*self.handlers].index(key)
        del self.handlers[key]
        call = self.original
        for index, (other, (make, handler)) in enumerate(self.handlers.items()):
            call = handler if index < position else make(call)
            self.handlers[other] = make, call
        self._forward_to(call)
        if not self.handlers:
            self._installation.close()

    def _forward_to(self, call: Method) -> None:
        self.call = call
        if isinstance(self.wrapper, _FunctionWrapper):
            self.wrapper.__setstate__((call, (), {}, vars(self.wrapper)))

    def _install(self) -> None:
        """Put the wrapper in place, and into the tables that know the original by its identity."""
        if self._owner in (torch, Tensor):
            build_function_tables()
        undo = self._installation.callback
        for supported in (os.supports_dir_fd, os.supports_effective_ids, os.supports_fd, os.supports_follow_symlinks):
            if self._owner is os and self.original in supported:
                supported.add(self.wrapper)
                undo(supported.discard, self.wrapper)
        value = staticmethod(self.wrapper) if _is_static(self._owner, self._name) else self.wrapper
        setattr(self._owner, self._name, value)
        undo(_restore, self._owner, self._name, value, self._before)

    def _wrap_function(self) -> Method:
        wrapper = _FunctionWrapper(self.original)
        update_wrapper(wrapper, self.original, updated=())
        wrapper.patch = self
        return wrapper

    def _wrap_method(self) -> Method:
        """Return a plain function, because torch's compilers accept nothing else as a method."""

        def wrapper(*args: Any, **options: Any) -> Any:
            return self.call(*args, **options)

        update_wrapper(wrapper, self.original)
        wrapper.__module__, wrapper.__qualname__ = self.public_name.split(":")
        wrapper.__name__ = self._name
        # `torch.compile` limits the recompilations of each code object.
        wrapper.__code__ = wrapper.__code__.replace(co_name=self._name, co_qualname=wrapper.__qualname__)
        return wrapper


class _FunctionWrapper(partial[Any]):
    """Stands in for a function of a module. As a `partial`, it adds no frame to the call stack."""

    __slots__ = ("patch",)  # scans of the script's variables must not reach the handlers
    patch: _Patch

    def __get__(self, instance: object, owner: type | None = None) -> Any:
        """Bind like the original: a built-in function in a class does not become a method."""
        is_bound = instance is not None and isinstance(self.patch.original, FunctionType)
        return MethodType(self, instance) if is_bound else self

    def __getattr__(self, name: str) -> Any:
        return getattr(self.patch.original, name)

    def __reduce__(self) -> tuple[Any, ...]:
        return resolve_name, (self.patch.public_name,)

    def __repr__(self) -> str:
        return repr(self.patch.original)


def _is_static(owner: object, name: str) -> bool:
    return isinstance(owner, type) and isinstance(
        inspect.getattr_static(owner, name), staticmethod | BuiltinFunctionType
    )


def _stored(owner: object, name: str) -> object:
    """Return an attribute as its owner stores it, or `_ABSENT` if it is inherited."""
    return owner.cell_contents if isinstance(owner, CellType) else vars(owner).get(name, _ABSENT)


def _restore(owner: object, name: str, own: object, before: object) -> None:
    if _stored(owner, name) is not own:
        return
    if before is _ABSENT:
        delattr(owner, name)
    else:
        setattr(owner, name, before)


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


def replaced_code(name: str, replace: Callable[[Method], Method]) -> AbstractContextManager[None]:
    """Replace the code of one of torch's functions for clipping.

    The function object stays the same. So the change also affects libraries that imported the function earlier."""
    return patched(CLIPPING[name], "cell_contents", replace)


def _with_list(args: tuple[Any, ...], options: dict[str, Any]) -> tuple[tuple[Any, ...], dict[str, Any]]:
    """Return the same arguments with a list of tensors instead of a generator, because two functions read them."""
    if args:
        return (as_list(args[0]), *args[1:]), options
    name = "parameters" if "parameters" in options else "tensors"
    return (), {name: as_list(options[name]), **{key: value for key, value in options.items() if key != name}}


def as_list(tensors: Any) -> Any:
    # torch warns about an empty generator
    return [tensors] if isinstance(tensors, Tensor) else list(tensors) or tensors


def outside_compiler(hook: Method) -> Method:
    """Return a hook that `torch.compile` calls instead of tracing it. It does not import the compiler."""

    def new(*args: Any, **options: Any) -> Any:
        return (torch.compiler.disable(hook) if torch.compiler.is_compiling() else hook)(*args, **options)  # type: ignore[no-untyped-call]

    return new
