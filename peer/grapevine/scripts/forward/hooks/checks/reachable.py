"""Finds the Python state that a forward pass can reach.

That is the attributes of the modules, the containers and objects in them, and the global and closure variables that the script's own
modules refer to. The search handles all values of one depth and kind together, so its number of function calls does not grow with the
model. Which value is of which kind is analyzed once for each sequence of names or types. The values themselves are not cached, because
that would keep the script's tensors alive.
"""

import random
import sys
from collections import OrderedDict, deque
from collections.abc import Callable, Collection, Sequence
from contextvars import copy_context
from functools import lru_cache, partial
from itertools import chain, compress, filterfalse, repeat
from operator import attrgetter, is_, methodcaller, not_
from types import CellType, FunctionType, MethodType, ModuleType
from typing import Any, Final

import numpy
from torch import Tensor, nn

from grapevine.scripts.forward.hooks.checks.containers import ContainerSnapshot
from grapevine.scripts.forward.hooks.checks.contents import KINDS
from grapevine.scripts.forward.hooks.tensors.inventory import values_in
from grapevine.scripts.forward.hooks.tensors.trees import PLAIN
from grapevine.scripts.system.torch_internals import hooks_of
from grapevine.system.torch_internals import own_buffers, own_parameters
from grapevine.system.user_code import ANNOTATE, global_value, is_user_code, names_in
from grapevine.training.torch_internals import own_children

#: Containers are watched down to MAX_DEPTH. For those with more than MAX_ITEMS items, only the length is watched.
MAX_DEPTH: Final = 3
MAX_ITEMS: Final = 2000
MAX_CLASSES: Final = 1024
MAX_LAYOUTS: Final = 64
#: The layers of this package keep scratch values of their kernels in objects, and replace them in each call.
SCRATCH: Final = "bitsandbytes."
MISSING: Final = object()
_CONTAINERS: Final = (dict, list, set, deque)

#: A namespace or a closure cell, a name, and the value.
type Variable = tuple[Any, str, Any]
type _Method = Callable[["ReachableState", list[Any], int], None]


class ReachableState:
    """The mutable objects that the forward pass of some modules can reach. `StateWatcher` describes the arguments.

    Attributes:
        tables: Snapshots of the modules' attributes, of their parameters, buffers and children, and of their hooks.
        settings: The values of the modules' attributes, parameters, buffers and children.
        dicts: All other dicts, including the attributes of objects.
        collections: The lists, sets and deques.
        lengths: The large containers, each with its length.
        held: The tensors, arrays and random generators.
        attributes: The attributes of the additional objects.
        variables: The global and closure variables.
        names: The global and attribute names in the script's functions.
    """

    def __init__(
        self,
        layers: Sequence[nn.Module],
        changing: Sequence[Tensor],
        objects: Sequence[object],
        ignored: Collection[str],
    ) -> None:
        spaces = ContainerSnapshot([*map(vars, layers)], ())
        self.settings, members, hooks = [[*compress(spaces.values, mask)] for mask in _masks_by_role(spaces.keys)]
        if len(members) != 3 * len(layers) or not set(map(type, members)) <= {dict, OrderedDict}:
            # A layer may have its own kind of container, which can't be restored.
            members = [*map(own_parameters, layers), *map(own_buffers, layers), *map(own_children, layers)]
            self.settings += values_in(members)
            members = _instances(members, dict)
        self.tables = spaces, ContainerSnapshot(members, ()), ContainerSnapshot(hooks, ())
        self.settings += self.tables[1].values
        self.dicts: list[Any] = []
        self.collections: list[Any] = []
        self.lengths: list[tuple[Any, int]] = []
        self.held: list[Any] = [random, numpy.random]
        self.attributes: list[Variable] = [
            (vars(each), name, value) for each in objects for name, value in vars(each).items() if name not in ignored
        ]
        self.variables: list[Variable] = []
        self.names: set[str] = set()
        self._seen = set(map(id, changing))
        self._pending: list[list[Any]] = [[] for _ in range(MAX_DEPTH + 2)]  # the values to visit, by depth
        self._pending[1] += self.settings + [value for _, _, value in self.attributes]
        # transformers collects the results of inner layers in a context variable.
        self._pending[1] += _instances([*copy_context().values()], _CONTAINERS)
        self._add_classes([*dict.fromkeys(map(type, chain(layers, objects)))], 0)
        while depths := [*compress(range(MAX_DEPTH + 1), self._pending)]:
            self._visit(depths[0])

    def _visit(self, depth: int) -> None:
        """Pass the new values of one depth to the methods for their kinds."""
        values, self._pending[depth] = self._pending[depth], []
        for method, mask in _masks_by_method(tuple(map(type, values))):
            chosen = [*compress(values, mask)]
            new = dict(zip(map(id, chosen), chosen, strict=True))
            chosen = [*map(new.__getitem__, filterfalse(self._seen.__contains__, new))]
            self._seen.update(new)
            method(self, chosen, depth)

    def _add_held(self, values: list[Any], depth: int) -> None:
        self.held += values

    def _add_partials(self, values: list[Any], depth: int) -> None:
        self._pending[depth] += [part for each in values for part in (each.func, *each.args)]

    def _add_methods(self, values: list[Any], depth: int) -> None:
        self._pending[depth] += map(attrgetter("__func__"), values)

    def _add_containers(self, values: list[Any], depth: int) -> None:
        sized = [*zip(values, map(len, values), strict=True)]
        self.lengths += [pair for pair in sized if pair[1] > MAX_ITEMS]
        small = [each for each, size in sized if size <= MAX_ITEMS]
        dicts = _instances(small, dict)
        collections = _instances(small, (list, set, deque))
        self.dicts += dicts
        self.collections += collections
        self._pending[depth + 1] += chain(*map(dict.values, dicts), *collections, *_instances(small, tuple))

    def _add_objects(self, values: list[Any], depth: int) -> None:
        """Add the attributes of objects. Below the first level, only the script's own classes are searched."""
        if depth != 1:
            self._seen.difference_update(map(id, values))  # a variable can still refer to them directly
            values = [*compress(values, map(script_classes, map(type, values)))]
            self._seen.update(map(id, values))
        dicts = _instances([*map(getattr, values, repeat("__dict__"), repeat(None))], dict)
        self.dicts += dicts
        self._pending[depth + 1] += chain(*map(dict.values, dicts))

    def _add_classes(self, values: list[Any], depth: int) -> None:
        """Add the attributes and methods of the classes that the script defines, except their constructors."""
        members = [*chain(*map(methodcaller("items"), map(vars, chain(*map(script_classes, values)))))]
        self._pending[1] += _instances([value for name, value in members if name[:2] != "__"], (*_CONTAINERS, *KINDS))
        others = [value for name, value in members if name not in ("__init__", ANNOTATE)]
        # A dict whose items are also its attributes can raise KeyError for a missing one.
        others = [*compress(others, map(not_, map(isinstance, others, repeat(_CONTAINERS))))]
        self._pending[depth] += _instances([*map(getattr, others, repeat("__wrapped__"), others)], FunctionType)

    def _add_functions(self, values: list[Any], depth: int) -> None:
        """Add the global and closure variables that the script's functions use."""
        files = set(filter(is_user_code, {each.__code__.co_filename for each in values}))
        functions = [each for each in values if each.__code__.co_filename in files]
        found: list[Variable] = []
        scopes = [each.__globals__ for each in functions]
        for scope in dict(zip(map(id, scopes), scopes, strict=True)).values():
            used = dict.fromkeys([names_in(each.__code__) for each in functions if each.__globals__ is scope])
            names = dict.fromkeys(chain(*used))
            self.names.update(names)
            found += [(scope, name, global_value(scope, name)) for name in names if name in scope]
            for alias in [name for name in names if name in scope and type(scope[name]) is ModuleType]:
                space = vars(scope[alias])
                if (file := space.get("__file__")) and is_user_code(file):
                    found += [
                        (space, name, global_value(space, name))
                        for each in used
                        if alias in each
                        for name in each
                        if name in space
                    ]
        found += [
            (cell, name, read(cell, name))
            for each in functions
            if each.__closure__
            for cell, name in zip(each.__closure__, each.__code__.co_freevars, strict=True)
        ]
        self.variables += found
        self._pending[depth + 1] += [value for _, _, value in found if type(value) is FunctionType]
        self._pending[1] += [value for _, _, value in found if type(value) is not FunctionType]


def _instances(values: Sequence[Any], classes: type | tuple[type, ...]) -> list[Any]:
    return [*compress(values, map(isinstance, values, repeat(classes)))]


@lru_cache(MAX_LAYOUTS)
def _masks_by_role(names: tuple[str, ...]) -> tuple[list[bool], list[bool], list[bool]]:
    """Return which attributes of modules are settings, which hold parameters, buffers or children, and which hold hooks."""
    empty = nn.Module()
    tables = {id(value): name for name, value in vars(empty).items() if isinstance(value, _CONTAINERS)}
    members = {tables[id(get(empty))] for get in (own_parameters, own_buffers, own_children)}
    hooks = {tables[id(each)] for each in hooks_of(empty)}
    settings = set(names).difference(tables.values())
    return [each in settings for each in names], [each in members for each in names], [each in hooks for each in names]


@lru_cache(MAX_LAYOUTS)
def _masks_by_method(classes: tuple[Any, ...]) -> list[tuple[_Method, list[bool]]]:
    """Return the methods that search values of these classes, each with a mask that selects its values."""
    methods = [*map(_method_for, classes)]
    return [(each, [*map(is_, methods, repeat(each))]) for each in dict.fromkeys(methods) if each is not None]


@lru_cache(MAX_CLASSES)
def _method_for(cls: Any) -> _Method | None:
    """Return the method that searches the instances of a class, or None if they are not searched."""
    if issubclass(cls, (*PLAIN, nn.Module, ModuleType)) or str(cls.__module__).startswith(SCRATCH):
        return None
    methods: dict[Any, _Method] = {
        KINDS: ReachableState._add_held,
        FunctionType: ReachableState._add_functions,
        partial: ReachableState._add_partials,
        MethodType: ReachableState._add_methods,
        type: ReachableState._add_classes,
        (*_CONTAINERS, tuple): ReachableState._add_containers,
    }
    return next((method for kind, method in methods.items() if issubclass(cls, kind)), ReachableState._add_objects)


def read(place: dict[str, Any] | CellType, name: str) -> Any:
    """Return the value of a variable in a namespace or a closure cell, or `MISSING`."""
    try:
        return place.cell_contents if type(place) is CellType else place[name]
    except KeyError, ValueError:
        return MISSING


@lru_cache(MAX_CLASSES)
def script_classes(cls: Any) -> tuple[type, ...]:
    """Return those of a class and its bases that the script defines."""
    files = (getattr(sys.modules.get(each.__module__), "__file__", None) for each in cls.__mro__)
    return tuple(each for each, file in zip(cls.__mro__, files, strict=True) if file and is_user_code(file))
