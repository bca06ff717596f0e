"""Foresees from a script's code that it will unfreeze weights, if it has not passed `unfreezes`.

A false alarm only sends weights that stay frozen, and `Gossip` ignores it if the run has begun without them. A miss stops the loop before
its first update of such a weight leaves the site.
"""

import ast
import dis
import linecache
import re
from collections.abc import Container, Iterable, Iterator, Mapping, Sequence
from functools import lru_cache
from types import CodeType, FrameType, FunctionType
from typing import Final

from torch import Tensor, nn
from torch.optim import Optimizer

from grapevine.sites.api.shards import reshard
from grapevine.sites.core.model_vector import mixed_parameters
from grapevine.sites.core.optimizers import WRAPPING_PACKAGES, parameters_of

ADDS: Final = {"add_param_group", "unfreeze_and_add_param_group"}
UNFREEZES: Final = {"requires_grad=", "requires_grad_", "unfreeze"}
#: The base of a model with such parameters stays frozen.
ADAPTERS: Final = re.compile("lora|adapter", re.IGNORECASE)
WEIGHTS: Final = re.compile("param|weight")
#: The methods of a module or a callback that a framework calls during the training.
HOOKS: Final = re.compile(r"training_step|optimizer_step|on_(?!fit_|train_end|init_|load_|test_|predict_)\w+")
LIBRARIES: Final = {"grapevine", "torch", "transformers", *WRAPPING_PACKAGES}


def names_in_block(frame: FrameType | None) -> set[str]:
    """Return the names in the `with` block that a frame is entering, and in the script's functions that it names."""
    if frame is None:
        return set()
    tree = _parsed("".join(linecache.getlines(frame.f_code.co_filename, frame.f_globals)))
    blocks = (each for each in ast.walk(tree) if isinstance(each, ast.With))
    if (block := next((each for each in blocks if each.lineno <= frame.f_lineno < each.body[0].lineno), None)) is None:
        return set()
    names = _names_in(frame.f_code, range(block.body[0].lineno, (block.end_lineno or 0) + 1))
    return _with_callees(names, {**frame.f_globals, **_methods_of(frame.f_locals.values()), **frame.f_locals})


def names_in_hooks(owners: Iterable[object]) -> set[str]:
    """Return the names in the script's own hooks of these modules and callbacks, and in the functions that they name."""
    names = set[str]()
    for methods in (_methods_of([each]) for each in owners):
        scope = {name: value for each in methods.values() for name, value in each.__globals__.items()} | methods
        names |= _with_callees({*filter(HOOKS.fullmatch, methods)}, scope)
    return names


def foreseen(model: nn.Module, optimizers: Sequence[Optimizer], names: set[str]) -> list[Tensor]:
    """Return the value of `unfreezes` for a loop with these names."""
    if not names & (ADDS | UNFREEZES):
        return []
    reshard(model)
    named = {name: each for name, each in model.named_parameters() if each.is_floating_point()}
    owned = {id(each) for optimizer in optimizers for each in parameters_of(optimizer)}
    mixed = {id(each) for optimizer in optimizers for each in mixed_parameters(optimizer)}
    found: list[Tensor] = [each for each in named.values() if names & ADDS or id(each) in owned]
    return [] if any(map(ADAPTERS.search, named)) or {*map(id, found)} <= mixed else found


def _is_of_script(value: object) -> bool:
    return str(getattr(value, "__module__", "")).partition(".")[0] not in LIBRARIES


def _methods_of(owners: Iterable[object]) -> dict[str, FunctionType]:
    kinds = [kind for each in owners for kind in reversed(type(each).__mro__) if _is_of_script(kind)]
    return {name: each for kind in kinds for name, each in vars(kind).items() if type(each) is FunctionType}


def _with_callees(names: set[str], scope: Mapping[str, object]) -> set[str]:
    found, pending = set[str](), [*names]
    while pending:
        if (name := pending.pop()) not in found:
            found.add(name)
            if type(function := scope.get(name)) is FunctionType and _is_of_script(function):
                pending += _names_in(function.__code__)
    return found


def _names_in(code: CodeType, lines: Container[object] | None = None) -> set[str]:
    """Return the variables and attributes in some lines of a function. An attribute that gets a value ends with "="."""
    found = [(each, each.positions and each.positions.lineno) for each in dis.get_instructions(code)]
    names, ignored = set[str](), {line for each, line in found if each.argval is False}
    if any(each.argval in ("requires_grad", "requires_grad_") for each, _ in found):
        ignored |= {*_lines_for_inputs(_parsed("".join(linecache.getlines(code.co_filename))))}
    for each, line in found:
        if lines is not None and line not in lines:
            continue
        if isinstance(each.argval, CodeType):
            names |= _names_in(each.argval)
        elif isinstance(each.argval, str) and each.opcode not in dis.hasconst:
            name = each.argval + "=" * (each.opname == "STORE_ATTR")
            names |= {name} - UNFREEZES if line in ignored else {name}
    return names


@lru_cache(maxsize=4)
def _parsed(source: str) -> ast.Module:
    try:
        return ast.parse(source)
    except SyntaxError, ValueError:
        return ast.Module()


def _lines_for_inputs(tree: ast.AST) -> Iterator[int | None]:
    """Yield the lines that request the gradient of an input, as for a gradient penalty or an adversarial example."""
    for scope in (each for each in ast.walk(tree) if isinstance(each, ast.Module | ast.FunctionDef)):
        nodes = [*_own_nodes(scope)]
        inputs = _differentiated(nodes)
        for node in nodes:
            match node:
                case ast.Attribute(value, "requires_grad" | "requires_grad_") if _is_input(value, inputs):
                    yield node.end_lineno


def _own_nodes(node: ast.AST) -> Iterator[ast.AST]:
    for child in ast.iter_child_nodes(node):
        if not isinstance(child, ast.FunctionDef):
            yield child
            yield from _own_nodes(child)


def _differentiated(nodes: Iterable[ast.AST]) -> set[str]:
    """Return the variables whose gradient the code reads, except those that iterate over parameters."""
    found, weights = list[ast.AST](), list[ast.AST]()
    for node in nodes:
        match node:
            case ast.Attribute(ast.Name() as name, "grad"):
                found.append(name)
            case ast.Call(ast.Attribute(attr="grad") | ast.Name("grad"), arguments, keywords):
                found += [*arguments[1:2], *(each.value for each in keywords if each.arg == "inputs")]
            case ast.For(target, values) | ast.comprehension(target, values) if WEIGHTS.search(ast.unparse(values)):
                weights.append(target)
    return _variables(found) - _variables(weights)


def _variables(nodes: Iterable[ast.AST]) -> set[str]:
    parts = (part for each in nodes for part in (each.elts if isinstance(each, ast.List | ast.Tuple) else [each]))
    return {each.id for each in parts if isinstance(each, ast.Name)}


def _is_input(value: ast.expr, inputs: Container[str]) -> bool:
    """Return whether an expression is one of these variables, or a new tensor."""
    match value:
        case ast.Name(name):
            return name in inputs
        case ast.BinOp() | ast.Call(ast.Attribute(attr="detach" | "clone") | ast.Attribute(ast.Name("torch"))):
            return True
        case ast.Call(ast.Attribute(owner)):
            return _is_input(owner, inputs)
    return False
