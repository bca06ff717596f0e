"""Looks up tensor reads (reads.py) in the log of a checkpoint with format 2.

The keys of that format depend on the Python version, which the checkpoint does not record. This module tries the key of each version.
"""

import ast
import dis
import linecache
from collections.abc import Container, Iterable
from functools import lru_cache
from itertools import islice
from types import CodeType, FrameType
from typing import Final
from zlib import crc32

from grapevine.scripts.runtime.recovery.syntax import nodes_of
from grapevine.scripts.runtime.state.read_keys import module_of, statement_lines

_PREFIX: Final = "#"
_NUM_CALLERS: Final = 8
#: The names of the frames that only Python 3.11 has.
_COMPREHENSIONS: Final = frozenset(("<listcomp>", "<setcomp>", "<dictcomp>"))


def are_legacy(keys: Iterable[str]) -> bool:
    """Return whether the keys of an entry are from format 2."""
    return next(iter(keys), "").startswith(_PREFIX)


def legacy_key(method: str, caller: FrameType, logged: Container[str]) -> str | None:
    """Return the logged key for a call of this method of a tensor, if there is one."""
    path = caller.f_code.co_filename
    line = caller.f_lineno
    stack = _stack(caller)
    versions = _names(stack), _names([each for each in stack if each[1] not in _COMPREHENSIONS])
    for lines in (line,), statement_lines(path, line):
        for names in versions:
            keys = (_key(path, number, method, *names) for number in lines)
            found = {key for key in keys if key in logged}
            if len(found) == 1:
                return found.pop()
    return None


def _stack(frame: FrameType | None) -> list[tuple[str, str]]:
    """Return the module and the name of each frame that Python 3.11 would have, the innermost first."""
    stack: list[tuple[str, str]] = []
    while frame is not None:
        code = frame.f_code
        inlined = _inlined(code.co_filename, code, frame.f_lasti)
        stack += [(module_of(frame), name) for name in (*inlined, code.co_name)]
        frame = None if code.co_name == "<module>" else frame.f_back
    return stack


def _names(stack: list[tuple[str, str]]) -> list[str]:
    """Return the function names that make up a key: the innermost function, and its callers outside Grapevine and torch."""
    outer = [name for module, name in stack[1:] if not module.startswith(("grapevine.", "torch."))]
    return [stack[0][1], *outer][:_NUM_CALLERS]


@lru_cache(maxsize=4096)
def _key(path: str, line: int, *names: str) -> str:
    text = " ".join([*names, linecache.getline(path, line).strip()])
    return f"{_PREFIX}{crc32(text.encode()):x}"


@lru_cache(maxsize=4096)
def _inlined(path: str, code: CodeType, offset: int) -> tuple[str, ...]:
    """Return the names of the comprehensions around an instruction in its own function, the innermost first."""
    line, last_line, column, last_column = next(islice(code.co_positions(), offset // 2, None))
    start = (line or 0, column or 0)
    end = (last_line or 0, last_column or 0)
    is_iterating = dis.opname[code.co_code[offset]] == "FOR_ITER"
    names: list[str] = []
    for node in _scopes(path):
        first, last = _span(node)
        if not first <= start <= end <= last:
            continue
        if isinstance(node, ast.Lambda):
            names.clear()
            continue
        # The first iterable is evaluated outside the comprehension, but iterated inside.
        first, last = _span(node.generators[0].iter)
        if first <= start <= end <= last and not (is_iterating and (first, last) == (start, end)):
            continue
        if not isinstance(node, ast.GeneratorExp):
            names.append(f"<{type(node).__name__.lower()}>")
        elif code.co_name == "<genexpr>":
            names.clear()
    return tuple(reversed(names))


def _span(node: ast.expr) -> tuple[tuple[int, int], tuple[int, int]]:
    return (node.lineno, node.col_offset), (node.end_lineno or 0, node.end_col_offset or 0)


_Scope = ast.ListComp | ast.SetComp | ast.DictComp | ast.GeneratorExp | ast.Lambda


@lru_cache(maxsize=64)
def _scopes(path: str) -> list[_Scope]:
    """Return the expressions of a file that have frames in Python 3.11, outer ones first."""
    return [node for node in nodes_of(path) if isinstance(node, _Scope)]
