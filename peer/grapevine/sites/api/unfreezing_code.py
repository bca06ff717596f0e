"""Foresees from a script's code that it will unfreeze weights, if it has not passed `unfreezes`.

A false alarm only sends weights that stay frozen. A miss stops the loop before its first update of such a weight leaves the site.
"""

import ast
import dis
import linecache
import re
from collections.abc import Container, Iterable, Mapping, Sequence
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
#: The methods of a module or a callback that a framework calls during the training.
HOOKS: Final = re.compile(r"training_step|optimizer_step|on_(?!fit_|train_end|init_|load_|test_|predict_)\w+")
LIBRARIES: Final = {"grapevine", "torch", "transformers", *WRAPPING_PACKAGES}


def names_in_block(frame: FrameType | None) -> set[str]:
    """Return the names in the `with` block that a frame is entering, and in the script's functions that it names."""
    if frame is None:
        return set()
    try:
        tree = ast.parse("".join(linecache.getlines(frame.f_code.co_filename, frame.f_globals)))
    except SyntaxError, ValueError:
        return set()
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
    names, freezing = set[str](), {line for each, line in found if each.argval is False}
    for each, line in found:
        if lines is not None and line not in lines:
            continue
        if isinstance(each.argval, CodeType):
            names |= _names_in(each.argval)
        elif isinstance(each.argval, str) and each.opcode not in dis.hasconst:
            name = each.argval + "=" * (each.opname == "STORE_ATTR")
            names |= {name} - UNFREEZES if line in freezing else {name}
    return names
