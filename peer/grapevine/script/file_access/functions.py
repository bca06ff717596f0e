"""Lists and patches the functions with which a script reads and writes files. Each file guard patches some of these groups."""

from __future__ import annotations

import builtins
import glob
import inspect
import io
import os
import shutil
import tempfile
from collections.abc import Callable, Iterator, Mapping
from contextlib import ExitStack, contextmanager, suppress
from functools import wraps
from types import ModuleType
from typing import Any, Final, TypeAlias

import safetensors.torch
import torch

from grapevine.script.patching import Method, patched

Functions: TypeAlias = tuple[tuple[ModuleType, str], ...]

SAVE_TORCH: Final[Functions] = ((torch, "save"),)
SAVE: Final[Functions] = (*SAVE_TORCH, (safetensors.torch, "save_file"))
LOAD: Final[Functions] = ((torch, "load"), (safetensors.torch, "load_file"), (safetensors, "safe_open"))
#: A program can import `save_file` and `load_file` before it joins. They call these two functions.
INNER_SAVE: Final[Functions] = ((safetensors.torch, "serialize_file"),)
INNER_LOAD: Final[Functions] = ((safetensors.torch, "safe_open"),)
OPEN: Final[Functions] = ((io, "open"), (builtins, "open"))
OPEN_DESCRIPTOR: Final[Functions] = ((os, "open"),)
METADATA: Final[Functions] = tuple((os, name) for name in ("stat", "chmod", "utime", "listxattr") if hasattr(os, name))
EXISTENCE: Final[Functions] = ((os, "lstat"), (os, "access"))
LIST: Final[Functions] = ((os, "listdir"), (os, "scandir"))
MOVE: Final[Functions] = ((os, "replace"), (os, "rename"))
DELETE: Final[Functions] = ((os, "remove"), (os, "unlink"), (shutil, "rmtree"))
DELETE_FOLDER: Final[Functions] = ((os, "rmdir"),)
LINK: Final[Functions] = ((os, "symlink"),)
MAKE_FOLDER: Final[Functions] = ((os, "mkdir"),)
MAKE_TEMPORARY_FOLDER: Final[Functions] = ((tempfile, "mkdtemp"),)

#: The parameter names of the save functions of torch and safetensors: first the content, then the path.
SAVE_ARGUMENTS: Final = ("obj", "tensors", "f", "filename")
#: A file counts as text if there is no null byte within this many leading bytes.
TEXT_BYTES: Final = 1 << 16


def is_binary(path: Any) -> bool:
    """Return whether this is a readable file that is not text."""
    if os.path.isfile(path):
        with suppress(OSError), io.FileIO(path) as file:
            return b"\0" in file.read(TEXT_BYTES)
    return False


@contextmanager
def replaced(wrappers: Mapping[Functions, Callable[[Method], Method]]) -> Iterator[None]:
    """Patch groups of functions inside a `with` block. Each group's wrapper takes an original function and returns its replacement."""
    with ExitStack() as stack:
        for functions, wrap in wrappers.items():
            for module, name in functions:
                stack.enter_context(patched(module, name, wrap))
        yield


@contextmanager
def patchable_glob() -> Iterator[None]:
    """Let `Path.glob` call the current functions of `os` inside a `with` block. Python 3.13 binds them at import."""

    def look_up(old: Method) -> Method:
        return lambda *args, **options: getattr(os, old.__name__)(*args, **options)

    globber = getattr(glob, "_StringGlobber", None)
    with ExitStack() as stack:
        for name in ("scandir", "lstat"):
            if inspect.isbuiltin(getattr(globber, name, None)):
                stack.enter_context(patched(globber, name, look_up))
        yield


def by_position(function: Method, *names: str) -> Method:
    """Wrap a function so that it receives the named arguments positionally, even if the caller passes keywords."""

    @wraps(function)
    def new(*args: Any, **options: Any) -> Any:
        first = [options.pop(name) for name in names if name in options]
        return function(*args, *first, **options)

    return new
