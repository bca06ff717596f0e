"""Decides whether a file belongs to the user or to a library, and inspects the user's modules and functions."""

import inspect
import os
import tokenize
from annotationlib import Format
from collections.abc import Callable
from contextlib import suppress
from functools import cache, lru_cache
from importlib.util import find_spec
from pathlib import PurePath
from types import CodeType, LazyImportType, ModuleType
from typing import Any, Final, Literal

OWN_FOLDER: Final = os.path.dirname(os.path.dirname(__file__)) + os.sep
_STANDARD_LIBRARY: Final = ("<frozen ", os.path.dirname(tokenize.__file__) + os.sep)
_TORCH: Final = os.path.dirname(getattr(find_spec("torch"), "origin", "torch/")) + os.sep
_INSTALLED: Final = frozenset(("site-packages", "dist-packages"))
#: The member of a class that evaluates its annotations. It is a function, but no method.
ANNOTATE: Final = "__annotate_func__"


@lru_cache(maxsize=65_536)  # more than the modules of a process, which each checkpoint looks up in turn
def origin_of(path: str) -> Literal["grapevine", "package", "python", "string", "user"]:
    """Return to whom a file or a folder belongs. Code without a file, as from `exec` or a prompt, has the origin "string"."""
    path += os.sep
    if path.startswith(OWN_FOLDER):
        return "grapevine"
    if path.startswith(_TORCH) or not _INSTALLED.isdisjoint(PurePath(path).parts):
        return "package"
    if path.startswith(_STANDARD_LIBRARY):
        return "python"
    return "string" if path.startswith("<") else "user"


def is_user_file(path: str) -> bool:
    """Return whether a file belongs to the user, and not to Python, an installed package or Grapevine."""
    return origin_of(path) == "user"


def is_user_code(path: str) -> bool:
    """Like `is_user_file`, but also true for code without a file, which the user may have typed."""
    return origin_of(path) in ("user", "string")


def globals_of(module: object) -> dict[str, Any]:
    """Return the variables of an entry of `sys.modules`. This avoids `getattr`, which would trigger the imports of a lazy module."""
    return object.__getattribute__(module, "__dict__") if issubclass(type(module), ModuleType) else {}


def file_of_module(module: object) -> str | None:
    return globals_of(module).get("__file__")


def signature_of(function: Callable[..., object], *, follow_wrapped: bool = True) -> inspect.Signature:
    """Return a signature without evaluating its annotations, whose names may exist only for type checkers."""
    return inspect.signature(function, follow_wrapped=follow_wrapped, annotation_format=Format.STRING)


def global_value(scope: dict[str, Any], name: str) -> Any:
    """Return a global variable as code would read it, which completes a `lazy import`. An import that fails stays lazy."""
    if type(value := scope[name]) is LazyImportType:
        with suppress(Exception):  # the code may never reach the name
            scope[name] = value = value.resolve()
    return value


@cache
def names_in(code: CodeType) -> frozenset[str]:
    """Return the global and attribute names that a code object uses, including its nested functions."""
    return frozenset(code.co_names).union(*(names_in(inner) for inner in code.co_consts if isinstance(inner, CodeType)))
