"""Reads samples of a map-style dataset, with one call if it has `__getitems__`."""

from collections.abc import Callable, Iterable
from typing import Any

import numpy as np
from torch import Tensor
from torch.utils.data import Dataset, Subset


def fetch(dataset: Dataset[Any], indices: Iterable[int]) -> list[Any]:
    """Return the samples with these indices."""
    wanted = [*indices]
    if type(dataset) is Subset:
        return fetch(dataset.dataset, [dataset.indices[i] for i in wanted])
    if wanted and reads_batches(dataset):
        read = dataset.__getitems__  # type: ignore[attr-defined]
        samples: list[Any] = read(wanted.copy())
        if not _is_collated(samples, wanted, read):
            return samples
    return [dataset[i] for i in wanted]


def _is_collated(result: object, indices: list[int], read: Callable[[list[int]], Any]) -> bool:
    """Return whether `read` has returned a batch for these indices, instead of a list of samples."""
    if not isinstance(result, list) or len(result) != len(indices):
        return True
    if not any(isinstance(each, Tensor | np.ndarray) and each.shape[:1] == (len(indices),) for each in result):
        return False
    # The batch `[inputs, targets]` looks like two samples, but it has the same length for any number of indices.
    others = indices[:1] if len(indices) > 1 else 2 * indices
    return len(read(others)) == len(result)


def reads_batches(dataset: Dataset[Any]) -> bool:
    """Return whether `fetch` calls `__getitems__`. Then a batch must come from one call, which may pad its samples to the longest.

    The method of a base class or a wrapped dataset does not count, because it would skip the class's own `__getitem__`.
    """
    if type(dataset) is Subset:
        return reads_batches(dataset.dataset)
    for base in type(dataset).__mro__:
        if vars(base).keys() & {"__getitem__", "__getitems__"}:
            return vars(base).get("__getitems__") is not None
    return False
