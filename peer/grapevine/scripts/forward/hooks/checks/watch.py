"""Detects, names and undoes the side effects of a forward pass on the Python objects that it can reach (reachable.py).

A change to a global number is tolerated, because scripts count forward passes that way. The shardability check restores such a
counter, and verifies that the outputs don't depend on it.
"""

from collections.abc import Collection, Hashable, Iterable, Iterator, Sequence
from itertools import chain, compress
from types import CellType, ModuleType
from typing import Any, Final

from torch import Tensor, nn

from grapevine.scripts.forward.hooks.checks.containers import ContainerSnapshot, is_renewed, is_same
from grapevine.scripts.forward.hooks.checks.contents import ContentSnapshot
from grapevine.scripts.forward.hooks.checks.reachable import (
    MAX_DEPTH,
    MISSING,
    ReachableState,
    Variable,
    read,
    script_classes,
)
from grapevine.sites.core.daemon_connection import ClusterError
from grapevine.system.exit_codes import ExitCode
from grapevine.system.torch_internals import own_buffers, own_parameters
from grapevine.training.torch_internals import own_children

CANNOT_UNDO: Final = (
    "the model modified a parameter or a large buffer during a sharded forward pass, and Grapevine can't undo that; "
    "make this change outside the forward pass, or use --split loader"
)
_FLAG_TYPES: Final = frozenset({bool, int, float, str, type(None)})
_NUMBER_TYPES: Final = frozenset({int, float})


class StateWatcher:
    """A snapshot of the Python state that a forward pass can reach.

    Args:
        layers: The modules to watch.
        changing: Tensors that may change, such as running statistics.
        objects: Additional objects to watch, such as a trainer.
        ignored: The attributes of these objects that may change.

    Attributes:
        contents: The snapshot of the tensors, arrays and generators.
    """

    def __init__(
        self,
        layers: Sequence[nn.Module],
        changing: Sequence[Tensor] = (),
        objects: Sequence[object] = (),
        ignored: Collection[str] = (),
    ) -> None:
        self._layers = layers
        self._state = state = ReachableState(layers, changing, objects, ignored)
        self.contents = ContentSnapshot(state.held)
        self._containers = ContainerSnapshot(state.dicts, state.collections)
        self._snapshots = *state.tables, self._containers

    @property
    def _script_layers(self) -> list[nn.Module]:
        return [*compress(self._layers, map(script_classes, map(type, self._layers)))]

    def switches(self, arguments: Iterable[object], counters: Collection[str]) -> int:
        """Return a hash of the flags in the watched state and in these arguments: booleans, strings, and which numbers are zero.

        A model often takes another branch if one of them changes. The variables named in `counters` are left out.
        """
        variables = [value for _, name, value in self._state.variables if name not in counters]
        values = chain(arguments, self._state.settings, self._containers.values, variables)
        return hash(tuple([each if type(each) is str else not each for each in values if type(each) in _FLAG_TYPES]))

    def numbers(self, counters: Collection[str]) -> dict[Hashable, object]:
        """Return the numbers that the script's own modules can read, such as the epoch."""
        layers = self._script_layers
        numbers: dict[Hashable, object] = {
            (key, name): value
            for key, items in zip(map(id, layers), map(dict.items, map(vars, layers)), strict=True)
            for name, value in items
            if type(value) in _NUMBER_TYPES
        }
        return {
            (id(place), name): value
            for place, name, value in self._state.variables
            if type(value) in _NUMBER_TYPES and name not in counters
        } | numbers

    def counters(self) -> set[str]:
        """Return the names of the global and closure variables that changed."""
        return {name for _, name, _ in _reassigned(self._state.variables)}

    def assigned_attributes(self) -> list[tuple[nn.Module, str]]:
        """Return the attributes of the script's own modules that have a new value, unless the script can read them through `__dict__`."""
        if not self._state.names.isdisjoint(("__dict__", "vars", "__getstate__")):
            return []
        before = {id(table): old for table, old in self._state.tables[0].changes()}
        return [
            (layer, name)
            for layer in self._script_layers
            if id(vars(layer)) in before
            for name in _changed_keys(vars(layer), before[id(vars(layer))])
            if name in vars(layer)
        ]

    def find_change(self, *, may_renew: bool = False, may_synchronize: bool = True) -> str:
        """Return the name of something that differs from the snapshot, or an empty string.

        Args:
            may_renew: Whether an object may be replaced with an equivalent one.
            may_synchronize: Whether to compare the values on accelerators. Otherwise, the caller reads `contents.differences()`.
        """
        for variables, counter_types in ((self._state.attributes, ()), (self._state.variables, (int, float))):
            for place, name, old in _reassigned(variables):
                new = read(place, name)
                if not (is_same(old, new) or (isinstance(old, counter_types) and isinstance(new, counter_types))):
                    return f"`{name}`"
        for container, old in chain(*map(ContainerSnapshot.changes, self._snapshots)):
            if not (may_renew and is_renewed(container, old)):
                for owner, table in self._named_tables():
                    if table is container and (keys := _changed_keys(table, old)):
                        return f"`{owner}.{keys[0]}`"
                return self.name_of(container)
        for container, length in self._state.lengths:
            if len(container) != length:
                return self.name_of(container)
        changed = self.contents.find_change(may_synchronize=may_synchronize)
        return "" if changed is None else self.name_of(changed)

    def _named_tables(self) -> Iterator[tuple[str, Any]]:
        """Yield each mapping whose keys are attributes of a module, after the name of the module's class."""
        for layer in self._layers:
            for table in (vars(layer), own_parameters(layer), own_buffers(layer), own_children(layer)):
                yield type(layer).__name__, table

    def name_of(self, value: object) -> str:
        """Return the attribute or variable through which the script reaches a value, for a message."""
        if isinstance(value, ModuleType):
            return f"the state of `{value.__name__}`"
        state = self._state
        searched = set(map(id, (*state.dicts, *state.collections)))
        level = [(f"{owner}.{key}", each) for owner, table in self._named_tables() for key, each in table.items()]
        level += [(name, each) for _, name, each in (*state.attributes, *state.variables)]
        for _ in range(2 * MAX_DEPTH):  # an object and its `__dict__` are two levels
            inner: list[tuple[str, Any]] = []
            for name, each in level:
                if each is value:
                    return f"`{name}`"
                if id(each) in searched:
                    searched.remove(id(each))
                    inner += [(name, item) for item in (dict.values(each) if isinstance(each, dict) else each)]
                elif type(each).__dictoffset__ and id(space := getattr(each, "__dict__", None)) in searched:
                    inner.append((name, space))
            level = inner
        return f"an object of type {type(value).__name__}"

    def undo_shard(self) -> None:
        """Undo the side effects of a shard.

        Raises:
            ClusterError: If it modified a parameter or a large tensor, of which there is no copy.
        """
        if not self.restore():
            raise ClusterError(CANNOT_UNDO, ExitCode.REFUSED)

    def restore(self, *, only_modules: bool = False) -> bool:
        """Undo the changes, and return False if some were to parameters or large tensors, which can't be restored.

        Args:
            only_modules: Restore only attributes and containers, but not variables, tensor values or generators.
        """
        for snapshot in self._snapshots:
            snapshot.restore()
        if only_modules:
            return True
        for container, length in self._state.lengths:
            if isinstance(container, list):
                del container[length:]
        for place, name, old in _reassigned(self._state.attributes + self._state.variables):
            if old is not MISSING:
                if isinstance(place, CellType):
                    place.cell_contents = old
                else:
                    place[name] = old
        return self.contents.restore()


def _reassigned(variables: Sequence[Variable]) -> list[Variable]:
    """Return the variables that now refer to another object."""
    return [
        (place, name, old)
        for place, name, old in variables
        if (place[name] if type(place) is dict and name in place else read(place, name)) is not old
    ]


def _changed_keys(new: dict[str, Any], old: dict[str, Any]) -> list[str]:
    return [key for key in {**old, **new} if not is_same(old.get(key, MISSING), new.get(key, MISSING))]
