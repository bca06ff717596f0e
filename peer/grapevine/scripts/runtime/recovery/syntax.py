"""Parses source files for the static analyses of a script."""

import ast
import linecache
from collections.abc import Iterator


def nodes_of(path: str) -> list[ast.AST]:
    """Return all nodes of a source file, each before its children. There are none if the file can't be parsed."""
    try:
        return [*ast.walk(ast.parse("".join(linecache.getlines(path))))]
    except SyntaxError, ValueError, RecursionError:
        return []


def name_of(node: ast.AST) -> str:
    """Return the name of a variable, an attribute or a constant key. Return "" for other nodes."""
    match node:
        case ast.Name(id=name) | ast.Attribute(attr=name) | ast.Subscript(slice=ast.Constant(value=str(name))):
            return name
    return ""


def assignments(node: ast.AST) -> Iterator[tuple[str, ast.AST]]:
    """Yield the (name, expression) pairs of a node if it is an assignment. An item without a constant key has its container's name."""
    if isinstance(node, ast.Assign):
        for target in node.targets:
            yield from _assigned(target, node.value)
    elif isinstance(node, ast.AugAssign | ast.AnnAssign | ast.NamedExpr) and node.value is not None:
        yield from _assigned(node.target, node.value)


def _assigned(target: ast.expr, value: ast.expr) -> Iterator[tuple[str, ast.AST]]:
    if not isinstance(target, ast.Tuple | ast.List):
        yield name_of(target) or name_of(getattr(target, "value", target)), value
    elif isinstance(value, ast.Tuple | ast.List) and len(value.elts) == len(target.elts):
        for pair in zip(target.elts, value.elts, strict=True):
            yield from _assigned(*pair)
    else:
        for each in target.elts:
            yield from _assigned(each, value)
