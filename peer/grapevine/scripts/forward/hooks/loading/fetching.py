"""Loads a batch, and records what another process needs to skip it. This runs in the DataLoader's workers, if it has any.

A fast-forwarding peer does not load its batches. It builds a placeholder from each batch's outline (outline.py), and sets the random
generators and the position of a streaming dataset as if it had loaded the batch.
"""

import copy
from collections.abc import Iterator, Mapping
from contextlib import ExitStack, contextmanager
from functools import cache
from typing import Any, NamedTuple
from weakref import WeakKeyDictionary

from grapevine.scripts.forward.hooks.loading.dataset_state import STREAM, DatasetState
from grapevine.scripts.forward.hooks.loading.host_batches import BatchDestination, publish
from grapevine.scripts.forward.hooks.loading.outline import VALUE_BYTES, BatchOutline, UnsupportedValue
from grapevine.scripts.runtime import local_time
from grapevine.scripts.runtime.patching import Method, patched
from grapevine.scripts.system.torch_internals import MapFetcher, StreamFetcher

_states: WeakKeyDictionary[Any, DatasetState] = WeakKeyDictionary()


class LoadedBatch(NamedTuple):
    """A batch and its description.

    Attributes:
        seconds: How long loading took.
        changes: The encoded states, after loading, of the RNGs that it used and of a streaming dataset. Empty if they can't be restored.
        outline: The batch's encoded structure, small values and tensor shapes. Empty if the batch can't be skipped.
        obstacle: Why the batch can't be skipped.
    """

    batch: Any
    seconds: float = 0.0
    changes: bytes = b""
    outline: bytes = b""
    checksum: int = 0
    obstacle: str = ""


class BatchRequest(NamedTuple):
    """The request for a batch, which a worker gets instead of the bare indices.

    Attributes:
        changes: The RNG and dataset states to restore first, because batches were skipped since the last request.
        is_described: Whether to also record the state changes, the outline and the checksum.
        destination: Where the other processes of this host get the result.
    """

    indices: Any
    changes: Mapping[str, Any]
    is_described: bool
    destination: BatchDestination | None = None

    def __reduce__(self) -> tuple[Any, ...]:
        return _receive_request, tuple(self)


#: Keeps the patches of a worker until it ends.
_worker_patches = ExitStack()


def _receive_request(*fields: Any) -> BatchRequest:
    """Unpickle a request, and patch the worker's fetchers. This works with every start method and needs no `worker_init_fn`."""
    for fetcher_class in (MapFetcher, StreamFetcher):
        _accept_requests(fetcher_class)
    return BatchRequest(*fields)


@cache
def _accept_requests(fetcher_class: Any) -> None:
    """Patch a fetcher class, once, so that it accepts a `BatchRequest` in place of indices."""

    def accepting(original: Method) -> Method:
        def fetch(fetcher: Any, indices: Any) -> Any:
            return load(fetcher, indices) if isinstance(indices, BatchRequest) else original(fetcher, indices)

        return fetch

    _worker_patches.enter_context(patched(fetcher_class, "fetch", accepting))


def state_of(fetcher: Any) -> DatasetState:
    """Return the cached `DatasetState` of a fetcher's dataset."""
    if fetcher not in _states:
        _states[fetcher] = DatasetState(fetcher.dataset, fetcher.collate_fn)
    return _states[fetcher]


def load(fetcher: Any, request: BatchRequest) -> LoadedBatch:
    """Load a batch. Raises the exceptions of the dataset."""
    if not (request.is_described or request.changes):
        began = local_time.monotonic()
        return LoadedBatch(fetcher.fetch(request.indices), local_time.monotonic() - began)
    state = state_of(fetcher)
    with _continued_stream(fetcher, request.changes.get(STREAM)):
        state.restore(request.changes)
        before = state.snapshot()
        began = local_time.monotonic()
        loaded = LoadedBatch(fetcher.fetch(request.indices), local_time.monotonic() - began)
    loaded = _describe(fetcher, loaded, *state.changes_since(before))
    if request.destination is not None and loaded.changes:
        publish(loaded, request.destination)
    return loaded


def _describe(fetcher: Any, loaded: LoadedBatch, changes: dict[str, Any], counter: str) -> LoadedBatch:
    """Add what another peer needs to skip the batch (state changes, outline and checksum), or the reason why it can't."""
    if isinstance(fetcher, StreamFetcher):
        if not (hasattr(fetcher.dataset, "state_dict") and hasattr(fetcher.dataset, "load_state_dict")):
            return loaded._replace(obstacle="it is an IterableDataset without state_dict() and load_state_dict()")
        if fetcher.ended:  # the state may already be that of the next epoch
            return loaded
        try:
            changes[STREAM] = fetcher.dataset.state_dict()
        except Exception as error:  # the script itself does not need this method
            return loaded._replace(obstacle=f"its state_dict() raised {type(error).__name__}")
    elif counter:
        return loaded._replace(obstacle=f"loading a batch changes {counter}")
    try:
        loaded = loaded._replace(changes=BatchOutline(changes).encode())
        outline = BatchOutline(loaded.batch)
        return loaded._replace(outline=outline.encode(VALUE_BYTES), checksum=outline.checksum())
    except UnsupportedValue as error:
        return loaded._replace(obstacle=f"its {'batches contain' if loaded.changes else 'state contains'} {error}")


@contextmanager
def _continued_stream(fetcher: Any, state: object) -> Iterator[None]:
    """Let the fetch inside a `with` block continue a streaming dataset from a state, if there is one."""
    if state is None:
        yield
        return
    attributes = vars(fetcher.dataset)
    before = copy.copy(attributes)
    fetcher.dataset.load_state_dict(state)
    fetcher.dataset_iter = iter(fetcher.dataset)
    try:
        yield
    finally:
        # Hugging Face's datasets keep the argument, and would begin each later epoch there too.
        for name, value in before.items():
            if value is None and attributes.get(name) is state:
                attributes[name] = None
