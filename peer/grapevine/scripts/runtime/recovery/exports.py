"""Recognizes tensor reads whose values only go into a file, as in `numpy.save(path, weight.numpy())`.

A replay does not need such values, because its files are not kept. A static analysis follows the value through local variables and return
values. Any use that it does not know counts as a possible decision."""

import ast
from functools import lru_cache
from types import CodeType, FrameType
from typing import Final

from grapevine.scripts.runtime.recovery.syntax import name_of, nodes_of
from grapevine.scripts.runtime.state.read_keys import callers
from grapevine.system.user_code import is_user_file

#: Functions and methods that only output their arguments or their object.
WRITERS: Final = frozenset(
    (
        *("save", "savez", "savez_compressed", "savetxt", "savemat", "save_file", "tofile", "dump", "print"),
        *("write", "writelines", "write_bytes", "write_text", "writerow", "writerows", "create_dataset", "to_csv"),
        *("imsave", "imwrite", "save_image", "add_histogram", "add_embedding", "add_image", "add_images"),
        *("add_audio", "add_video", "plot_2d_or_3d_image"),
    )
)


#: A function, and the offset of an instruction in it.
Place = tuple[CodeType, int]


def running_places() -> list[Place]:
    """Return where each frame of this thread is."""
    return [(frame.f_code, frame.f_lasti) for frame in callers()]


def is_exported(caller: FrameType, training: list[Place]) -> bool:
    """Return whether the script only outputs the value that a frame reads, and does so before it trains again.

    Args:
        training: The result of `running_places` in a recent training step.
    """
    for frame in callers(caller) if training else ():
        code = frame.f_code
        # A comprehension or a lambda is a part of its caller's statement.
        if is_user_file(code.co_filename) and (code.co_name == "<module>" or not code.co_name.startswith("<")):
            if (flow := _follow(code.co_filename, frame.f_lineno)) is None:
                return False
            lines, is_returned = flow
            if any(each is code and _line_at(code, offset) in lines for each, offset in training):
                return False
            if not is_returned:
                return True
    return False


@lru_cache(maxsize=256)
def _line_at(code: CodeType, offset: int) -> int | None:
    return next((line for start, end, line in code.co_lines() if start <= offset < end), None)


@lru_cache(maxsize=1024)
def _follow(path: str, line: int) -> tuple[range, bool] | None:
    """Return the lines that use the values of a line, and whether the function returns them. None if they have an unknown use."""
    nodes = nodes_of(path)
    functions = [each for each in nodes if isinstance(each, ast.FunctionDef) and line in _lines(each)]
    scope = [*ast.walk(functions[-1])] if functions else nodes
    statements = [(each, _own_nodes(each)) for each in scope if isinstance(each, ast.stmt)]
    own_names = {each.id for each in scope if isinstance(each, ast.Name) and isinstance(each.ctx, ast.Store)}
    own_names -= {name for each in scope if isinstance(each, ast.Global | ast.Nonlocal) for name in each.names}
    pending = [each for each, parts in statements if any(line in _lines(part) for part in parts)]
    seen, holders = set(pending), set[str]()
    for statement in pending:
        if (names := _receivers(statement)) is None or not names <= own_names:
            return None
        holders |= names
        for each, parts in statements:
            if each not in seen and any(isinstance(part, ast.Name) and part.id in holders for part in parts):
                seen.add(each)
                pending.append(each)
    returns = [each for each in seen if isinstance(each, ast.Return)]
    if not seen or (returns and not functions):
        return None
    if not returns and not any(map(_is_output, seen)):
        return None
    return range(min(each.lineno for each in seen), max(_lines(each).stop for each in seen)), bool(returns)


def _is_output(statement: ast.stmt) -> bool:
    match statement:
        case ast.Expr(value=ast.Call(func=function)):
            return name_of(function) in WRITERS
    return False


def _receivers(statement: ast.stmt) -> set[str] | None:
    """Return the variables to which a statement passes its values, or None if it can have another effect."""
    match statement:
        case ast.Assign(targets=targets):
            pass
        case ast.AnnAssign(target=target) | ast.AugAssign(target=target) | ast.For(target=target):
            targets = [target]
        case ast.Expr(value=ast.Call(func=ast.Attribute(value=container, attr="append"))):
            targets = [container]
        case _:
            return set() if isinstance(statement, ast.Return | ast.Delete) or _is_output(statement) else None
    targets = [each.value if isinstance(each, ast.Subscript) else each for each in targets]
    parts = [part for each in targets for part in ast.walk(each)]
    if any(isinstance(each, ast.Attribute) for each in parts):
        return None
    return {each.id for each in parts if isinstance(each, ast.Name)}


def _own_nodes(statement: ast.stmt) -> list[ast.expr]:
    """Return the expressions of a statement, without those of nested statements."""
    nested = ast.stmt | ast.ExceptHandler | ast.match_case
    children = (each for each in ast.iter_child_nodes(statement) if not isinstance(each, nested))
    return [node for child in children for node in ast.walk(child) if isinstance(node, ast.expr)]


def _lines(node: ast.stmt | ast.expr) -> range:
    return range(node.lineno, (node.end_lineno or node.lineno) + 1)
