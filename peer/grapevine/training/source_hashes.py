"""Hashes the source files of a task, so that peers notice different code without sending any.

A hash covers the syntax tree. So it ignores comments, docstrings, line ends and formatting.
"""

from __future__ import annotations

import ast
import hashlib
import os
import sys
import warnings
from collections.abc import Iterator
from pathlib import Path
from typing import Final

from grapevine.members.records import MAX_SOURCES
from grapevine.system.user_code import file_of_module, is_user_file

#: A larger file holds data, and is compared line by line.
MAX_PARSED_BYTES: Final = 1 << 20


def source_hashes(task: type, *, is_private: bool) -> dict[int, str]:
    """Return the values for `Member.sources`, each with its file for messages. The last one covers all files that get none of their own.

    Args:
        is_private: Whether to leave out all strings and numbers. A partner could otherwise guess one, and confirm it with the hash.
    """
    hashes = [
        (name, _hash(code), _shown(path))
        for name, path in _files(task)
        if (code := _code(path, is_private)) is not None
    ]
    if len(hashes) > MAX_SOURCES:
        names, codes, shown = zip(*hashes[MAX_SOURCES - 1 :], strict=True)
        hashes[MAX_SOURCES - 1 :] = [
            (" ".join(names), _hash(repr(codes)), f"{shown[0]} or one of {len(shown) - 1} more files")
        ]
    return {_hash(name) << 32 | code: shown for name, code, shown in hashes}


def _files(task: type) -> Iterator[tuple[str, Path]]:
    """Yield the module of the task, and then the user's loaded modules in its folder or the current one. Each has a portable name."""
    if not (own := file_of_module(sys.modules.get(task.__module__))) or task.__module__.startswith("grapevine."):
        return
    yield "", Path(own)
    folders = Path(own).absolute().parents[task.__module__.count(".")], Path.cwd()
    for name, module in sorted(sys.modules.copy().items()):
        file = file_of_module(module)
        if not file or file == own or name.startswith(("__", "grapevine")) or not is_user_file(file):
            continue
        if any(map(Path(file).is_relative_to, folders)):
            yield name, Path(file)


def _code(path: Path, is_private: bool) -> str | None:
    """Return the code in a file as a canonical text, or None if it can't be compared."""
    try:
        content = path.read_bytes() if path.suffix == ".py" else None
        if content is None or len(content) > MAX_PARSED_BYTES:
            return None if content is None or is_private else repr(content.splitlines())
        with warnings.catch_warnings(action="ignore"):  # the import has shown them
            return " ".join(_words(ast.parse(content), is_private))
    except (OSError, SyntaxError, ValueError):  # it has changed since its import
        return None


def _words(tree: ast.AST, is_private: bool) -> Iterator[str]:
    """Unlike `ast.dump`, leave out empty fields, which differ between versions of Python."""
    stack: list[object] = [tree]
    while stack:
        match node := stack.pop():
            case ast.Expr(value=ast.Constant(value=str())):
                pass
            case ast.Constant():
                is_hidden = is_private and not isinstance(node.value, bool | None)
                yield "literal" if is_hidden else ascii(node.value)
            case ast.AST():
                yield type(node).__name__
                stack += ")", *(each for field in ast.iter_fields(node) if field[1] not in (None, []) for each in field)
            case list():
                stack += "]", *node
            case _:
                yield str(node)


def _hash(text: str) -> int:
    return int.from_bytes(hashlib.blake2s(text.encode(), digest_size=4).digest())


def _shown(path: Path) -> str:
    return os.path.relpath(path) if path.is_relative_to(Path.cwd()) else str(path)
