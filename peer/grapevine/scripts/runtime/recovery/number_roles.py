"""Finds out from the assignments in source files which variables are running sums, come from a clock, or change while a dataset loads."""

import ast
import sys
from functools import lru_cache
from typing import Final, NamedTuple

from grapevine.scripts.runtime.recovery.syntax import assignments, name_of, nodes_of
from grapevine.system.user_code import is_user_file

_CLOCKS: Final = frozenset(
    ("time", "monotonic", "perf_counter", "process_time", "thread_time", "default_timer", "clock", "timestamp")
)
_LOADING: Final = frozenset(("__getitem__", "__getitems__", "__iter__", "__next__"))
_CONVERSIONS: Final = frozenset(("int", "float", "round", "min", "max"))


class NumberRoles(NamedTuple):
    """Names of variables, attributes and keys, regardless of their scope.

    Attributes:
        counts: Those that a statement increases by 1.
        sums: Those to which a statement adds something else.
        times: Time stamps, and the durations and flags that are computed from them. A sum of durations is not among them.
    """

    counts: set[str]
    sums: set[str]
    times: set[str]


class _Uses(NamedTuple):
    changed: set[str]
    passed: set[str]


@lru_cache(maxsize=64)
def number_roles(paths: frozenset[str]) -> NumberRoles:
    nodes = [node for path in paths for node in nodes_of(path)]
    roles, values = NumberRoles(set(), set(), set()), list[tuple[str, ast.AST]]()
    for node in nodes:
        for name, value in assignments(node):
            if (term := value if isinstance(node, ast.AugAssign) else _added_to(name, value)) is None:
                values.append((name, value))
            else:
                (roles.counts if _is_constant(term, 1) else roles.sums).add(name)
        if isinstance(node, ast.If):  # as in `if elapsed > limit: stop = True`
            flags = (pair for each in node.body for pair in assignments(each))
            values += [(name, node.test) for name, value in flags if _is_constant(value, True)]
    clocks = _CLOCKS | {each.asname for each in nodes if isinstance(each, ast.alias) and each.name in _CLOCKS}

    def is_time(node: ast.AST, operators: type[ast.operator]) -> bool:
        if isinstance(node, ast.Call):
            if name_of(node.func) in _CONVERSIONS:
                return any(is_time(each, operators) for each in node.args)
            return name_of(node.func).removesuffix("_ns") in clocks
        if isinstance(node, ast.Compare | ast.BoolOp) or (
            isinstance(node, ast.BinOp) and isinstance(node.op, operators)
        ):
            return any(is_time(each, operators) for each in ast.iter_child_nodes(node))
        return name_of(node) in roles.times

    # A time stamp stays one if the script adds to it. A duration may only share its name with a sum, such as `total`.
    for operators, excluded in ((ast.Add, {""}), (ast.operator, {"", *roles.sums, *roles.counts})):
        while new := {name for name, value in values if is_time(value, operators)} - excluded - roles.times:
            roles.times.update(new)
    return roles


def is_set_by_loop(dataset: type, name: str, *, may_be_passed: bool = True) -> bool:
    """Return whether only the training loop changes this attribute of one of the user's datasets, as in a curriculum.

    Args:
        may_be_passed: Whether loading a sample may assign it to a variable or pass it to a function, which might change it.
    """
    uses = _uses_in_loading(dataset)
    return uses is not None and name not in uses.changed and (may_be_passed or name not in uses.passed)


def file_of(kind: type) -> str:
    return getattr(sys.modules.get(kind.__module__), "__file__", None) or "<>"


@lru_cache(maxsize=64)
def _uses_in_loading(dataset: type) -> _Uses | None:
    """Return what loading a sample does with the attributes. Return None unless the user's source has the dataset."""
    source = nodes_of(path) if is_user_file(path := file_of(dataset)) else ()
    if not any(isinstance(node, ast.ClassDef) and node.name == dataset.__name__ for node in source):
        return None
    paths = set(map(file_of, dataset.__mro__))
    functions = [node for path in paths for node in nodes_of(path) if isinstance(node, ast.FunctionDef)]
    used, nodes = set[str](), list[ast.AST]()
    new = set(_LOADING)
    while new:
        used |= new
        nodes += [node for each in functions if each.name in new for node in ast.walk(each)]
        new = set(map(name_of, nodes)) - used
    targets = [node for node in nodes if isinstance(getattr(node, "ctx", None), ast.Store | ast.Del)]
    targets += [node.func for node in nodes if isinstance(node, ast.Call) and name_of(node.func) != "get"]
    names = set[str]()
    for target in targets:
        while isinstance(target, ast.Attribute | ast.Subscript):
            names.add(name_of(target))
            target = target.value
    passed: list[ast.AST] = [node.value for node in nodes if isinstance(node, ast.Assign | ast.keyword)]
    passed += [
        each for node in nodes if isinstance(node, ast.Call) and name_of(node.func) != "len" for each in node.args
    ]
    return _Uses(names, set(map(name_of, passed)))


def _added_to(name: str, value: ast.AST) -> ast.AST | None:
    """Return the other term if an expression adds something to the variable of this name."""
    if isinstance(value, ast.BinOp) and isinstance(value.op, ast.Add):
        return {name_of(value.left): value.right, name_of(value.right): value.left}.get(name)
    return None


def _is_constant(node: ast.AST, value: object) -> bool:
    return isinstance(node, ast.Constant) and type(node.value) is type(value) and node.value == value
