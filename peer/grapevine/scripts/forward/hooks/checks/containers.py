"""Takes snapshots of dicts, lists, sets and deques, to detect and undo changes.

A large model has thousands of containers. Their items are stored in flat lists, so the usual case of no change needs no Python loop.
"""

from collections import OrderedDict
from collections.abc import Iterable, Iterator, Sequence
from functools import partial
from itertools import chain, compress, islice
from operator import is_
from types import CodeType, FunctionType
from typing import Any

from torch.utils.hooks import RemovableHandle

from grapevine.scripts.forward.hooks.tensors.call_context import KNOWN_PACKAGES
from grapevine.scripts.forward.hooks.tensors.trees import PLAIN
from grapevine.training.model.rollback import refill


class ContainerSnapshot:
    """A shallow snapshot of many containers.

    Args:
        dicts: The dicts.
        others: The lists, sets and deques.

    Attributes:
        keys: The keys of all dicts at the time of the snapshot.
        values: Their values.
    """

    def __init__(self, dicts: Sequence[dict[Any, Any]], others: Sequence[Any]) -> None:
        self._dicts = dicts
        self._others = others
        # A subclass can redefine its length, but `len` is several times faster.
        self._length: Any = len if set(map(type, dicts)) <= {dict, OrderedDict} else dict.__len__
        self._sizes = self._current_sizes()
        filled = [*compress(dicts, self._sizes)]
        key_views, value_views = [*map(dict.keys, filled)], [*map(dict.values, filled)]
        self._views: list[Iterable[Any]] = [*key_views, *value_views]
        self.keys = tuple(chain(*key_views))
        self.values = [*chain(*value_views)]
        self._items = [*chain(*others)]

    def _current_sizes(self) -> list[int]:
        return [*map(self._length, self._dicts), *map(len, self._others)]

    def changes(self) -> Iterator[tuple[Any, Any]]:
        """Yield each container that has changed, with its earlier content."""
        current = chain(*self._views, *self._others)
        if self._current_sizes() == self._sizes and all(
            map(is_, current, chain(self.keys, self.values, self._items), strict=False)
        ):
            return
        keys = iter(self.keys)
        items = chain(self.values, self._items)
        for container, size in zip(chain(self._dicts, self._others), self._sizes, strict=True):
            old = [*islice(items, size)]
            is_dict = isinstance(container, dict)
            content = dict(zip(islice(keys, size), old, strict=True)) if is_dict else old
            now = dict.values(container) if is_dict else container
            is_renamed = is_dict and not dict.keys(container) >= {*content}
            if len(now) != size or is_renamed or not all(map(is_same, old, now, strict=False)):
                yield container, content

    def restore(self) -> None:
        """Restore the contents of all changed containers in place."""
        for container, old in self.changes():
            refill(container, old)


def is_renewed(container: Any, old: Any) -> bool:
    """Return whether the only change to a dict is that values were replaced with equivalent objects.

    Switching gradient checkpointing off and on does that: it creates a new `partial`, and registers the same forward hook again.
    """
    if not isinstance(container, dict):
        return False
    if container.keys() == old.keys():
        return all(_is_equivalent(value, container[key]) for key, value in old.items())
    hooks = [{_code_of_hook(*item) for item in each.items()} for each in (old, container)]
    return hooks[0] == hooks[1] and None not in hooks[0]


def _code_of_hook(key: object, value: object) -> CodeType | None:
    """Return the code object if a dict item is a stateless hook from a known package, and otherwise None."""
    if type(key) is not int or not isinstance(value, FunctionType) or value.__closure__ or value.__defaults__:
        return None
    return value.__code__ if str(value.__module__).partition(".")[0] in KNOWN_PACKAGES else None


def _is_equivalent(old: Any, new: Any) -> bool:
    """Return whether two values are interchangeable. Lists and `partial` objects are compared by content."""
    if is_same(old, new) or type(old) is type(new) is RemovableHandle:
        return True
    if type(old) is not type(new):
        return False
    if type(old) is partial:
        return _is_equivalent(*([each.func, *each.args, *chain(*each.keywords.items())] for each in (old, new)))
    return type(old) is list and len(old) == len(new) and all(map(_is_equivalent, old, new, strict=True))


def is_same(old: Any, new: Any) -> bool:
    """Return whether two values are the same object, or equal plain values."""
    return old is new or (type(old) is type(new) and isinstance(old, PLAIN) and old == new)
