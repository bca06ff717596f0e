"""Decides whether a file belongs to the user, or to a library."""

import os
import tokenize
from functools import lru_cache
from importlib.util import find_spec
from pathlib import PurePath
from typing import Final, Literal

OWN_FOLDER: Final = os.path.dirname(os.path.dirname(__file__)) + os.sep
_STANDARD_LIBRARY: Final = ("<frozen ", os.path.dirname(tokenize.__file__) + os.sep)
_TORCH: Final = os.path.dirname(getattr(find_spec("torch"), "origin", "torch/")) + os.sep
_INSTALLED: Final = frozenset(("site-packages", "dist-packages"))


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


def file_of_module(module: object) -> str | None:
    """Return a module's `__file__`. This avoids `getattr`, which would trigger the imports of a lazy module."""
    try:
        file: str | None = object.__getattribute__(module, "__dict__").get("__file__")
    except AttributeError:
        return None
    return file
