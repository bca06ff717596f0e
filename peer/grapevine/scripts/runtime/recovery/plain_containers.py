"""Compares and overwrites containers that hold only numbers and strings, at any depth, such as a history of dicts."""

from collections import Counter, OrderedDict, defaultdict, deque
from collections.abc import Container
from itertools import chain
from typing import Any, Final

import numpy

#: A container with more elements or more characters counts as data.
MAX_ELEMENTS, MAX_CHARACTERS = 200_000, 4 << 20
MAX_DEPTH: Final = 8
MAPPINGS: Final = frozenset({dict, OrderedDict, defaultdict, Counter})
CONTAINERS: Final = MAPPINGS | {list, tuple, deque, set, frozenset}
_LEAVES: Final = (int, float, str, type(None), numpy.integer, numpy.floating, numpy.bool_)


def leaves_of(value: Any) -> tuple[Any, ...] | None:
    """Return the keys and elements at all depths. Return None if there are too many, or objects of other types."""
    leaves, level = list[Any](), [value]
    for _ in range(MAX_DEPTH):
        if not all(kind in CONTAINERS or issubclass(kind, _LEAVES) for kind in set(map(type, level))):
            return None
        leaves += [each for each in level if type(each) not in CONTAINERS]
        if not (containers := [each for each in level if type(each) in CONTAINERS]):
            return tuple(leaves) if sum(len(each) for each in leaves if type(each) is str) <= MAX_CHARACTERS else None
        if len(leaves) + sum(map(len, containers)) > MAX_ELEMENTS:
            return None
        level = [*chain(*containers, *(each.values() for each in containers if type(each) in MAPPINGS))]
    return None


def merged(own: Any, new: Any, kept: Container[object] = (), *, is_deep: bool = True) -> Any:
    """Return a value that equals `new`. If possible it is `own`, because other variables may refer to that container.

    Args:
        kept: The keys of a dict that keep their values.
        is_deep: Whether the inner containers are reused too. That is wrong if other variables should now refer to other ones.
    """
    if type(own) is not type(new) or type(own) not in (*MAPPINGS, list, deque, set):
        return new
    if own == new:
        return own
    if type(own) in MAPPINGS:
        for key in [key for key in own if key not in new and key not in kept]:
            del own[key]
        for key, each in new.items():
            if key not in own or key not in kept:
                own[key] = merged(own.get(key), each) if is_deep else each
        return own
    if is_deep and type(own) is not set and len({*map(id, own)}) == len(own) == len(new):
        new = [*map(merged, own, new, strict=True)]
    own.clear()
    (own.update if type(own) is set else own.extend)(new)
    return own
