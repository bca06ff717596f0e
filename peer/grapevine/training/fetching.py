"""Reads samples of a map-style dataset, with one call if it has `__getitems__`."""

from collections.abc import Callable, Iterable, Mapping
from typing import Any

import numpy as np
import torch
from torch import Tensor
from torch.utils.data import Dataset, Subset

from grapevine.system.torch_internals import tree_leaves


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


def fetch_with_parts(dataset: Dataset[Any], indices: list[int], size: int) -> tuple[list[Any], list[list[Any]]]:
    """Return the samples of a batch, and those of its parts of this size.

    If `__getitems__` pads to the longest sample, each part has its own padding, as in the training. With a random transform, the parts are
    slices of the batch, because another call would return other values.
    """
    samples, starts = fetch(dataset, indices), range(0, len(indices), size)

    def read_parts() -> list[list[Any]]:
        return [fetch(dataset, indices[start : start + size]) for start in starts]

    if (
        reads_batches(dataset)
        and _shapes(parts := read_parts()) != _shapes(samples)
        and _are_equal([samples, parts], [fetch(dataset, indices), read_parts()])
    ):
        return samples, parts
    return samples, [samples[start : start + size] for start in starts]


def _leaves(samples: object) -> list[Any]:
    """Return all values, also those in a mapping that is no dict, such as the output of a tokenizer."""
    found = (_leaves([*each.values()]) if isinstance(each, Mapping) else [each] for each in tree_leaves(samples))
    return [leaf for leaves in found for leaf in leaves]


def _shapes(samples: object) -> list[object]:
    return [each.shape if isinstance(each, Tensor | np.ndarray) else () for each in _leaves(samples)]


def _are_equal(first: object, second: object) -> bool:
    return _shapes(first) == _shapes(second) and all(
        torch.equal(one, other) if isinstance(one, Tensor) else np.array_equal(one, other)
        for one, other in zip(_leaves(first), _leaves(second), strict=True)
    )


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
