"""Passes a block of samples and its batch from a loader worker to the process that trains, which copies neither.

Each worker has one file in memory. It writes a block to the first free slot of that file, and sends only the positions through its pipe.
The receiver maps the slot, and frees it when nothing refers to it any more. So a batch needs no descriptor and no new pages.
"""

import io
import mmap
import os
import pickle
import weakref
from contextlib import suppress
from functools import cached_property
from itertools import count
from multiprocessing.reduction import DupFd, ForkingPickler
from typing import Any, Final, NamedTuple

import numpy as np
import torch
from torch import Tensor

from grapevine.system.memory_file import CAN_SHARE, create_memory_file

#: The distance between the slots of a file. Only the pages that are written need memory.
SLOT_BYTES: Final = 1 << 38
#: The receiver copies the arrays of a batch that are this many times smaller than their block, so that kept labels can't hold its slot.
SMALL_PART: Final = 16
#: The first byte of a slot tells whether it is in use. Arrays begin at multiples of this, as those of torch do.
_ALIGNMENT: Final = 64
_FREE, _IN_USE = b"\0", b"\1"

#: The positions of the arrays of a value in its slot. The last one is that of its pickle.
type _Parts = list[slice]
#: For tensors of the samples, the equal views of their batch. Those are written only once.
type Rows = dict[Tensor, Tensor]

#: The files that this process has created, by their descriptors.
_FILES: Final = weakref.WeakValueDictionary[int, "BlockFile"]()


class Loaded(NamedTuple):
    """Samples, each of which may be `Packed`, and their batch if a worker has collated exactly these."""

    samples: list[Any]
    batch: Any = None


class _Block:
    """The samples in a slot."""

    def __init__(self, memory: memoryview, parts: _Parts) -> None:
        self._memory, self._parts = memory, parts

    @cached_property
    def samples(self) -> list[Any]:
        *arrays, data = (self._memory[each] for each in self._parts)
        samples: list[Any] = pickle.loads(data, buffers=arrays)
        return samples


class Packed(NamedTuple):
    """A sample that is not unpickled, because the worker's batch usually suffices."""

    block: _Block
    number: int


def unpacked(sample: Any) -> Any:
    """Return a sample of `Loaded`."""
    return sample.block.samples[sample.number] if isinstance(sample, Packed) else sample


class BlockFile:
    """The file of one worker. The receiver creates it, and the worker inherits it.

    Args:
        inherited, key: The descriptor in a spawned worker, and that in the receiver.
    """

    def __init__(self, inherited: Any = None, key: int = -1) -> None:
        self._file = create_memory_file() if inherited is None else inherited.detach()
        self._key = self._file if inherited is None else key
        weakref.finalize(self, os.close, self._file).atexit = False
        _FILES[self._key] = self

    def __reduce__(self) -> Any:
        return BlockFile, (DupFd(self._file), self._key)

    def write(self, loaded: Loaded, rows: Rows) -> _Written:
        """Copy a block to a free slot. Raises OSError."""
        start = next(each for each in count(0, SLOT_BYTES) if os.pread(self._file, 1, each) != _IN_USE)
        slot = _Slot(self._file, start)
        batch, samples = slot.add(loaded.batch, {}), slot.add(loaded.samples, rows)
        os.pwrite(self._file, _IN_USE, start)
        return _Written((self._key, start, slot.size, batch, samples, len(loaded.samples)))

    def read(self, start: int, size: int, batch: _Parts, samples: _Parts, num_samples: int) -> Loaded:
        """Return the block in a slot. Each mapping is private, so a model that changes its input in place leaves the samples intact."""
        lease = _Lease()
        weakref.finalize(lease, self._free, start, os.getpid()).atexit = False
        of_batch, of_samples = (
            _Mapping(self._file, size, access=mmap.ACCESS_COPY, offset=start, trackfd=False) for _ in range(2)
        )
        of_batch.lease = of_samples.lease = lease
        *arrays, data = (memoryview(of_batch)[each] for each in batch)
        buffers = [np.array(each) if len(each) * SMALL_PART < size else each for each in arrays]
        block = _Block(memoryview(of_samples), samples)
        return Loaded([Packed(block, i) for i in range(num_samples)], pickle.loads(data, buffers=buffers))

    def _free(self, start: int, receiver: int) -> None:
        if os.getpid() == receiver:  # a forked process has only a copy of the lease
            os.pwrite(self._file, _FREE, start)


def block_files(num_workers: int) -> list[BlockFile]:
    """Return a file for each worker, or none if this system has no such files."""
    with suppress(OSError):
        return [BlockFile() for _ in range(num_workers * CAN_SHARE)]
    return []


class _Lease:
    """A slot is in use while this exists."""


class _Mapping(mmap.mmap):
    lease: _Lease


class _Written:
    """Arrives as `Loaded`. So the slot is also freed if the DataLoader discards the block."""

    def __init__(self, arguments: tuple[Any, ...]) -> None:
        self._arguments = arguments

    def __reduce__(self) -> Any:
        return _arrived, self._arguments


def _arrived(key: int, *arguments: Any) -> Loaded:
    return _FILES[key].read(*arguments)


class _Slot:
    """Appends values to a slot."""

    def __init__(self, file: int, start: int) -> None:
        self._file, self._start, self.size = file, start, 1
        self._earlier: list[tuple[memoryview, int, int]] = []  # the arrays of earlier values, with address and position

    def add(self, value: Any, rows: Rows) -> _Parts:
        arrays: list[memoryview] = []

        def is_in_pickle(buffer: pickle.PickleBuffer) -> bool:
            if not (is_small := len(buffer.raw()) < mmap.PAGESIZE):
                arrays.append(buffer.raw())
            return is_small

        def reduce(tensor: Tensor) -> Any:
            return by_value(rows.get(tensor, tensor))

        pickler = ForkingPickler(data := io.BytesIO(), 5, True, is_in_pickle)  # it takes no keywords
        pickler.dispatch_table = {**pickler.dispatch_table, Tensor: reduce}
        pickler.dump(value)
        parts = [(rows and self._find(each)) or self._append(each) for each in arrays]
        self._earlier += [(each, _address(each), part.start) for each, part in zip(arrays, parts, strict=True)]
        return [*parts, self._append(data.getbuffer())]

    def _find(self, array: memoryview) -> slice | None:
        address = _address(array)
        for whole, first, position in self._earlier:
            if 0 <= (offset := address - first) <= len(whole) - len(array):
                return slice(position + offset, position + offset + len(array))
        return None

    def _append(self, data: memoryview) -> slice:
        self.size = first = self.size + -self.size % _ALIGNMENT
        while rest := data[self.size - first :]:
            self.size += os.pwrite(self._file, rest, self._start + self.size)
        return slice(first, self.size)


def _address(array: memoryview) -> int:
    return np.asarray(array).ctypes.data


def by_value(tensor: Tensor) -> Any:
    """Reduce a tensor for a pickler, without torch's shared memory, in which it would hold a file descriptor."""
    with suppress(TypeError, RuntimeError):  # numpy lacks the dtype or the layout
        if tensor.dtype is torch.bfloat16:
            return Tensor.view, (tensor.view(torch.int16), tensor.dtype)
        return torch.from_numpy, (tensor.numpy(),)
    return tensor.detach().clone().__reduce_ex__(4)  # type: ignore[no-untyped-call]  # a view would send its whole storage
