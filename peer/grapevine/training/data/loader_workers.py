"""Prefetches the samples of a task with persistent DataLoader workers.

The workers send single samples, because the size of a pass is known only when the peer starts it. With a map-style dataset, they also
collate a batch of the expected size. Both travel through memory (block_files.py).
"""

import hashlib
import math
import os
import random
import sys
import threading
from collections import deque
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import suppress
from functools import partial
from itertools import count, islice
from multiprocessing import parent_process, util
from multiprocessing.reduction import ForkingPickler
from operator import methodcaller
from types import FrameType
from typing import Any, Final

import numpy as np
import torch
from torch import Tensor
from torch.utils.data import DataLoader, Dataset, IterableDataset, get_worker_info

from grapevine.system.generators import SECRET_BIT, seed_cpu_generators
from grapevine.training.data.block_files import BlockFile, Loaded, Rows, block_files, by_value, unpacked
from grapevine.training.data.map_epochs import MapEpochs, with_positions
from grapevine.training.data.samplers import SELECTING
from grapevine.training.data.sampling import SampleStream
from grapevine.training.data.streams import Epochs
from grapevine.training.data.worker_start import worker_context
from grapevine.training.devices import CPU, as_task_default
from grapevine.training.fetching import fetch, reads_batches
from grapevine.training.torch_internals import collate_by_type, collate_functions, collate_tensors

#: The workers of a stream take turns after this many samples. Positions in checkpoints refer to the resulting order.
BLOCK: Final = 8


class Prefetched:
    """Loads the samples of a map-style dataset ahead, in the order in which a peer will probably need them.

    Args:
        collate: The task's collate function, which must leave the samples unchanged. None is torch's default.

    Attributes:
        joins_blocks: Whether a pass may have the samples of several blocks, or a part of one. Otherwise the workers restart for a new size.
    """

    def __init__(
        self,
        dataset: Dataset[Any],
        options: Mapping[str, Any],
        order: SampleStream,
        collate: Callable[[list[Any]], Any] | None,
        epochs: MapEpochs | None = None,
    ) -> None:
        self._in_workers = _InWorker(dataset, epochs, options.get("worker_init_fn"))
        self._collate = collate
        self._dataset = dataset
        self._options = {**options, "worker_init_fn": self._in_workers.start}
        self._order = order
        self._sampler = _Sampler(order, has_positions=epochs is not None)
        self._loader: DataLoader[Any] | None = None
        self._blocks: Iterator[Loaded] = iter(())
        self._left: list[Any] = []  # of the last block
        self.joins_blocks = not reads_batches(dataset)

    def take(self, indices: list[int], position: int) -> Loaded:
        """Return these samples, the first of which has this position in the order."""
        requested = self._sampler.requested
        if self._loader is None:
            self._order.seek(position)
            seed = self._order.seed
            self._order.chunk_samples = len(indices)
            if self._order.next().tolist() != indices:  # a warm-up, which would seed the workers of all peers alike
                return Loaded(fetch(self._dataset, indices))
            send = partial(_with_batch, self._collate, block_files(self._options["num_workers"]))
            self._loader = _loader(self._in_workers, self._options, seed, batch_sampler=self._sampler, collate_fn=send)
        is_usable = self.joins_blocks or len(indices) == self._sampler.pass_samples
        if not is_usable or list(islice(requested, len(indices))) != indices:
            self._sampler.restart(indices, position)
            self._blocks, self._left = iter(self._loader), []
        self._sampler.pass_samples = len(indices)
        samples, batch = self._left, None
        while len(samples) < len(indices):
            block = next(self._blocks)
            batch = block.batch if not samples and len(block.samples) == len(indices) else None
            samples += block.samples
        self._left = samples[len(indices) :]
        for _ in indices:
            requested.popleft()
        return Loaded(samples[: len(indices)], batch)


class _InWorker(Dataset[Any]):
    """Reads the samples for the keys of `_Sampler`."""

    def __init__(
        self, dataset: Dataset[Any], epochs: MapEpochs | None, initialize: Callable[[int], None] | None
    ) -> None:
        self._dataset, self._epochs, self._initialize = dataset, epochs, initialize

    def __getitems__(self, keys: list[Any]) -> list[Any]:
        return fetch(self._dataset, keys) if self._epochs is None else self._epochs.fetch(keys)

    def start(self, worker: int) -> None:
        """Show the task's code its own dataset as that of this worker, and call its `worker_init_fn`."""
        object.__setattr__(get_worker_info(), "dataset", self._dataset)
        if self._initialize is not None:
            self._initialize(worker)


def _with_batch(collate: Callable[[list[Any]], Any] | None, files: list[BlockFile], samples: list[Any]) -> object:
    """Collate the samples in a worker. The result arrives as `Loaded`."""
    batch, rows = (collate(samples), {}) if collate is not None else _default_batch(samples)
    return _sent(files, samples, batch, rows)


def _sent(files: list[BlockFile], samples: list[Any], batch: Any = None, rows: Rows | None = None) -> object:
    """Return what a worker puts into its pipe for a block. It arrives as `Loaded`."""
    loaded, worker = Loaded(samples, batch), get_worker_info()
    if files and worker is not None:
        with suppress(OSError):  # the pipe is only slower
            return files[worker.id].write(loaded, rows or {})
    return loaded


def _default_batch(samples: list[Any]) -> tuple[Any, Rows]:
    """Return the result of `default_collate`, which would need /dev/shm here, and its rows."""
    rows: Rows = {}

    def stack(tensors: Sequence[Tensor], **_: object) -> Tensor:
        stacked = torch.stack([*tensors]).contiguous()
        rows.update((each, row) for each, row in zip(tensors, stacked, strict=True) if each.dtype is row.dtype)
        return stacked

    functions = dict(collate_functions)
    if functions[Tensor] is collate_tensors:
        functions[Tensor] = stack
    try:
        return collate_by_type(samples, collate_fn_map=functions), rows
    except Exception:  # the process that trains reports it, if it occurs there too
        return None, {}


class _Sampler:
    """A batch sampler that yields given indices, and then those that follow them in a peer's order.

    Args:
        has_positions: Whether it yields the keys of `MapEpochs`.

    Attributes:
        requested: The indices that the DataLoader has taken. Its user removes those whose samples it has consumed.
        pass_samples: The expected size of the following passes. New blocks end where these do, so that their batches are usable.
    """

    def __init__(self, order: SampleStream, *, has_positions: bool) -> None:
        self._order, self._has_positions, self._position = order, has_positions, 0
        self._first: list[int] = []
        self.pass_samples = 1
        self.requested: deque[int] = deque()

    def restart(self, indices: list[int], position: int) -> None:
        order = self._order
        order.seek(position)
        order.chunk_samples = len(indices)
        order.next()
        self._first, self._position, self.pass_samples = indices, position, len(indices)
        self.requested.clear()

    def __iter__(self) -> Iterator[list[Any]]:
        indices, position = self._first, self._position
        while True:
            self.requested.extend(indices)
            yield with_positions(indices, position) if self._has_positions else indices
            position = self._order.position
            if self._order.stride is None:
                self._order.chunk_samples = self.pass_samples - len(self.requested) % self.pass_samples
            indices = self._order.next().tolist()


def stream_epochs(epochs: Epochs, options: Mapping[str, Any], seed: int, batch_samples: int) -> Iterator[Iterator[Any]]:
    """Yield one epoch of each shard in turn, without end. Peers with the same seed get the same order.

    A stream that does not shard itself among workers gets one worker, because each further one would repeat all samples."""
    stream, num_workers = epochs.start(0), options["num_workers"]
    if num_workers > 1 and not _shards_itself(stream, options):
        num_workers = 1
    ahead = (options.get("prefetch_factor") or 2) * math.ceil(batch_samples / BLOCK)
    if not epochs.are_alike:
        stream, options = _InTurn(epochs, options.get("worker_init_fn")), {**options, "worker_init_fn": None}
    send = partial(_sent, block_files(num_workers))
    loader = _loader(
        stream, options, seed, batch_size=BLOCK, collate_fn=send, num_workers=num_workers, prefetch_factor=ahead
    )
    for following in count(1):
        yield (unpacked(sample) for block in loader for sample in block.samples)
        # Hugging Face increments an epoch in shared memory. If it were not set here first, two workers could both increment it.
        epochs.start(following)


class _InTurn(IterableDataset[Any]):
    """Starts each epoch in a persistent worker, with the next shard. The task's code sees that shard as the worker's dataset."""

    def __init__(self, epochs: Epochs, initialize: Callable[[int], None] | None) -> None:
        self._epochs, self._initialize, self._epoch = epochs, initialize, -1

    def __iter__(self) -> Iterator[Any]:
        self._epoch += 1
        shards, worker = self._epochs.shards, get_worker_info()
        shard = self._epochs.start(self._epoch) if self._epoch else shards[0]  # the worker inherits epoch 0
        assert worker is not None
        object.__setattr__(worker, "dataset", shard)
        if self._initialize is not None and self._epoch < len(shards):
            self._initialize(worker.id)
        yield from shard


def _shards_itself(stream: IterableDataset[Any], options: Mapping[str, Any]) -> bool:
    """Return whether a stream has access to the worker's id, and starts with different samples in workers with equal seeds."""
    probe = _Probe(options.get("worker_init_fn"))
    options = {**options, "worker_init_fn": probe.start}
    loader = _loader(stream, options, 0, batch_size=BLOCK, collate_fn=probe.digest, prefetch_factor=1)
    return len(set(islice(loader, loader.num_workers))) > 1


class _Probe:
    """The part of `_shards_itself` that runs in a worker."""

    def __init__(self, initialize: Callable[[int], None] | None) -> None:
        self._initialize = initialize
        self._has_id = initialize is not None

    def start(self, worker: int) -> None:
        if self._initialize is None:
            sys.setprofile(self._watch)
        else:
            self._initialize(worker)
        random.seed(0)
        np.random.seed(0)
        torch.default_generator.manual_seed(0)

    def _watch(self, frame: FrameType, event: str, argument: object) -> None:
        if frame.f_code is get_worker_info.__code__:
            self._has_id = True
            sys.setprofile(None)

    def digest(self, samples: list[Any]) -> str:
        return hashlib.sha256(ForkingPickler.dumps(samples)).hexdigest() if self._has_id else ""


class _HostLoader(DataLoader[Any]):
    """Its generator and its forked workers can't use an accelerator that the task has made the default device."""

    def __iter__(self) -> Any:
        with as_task_default(CPU):
            return super().__iter__()


def _loader(dataset: Dataset[Any], options: Mapping[str, Any], seed: int, **fixed: Any) -> DataLoader[Any]:
    """Return a DataLoader for blocks of samples. `fixed` overrides the task's options."""
    arguments = {
        "generator": torch.Generator().manual_seed(seed),
        **{key: value for key, value in options.items() if key not in SELECTING},
        "multiprocessing_context": worker_context(options.get("multiprocessing_context")),
        "worker_init_fn": partial(_start_worker, seed, options.get("worker_init_fn")),
        "persistent_workers": True,
        "drop_last": False,
        "in_order": True,
        "pin_memory": False,  # collating copies the samples
        **fixed,
    }
    return _HostLoader(dataset, **arguments)


def _start_worker(seed: int, initialize: Callable[[int], None] | None, worker: int) -> None:
    threading.Thread(target=_exit_with_parent, name="parent-watch", daemon=True).start()
    ForkingPickler.register(Tensor, by_value)
    for storage in (torch.TypedStorage, torch.UntypedStorage):
        ForkingPickler.register(storage, methodcaller("__reduce__"))
    if seed & SECRET_BIT:  # the DataLoader has used only 32 bits of it
        seed_cpu_generators(seed ^ (worker + 1))
    if initialize is not None:
        initialize(worker)


def _exit_with_parent() -> None:
    """End this worker when the process with its DataLoader has ended.

    torch's own check does not suffice: the worker then blocks on writing its prefetched samples, and a fork server hides the parent."""
    parent, first = parent_process(), os.getppid()
    assert parent is not None
    while parent.is_alive() and os.getppid() == first:  # `is_alive` watches a pipe, which other children may hold open
        parent.join(1.0)
    try:  # this removes the semaphores of the task, about which Python would warn
        util._run_finalizers(0)  # type: ignore[attr-defined]
    finally:
        os._exit(0)
