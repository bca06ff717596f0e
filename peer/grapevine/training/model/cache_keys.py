"""Recognizes an attribute that describes another one, as `self.cached_length` describes the table `self.cos` of a rotary embedding.

A checkpoint lacks the table. If it had the length, a resumed layer would not build the table again.
"""

import dis
import inspect
from collections.abc import Collection, Iterator
from contextlib import suppress
from functools import cache
from itertools import pairwise
from types import CodeType, FunctionType
from typing import Final

from torch import nn

from grapevine.training.task import Task

_SETUP: Final = ("model", "train_data", "test_data", "optimizer")


def is_cache_key(owner: object, name: object, unsaved: Collection[object]) -> bool:
    """Return whether a method of an object assigns an attribute together with an unsaved one. A counter or a sum is no key."""
    if not unsaved:
        return False
    methods = _methods(type(owner))  # type: ignore[arg-type]
    if any(name in _updated(code) for _, code in methods):
        return False
    for label, code in methods:
        if label != "__init__" and not (isinstance(owner, Task) and label in _SETUP) and name in stored_by(code):
            called = [code, *(other for its_label, other in methods if its_label in code.co_names)]
            if any(each in stored_by(other) or each in other.co_consts for other in called for each in unsaved):
                return True
    return False


@cache
def stored_by(code: CodeType) -> frozenset[str]:
    """Return the attributes that a function assigns."""
    return frozenset(each.argval for each in dis.get_instructions(code) if each.opname == "STORE_ATTR")


@cache
def _updated(code: CodeType) -> frozenset[str]:
    """Return the attributes that a function computes from their own values, as in `self.steps += 1`."""
    found, loaded = set[str](), set[str]()
    steps = [
        each for each in dis.get_instructions(code) if not each.opname.startswith(("LOAD_FAST", "SWAP", "EXTENDED"))
    ]
    for previous, each in pairwise(steps):
        if each.opname == "LOAD_ATTR":
            loaded.add(each.argval)
        elif each.opname.startswith(("STORE", "POP")):
            if each.opname == "STORE_ATTR" and previous.opname == "BINARY_OP" and each.argval in loaded:
                found.add(each.argval)
            loaded.clear()
    return frozenset(found)


@cache
def _methods(kind: type) -> list[tuple[str, CodeType]]:
    """Return the code of the methods of a class by name. It includes the functions of their decorators."""
    bases = (base for base in kind.__mro__ if base not in (*nn.Module.__mro__, *Task.__mro__))
    members = [
        (name, getattr(each, "fget", each) if isinstance(each, property) else each)
        for base in bases
        for name, each in vars(base).items()
    ]
    return [(name, code) for name, member in members for code in _code_of(member, set())]


def _code_of(function: object, seen: set[FunctionType]) -> Iterator[CodeType]:
    if inspect.isfunction(function) and function not in seen:
        seen.add(function)
        yield function.__code__
        for cell in function.__closure__ or ():
            with suppress(ValueError):  # the cell is empty
                yield from _code_of(cell.cell_contents, seen)
