"""Reads samples of a map-style dataset, with one call if it has `__getitems__`."""

from collections.abc import Iterable
from typing import Any

from torch.utils.data import Dataset, Subset


def fetch(dataset: Dataset[Any], indices: Iterable[int]) -> list[Any]:
    """Return the samples with these indices."""
    wanted = [*indices]
    if type(dataset) is Subset:
        return fetch(dataset.dataset, [dataset.indices[i] for i in wanted])
    if wanted and _reads_batches(type(dataset)):
        samples = dataset.__getitems__(wanted.copy())  # type: ignore[attr-defined]
        if isinstance(samples, list) and len(samples) == len(wanted):  # otherwise it has collated them
            return samples
    return [dataset[i] for i in wanted]


def _reads_batches(kind: type) -> bool:
    """Return whether a class has `__getitems__`. One from a base class or a wrapped dataset would skip the class's own `__getitem__`."""
    for base in kind.__mro__:
        if vars(base).keys() & {"__getitem__", "__getitems__"}:
            return vars(base).get("__getitems__") is not None
    return False
