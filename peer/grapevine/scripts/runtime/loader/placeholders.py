"""Placeholder batches for skipped steps.

Each process of a DataLoader loads one small batch per epoch, and then returns copies of it. A placeholder comes from the script's own
`collate_fn`, so it can have any type, such as a list of images or a batch of graphs."""

import copy
import gc
import itertools
from contextlib import AbstractContextManager, suppress
from typing import Any

from grapevine.scripts.runtime.patching import Method, patched
from grapevine.scripts.runtime.state.heap import instances_of
from grapevine.scripts.system.torch_internals import MapFetcher


class _SkippedIndices(list[Any]):
    """The indices of a skipped batch."""


class _SkippedIndex(int):
    """The index of a skipped batch, in a dataset that returns full batches."""


def request_placeholder(indices: Any, *, is_batch: bool) -> Any:
    """Mark the indices of a batch as skipped. A worker that was started without `placeholder_batches` just loads them."""
    if isinstance(indices, int):
        return _SkippedIndex(indices)
    return _SkippedIndices(indices) if is_batch else indices


def placeholder_batches() -> AbstractContextManager[object]:
    """Make the loaders of this process understand `request_placeholder` inside a `with` block."""
    return patched(MapFetcher, "fetch", _fetch)


def _fetch(read: Method) -> Method:
    def new(fetcher: Any, request: Any) -> Any:
        if not isinstance(request, _SkippedIndices | _SkippedIndex):
            return read(fetcher, request)
        if (placeholder := getattr(fetcher, "grapevine_placeholder", None)) is not None:
            return copy.deepcopy(placeholder)  # the script may change its batch in place
        batch = read(fetcher, request)
        with suppress(Exception):  # a batch that can't be copied is loaded each time
            fetcher.grapevine_placeholder = copy.deepcopy(batch)
        return batch

    return new


def is_cycled(iterator: object) -> bool:
    """Return whether `itertools.cycle` reads an iterator, directly or through a wrapper. It would repeat placeholders in real steps."""
    inner = gc.get_referents(*instances_of(itertools.cycle))
    return iterator is not None and any(each is iterator for each in (*inner, *gc.get_referents(*inner)))
