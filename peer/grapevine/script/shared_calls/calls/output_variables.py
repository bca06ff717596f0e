"""Finds out whether the script can read the large outputs of a forward pass after an optimizer step.

The source code shows that the variables of `logits = model(x)` are assigned again before their next use. Reference counts show that
nothing else leads to the outputs. In any doubt, the outputs count as readable.
"""

from __future__ import annotations

import ast
import inspect
import linecache
import re
import sys
import weakref
from collections.abc import Container, Iterable, Iterator, Sequence
from functools import lru_cache
from itertools import islice
from types import CodeType, FunctionType, MethodType, ModuleType
from typing import Any, Final

from torch import Tensor

from grapevine.script.recovery.syntax import nodes_of
from grapevine.script.shared_calls.calls.lazy_result import LazyResult
from grapevine.script.shared_calls.tensors.trees import MAX_DEPTH, PLAIN
from grapevine.script.user_code import origin_of

_FUNCTIONS: Final = (ast.FunctionDef, ast.AsyncFunctionDef, ast.Lambda)
_RUN_LATER: Final = (*_FUNCTIONS, ast.GeneratorExp)
#: With these, code can read a variable without naming it.
_LOCAL_REFLECTION: Final = frozenset({"locals", "eval", "exec", "breakpoint", "f_locals", "set_trace"})
_GLOBAL_REFLECTION: Final = _LOCAL_REFLECTION | {"globals", "f_globals", "sys.modules"}
#: With these, a file can read the variables of another one.
_OUTSIDE_REFLECTION: Final = re.compile(r"f_locals|f_globals|(?:import |from |[\[(][\"'])__main__")
#: The reference count of an object in one variable, including the argument of `sys.getrefcount`.
_ONE_VARIABLE: Final = 2


class OutputVariables:
    """The variables to which the script is about to assign the result of the current forward pass. It keeps no output alive."""

    def __init__(self, result: Any) -> None:
        frame: Any = inspect.currentframe()
        while origin_of(frame.f_code.co_filename) == "grapevine" and frame.f_back:
            frame = frame.f_back
        self._frame = id(frame), frame.f_code
        self._names: list[str] = []
        self._values: list[tuple[weakref.ref[Any], dict[int, int]]] = []
        target = _target(frame.f_code.co_filename, frame.f_code, frame.f_lasti)
        self._line = target.lineno if target else 0
        pairs = [(target, result)]
        if isinstance(target, ast.Tuple) and type(result) is tuple and len(target.elts) == len(result):
            pairs = [*zip(target.elts, result, strict=True)]
        for variable, value in pairs:
            if isinstance(variable, ast.Name) and type(value).__weakrefoffset__:
                counts = _reference_counts(value)
                if counts or type(value) is LazyResult:
                    self._names.append(variable.id)
                    self._values.append((weakref.ref(value), counts))

    def are_dead(self, outputs: Sequence[weakref.ref[Any]]) -> bool:
        """Return whether the script can't read these outputs after the statement that it is running."""
        unknown = {id(each()) for each in outputs}
        for value, counts in self._values:
            if sys.getrefcount(value()) != _ONE_VARIABLE or _reference_counts(value(), counts) != counts:
                return False
            unknown -= {id(value()), *counts}
        if unknown or _has_debugger():
            return False
        frame = inspect.currentframe()
        while frame is not None and (id(frame), frame.f_code) != self._frame:
            frame = frame.f_back
        if frame is None:
            return False
        path, scope = frame.f_code.co_filename, frame.f_globals
        is_function = frame.f_code.co_flags & inspect.CO_OPTIMIZED
        if not is_function and (scope.get("__name__"), scope.get("__file__")) != ("__main__", path):
            return False  # the importer of a module, or the next cell of a notebook, can read its variables
        is_unused = all(_is_dead(path, name, self._line, frame.f_lineno) for name in self._names)
        return is_unused and not _has_outside_reflection(path, len(sys.modules))


def _has_debugger() -> bool:
    """Return whether a debugger is attached. The C tracer of `coverage` is not a function, so it does not count."""
    monitoring = getattr(sys, "monitoring", None)  # since Python 3.12
    is_monitored = monitoring is not None and monitoring.get_tool(monitoring.DEBUGGER_ID) is not None
    return is_monitored or isinstance(sys.gettrace(), FunctionType | MethodType) or "pydevd" in sys.modules


def _reference_counts(value: Any, known: Container[int] | None = None, depth: int = 0) -> dict[int, int]:
    """Return by id the reference counts of the lazy outputs inside a value, and of the containers on the way to them.

    With `known`, only these ids are searched, because the script may have added anything to the value.
    """
    if isinstance(value, (Tensor, type, *PLAIN)) or depth > MAX_DEPTH:
        return {}
    children: Iterable[Any]
    if isinstance(value, dict):
        children = value.values()
    else:
        children = value if isinstance(value, list | tuple) else getattr(value, "__dict__", {}).values()
    counts: dict[int, int] = {}
    for child in children:
        if known is None or id(child) in known:
            inner = _reference_counts(child, known, depth + 1)
            if inner or type(child) is LazyResult:
                counts |= {id(child): sys.getrefcount(child), **inner}
    return counts


@lru_cache(256)
def _target(path: str, code: CodeType, offset: int) -> ast.expr | None:
    """Return the target to which the result of the call at this bytecode offset is assigned directly."""
    _, line, _, column = next(islice(code.co_positions(), offset // 2, None))
    for node in nodes_of(path) if origin_of(path) == "user" else ():
        match node:
            case ast.Assign([target], ast.Call() as call) if (call.end_lineno, call.end_col_offset) == (line, column):
                return target
    return None


@lru_cache(256)
def _is_dead(path: str, name: str, assigned: int, current: int) -> bool:
    """Return whether a variable keeps its value from the line `assigned` to the line `current`, and that value is never read afterwards."""
    nodes = nodes_of(path)
    if not nodes or assigned >= current:
        return False
    scope = [nodes[0], *(each for each in nodes if isinstance(each, _FUNCTIONS) and _has_line(each, assigned))][-1]
    reflection = _GLOBAL_REFLECTION if scope is nodes[0] else _LOCAL_REFLECTION
    if not reflection.isdisjoint(map(_used_name, nodes)):
        return False
    uses: set[ast.AST] = set()
    harmless: set[ast.AST] = set()
    num_stores = 0
    for node in ast.walk(scope):
        if isinstance(node, ast.Global | ast.Nonlocal) and name in node.names:
            return False
        if isinstance(node, ast.AugAssign) and getattr(node.target, "id", "") == name:
            uses.add(node)
        elif isinstance(node, ast.Name) and node.id == name:
            if isinstance(node.ctx, ast.Load):
                uses.add(node)
            elif assigned <= node.lineno <= current:
                num_stores += 1
        elif isinstance(node, _FUNCTIONS) and node is not scope and any(each.arg == name for each in node.args.args):
            harmless.update(set(ast.walk(node)) - set(ast.walk(node.args)))
        for block in (getattr(node, "body", None), getattr(node, "orelse", None)):
            if isinstance(block, list):
                harmless.update(_after_assignment(block, name, current))
    return num_stores == 1 and uses <= harmless


@lru_cache(16)
def _has_outside_reflection(script: str, num_modules: int) -> bool:
    """Return whether one of the user's imported files may read the variables of a calling frame or of the main module.

    The arguments are only the key of the cache, so that the files are searched again after an import.
    """
    paths = [vars(each).get("__file__") for each in [*sys.modules.values()] if type(each) is ModuleType]
    own = (path for path in paths if isinstance(path, str) and path.endswith(".py") and origin_of(path) == "user")
    return any(_OUTSIDE_REFLECTION.search("".join(linecache.getlines(path))) for path in own)


def _used_name(node: ast.AST) -> str:
    match node:
        case ast.Call(ast.Name("vars"), []):
            return "locals"
        case ast.Attribute(_, "eval" | "modules"):  # also methods of a model
            return ast.unparse(node)
        case ast.Name(name) | ast.Attribute(_, name):
            return name
    return ""


def _after_assignment(block: Sequence[ast.stmt], name: str, line: int) -> Iterator[ast.AST]:
    """Yield the nodes of a block that always run after an assignment to a variable, without this line in between."""
    is_assigned = False
    for statement in block:
        if _has_line(statement, line):
            is_assigned = False
        elif not is_assigned:
            is_assigned = _assigns(statement, name)
        elif not any(isinstance(each, _RUN_LATER) for each in ast.walk(statement)):
            yield from ast.walk(statement)


def _assigns(statement: ast.stmt, name: str) -> bool:
    if isinstance(statement, ast.With):
        return any(_assigns(each, name) for each in statement.body)
    targets = statement.targets if isinstance(statement, ast.Assign) else []
    return any(getattr(each, "id", "") == name for target in targets for each in getattr(target, "elts", [target]))


def _has_line(node: ast.stmt | ast.expr, line: int) -> bool:
    return node.lineno <= line <= (node.end_lineno or node.lineno)
