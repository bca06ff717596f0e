"""Finds the source lines whose clock readings affect a decision, such as when to validate or which learning rate to use.

A static analysis follows names backwards from each comparison and learning rate, through assignments, return values and function
arguments. It covers the user's files on the call stack and those that they import, and ignores scopes and statement order.

A false positive costs one message per reading. A line that the analysis misses uses the peer's local clock.
"""

import ast
import re
import sys
from collections import defaultdict
from collections.abc import Iterator
from functools import lru_cache
from types import FrameType, FunctionType, ModuleType
from typing import Final

from grapevine.scripts.runtime.recovery.syntax import assignments, name_of, nodes_of
from grapevine.scripts.runtime.state.read_keys import callers, module_of
from grapevine.system.user_code import is_user_file

CLOCKS: Final = ("time", "monotonic", "perf_counter")
#: These modules implement `max_time` and a `val_check_interval` that is a duration.
LIGHTNING: Final = re.compile(
    r"(lightning\.pytorch|pytorch_lightning)\.(callbacks\.timer|loops\.(fit|training_epoch|evaluation)_loop)"
)
#: Names and keys for the options of an optimizer, and for learning-rate schedulers.
SETTING: Final = re.compile(r"(^|_)(lr|learning_rate|momentum|weight_decay)($|_)|LR$")
_COMPARISONS: Final = (ast.Lt, ast.LtE, ast.Gt, ast.GtE, ast.Eq, ast.NotEq)
_FUNCTIONS: Final = (ast.FunctionDef, ast.AsyncFunctionDef)


def decides(caller: FrameType) -> bool:
    """Return whether the clock reading at the current line of this frame may affect the training."""
    path = caller.f_code.co_filename
    if not is_user_file(path):
        return LIGHTNING.fullmatch(module_of(caller)) is not None
    return (path, caller.f_lineno) in _deciding_calls(_visible_files(caller), has_comparisons=True)


def may_start_limit(caller: FrameType) -> bool:
    """Return whether a deciding reading in this frame may be the start of a time limit: the user's own, or Lightning's `max_time`."""
    return is_user_file(caller.f_code.co_filename) or module_of(caller).endswith(".callbacks.timer")


def schedules(caller: FrameType) -> bool:
    """Return whether the clock reading at the current line of this frame may reach a learning rate."""
    return (caller.f_code.co_filename, caller.f_lineno) in _deciding_calls(
        _visible_files(caller), has_comparisons=False
    )


def _visible_files(caller: FrameType) -> frozenset[str]:
    own = (each for each in callers(caller) if is_user_file(each.f_code.co_filename))
    paths = {path for frame in own for path in (frame.f_code.co_filename, *_imported_files(frame))}
    return frozenset(filter(is_user_file, paths))


def _imported_files(frame: FrameType) -> Iterator[str]:
    """Yield the source files of the modules, functions and classes among the global variables of a frame."""
    for value in [*frame.f_globals.values()]:
        # `isinstance` and `getattr` would run the code of lazy objects.
        module = sys.modules.get(value.__module__) if issubclass(type(value), FunctionType | type) else value
        if type(module) is not ModuleType:
            continue
        path = vars(module).get("__file__")
        if isinstance(path, str) and path.endswith(".py"):
            yield path


@lru_cache(maxsize=64)
def _deciding_calls(paths: frozenset[str], *, has_comparisons: bool) -> set[tuple[str, int]]:
    """Return the file and line of each call without arguments whose result can reach a decision."""
    nodes = [(path, node) for path in paths for node in nodes_of(path)]
    values = _values_by_name(nodes)
    pending = [
        (path, node) for path, node in nodes if _is_decision(node) and (has_comparisons or isinstance(node, ast.Call))
    ]
    pending += [each for name in [*filter(SETTING.search, values)] for each in values.pop(name)]
    lines = set[tuple[str, int]]()
    while pending:
        path, expression = pending.pop()
        for node in ast.walk(expression):
            if isinstance(node, ast.Call) and not (node.args or node.keywords):
                lines.update((path, line) for line in range(node.lineno, (node.end_lineno or node.lineno) + 1))
            pending += values.pop(name_of(node), ())
    return lines


def _is_decision(node: ast.AST) -> bool:
    """Return whether a node is a comparison, or a call whose name refers to an optimizer option or a scheduler."""
    if isinstance(node, ast.Compare):
        return any(isinstance(operator, _COMPARISONS) for operator in node.ops)
    return isinstance(node, ast.Call) and SETTING.search(name_of(node.func)) is not None


def _values_by_name(nodes: list[tuple[str, ast.AST]]) -> dict[str, list[tuple[str, ast.AST]]]:
    """Return the expressions that each variable, attribute, key or function can stand for, each with its file."""
    functions = defaultdict[str, list[ast.arguments]](list)  # several functions can have the same name
    for _, node in nodes:
        if isinstance(node, _FUNCTIONS):
            functions[node.name].append(node.args)
        elif isinstance(node, ast.ClassDef):
            for each in node.body:
                if isinstance(each, ast.FunctionDef) and each.name == "__init__":
                    functions[node.name].append(each.args)
    values = defaultdict[str, list[tuple[str, ast.AST]]](list)
    for path, node in nodes:
        for name, value in _bindings(node, functions):
            if name:
                values[name].append((path, value))
    return values


def _bindings(node: ast.AST, functions: dict[str, list[ast.arguments]]) -> Iterator[tuple[str, ast.AST]]:
    """Yield the (name, expression) pairs that an assignment, a function's return statements or a call's arguments create."""
    yield from assignments(node)
    if isinstance(node, _FUNCTIONS):
        yield from ((node.name, each) for each in ast.walk(node) if isinstance(each, ast.Return))
    elif isinstance(node, ast.Call) and (signatures := functions.get(name_of(node.func))):
        for signature in signatures:
            names = [each.arg for each in signature.args if each.arg not in ("self", "cls")]
            yield from zip(names, node.args, strict=False)
        yield from ((each.arg or "", each.value) for each in node.keywords)
