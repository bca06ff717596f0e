"""Summarizes a task's training set and frozen weights, so that the handshake can refuse a peer that solves another problem.

A wrong refusal stops a correct run, so the summary leaves out whatever may differ between correct hosts: inputs, strings, labels that
change from one read to the next, and anything that can't be read quickly and without side effects.
"""

from __future__ import annotations

import inspect
import io
import math
import pickle
import random
import re
import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import suppress
from dataclasses import is_dataclass
from functools import cache
from itertools import islice
from queue import Queue, SimpleQueue
from socket import socket
from types import FunctionType, ModuleType
from typing import Any, Final, NamedTuple
from zlib import crc32

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor, nn
from torch.utils.data import Dataset, IterableDataset, TensorDataset

from grapevine.options.problem import Problem, Sketch
from grapevine.training.data.sampling import ShardedStream, generator
from grapevine.training.devices import CPU
from grapevine.training.seeding import preserved_generators, seeded
from grapevine.training.task import num_samples

#: How many samples are compared. With fewer than the minimum, random labels could look constant.
SAMPLES: Final = 64
MIN_SAMPLES: Final = 8
#: Each sample is read this many times, to find random labels. The first read takes no further samples after READ_SECONDS.
READS: Final = 3
READ_SECONDS: Final = 2.0
#: How many elements of a tensor are read, and how many projections of them stand for a frozen tensor.
ELEMENTS: Final = 2048
PROJECTIONS: Final = 8
#: With these limits, the summary fits into a control message.
MAX_FIELDS: Final = 8
MAX_TENSORS: Final = 1024
#: Tolerances relative to the root mean square. They allow for bfloat16, and for masks and images from another decoder.
WEIGHT_TOLERANCE: Final = 0.01
SCALAR_TOLERANCE: Final = 0.05
ARRAY_TOLERANCE: Final = 0.25
#: For values that consist only of rounding errors, such as the mean of centered data.
ABSOLUTE_TOLERANCE: Final = 1e-5
#: A larger dataset object is not copied.
COPIED_BYTES: Final = 32 << 20
COPIED_OBJECTS: Final = 100_000

_GENERATORS: Final[Mapping[type, Callable[[int], object]]] = {
    random.Random: random.Random,
    np.random.Generator: np.random.default_rng,
    np.random.RandomState: np.random.RandomState,
    torch.Generator: lambda seed: torch.Generator().manual_seed(seed),
}
_LABEL_KEY: Final = re.compile(r"label|target|class|^y$|input_ids", re.IGNORECASE)
_HOST_KEY: Final = re.compile(r"path|file|hash|time|(^|_)u?id$", re.IGNORECASE)


def describe_problem(dataset: Dataset[Any], module: nn.Module, *, is_private: bool) -> Problem:
    """Return what the peers of a task compare. The global generators and the position of a stream do not change.

    Args:
        dataset: The training set, as `with_shards` returns it.
        module: The initial model, before any forward pass.
        is_private: Whether each host has its own data. The result is then empty, because frozen weights can derive from the data too.
    """
    if is_private:
        return Problem()
    labels: tuple[Sketch, ...] = ()
    with suppress(Exception):  # the training reports an unreadable sample, if this peer ever needs it
        labels = _label_sketches(dataset)
    length = 0 if isinstance(dataset, IterableDataset) else num_samples(dataset)
    return Problem(length, labels, _frozen_sketches(module))


def _frozen_sketches(module: nn.Module) -> tuple[Sketch, ...]:
    frozen = [(name, each) for name, each in module.named_parameters() if not each.requires_grad]
    kept = set(sorted((name for name, _ in frozen), key=_key)[:MAX_TENSORS])
    sketches = []
    for name, tensor in frozen:
        if name in kept:
            with suppress(Exception):  # lazy, sparse and meta tensors, and some subclasses, can't be indexed
                values, scale = _project(tensor)
                sketches.append(_sketch(name, values.tolist(), WEIGHT_TOLERANCE * scale))
    return tuple(sketches)


class _Label(NamedTuple):
    """One field of one sample, as its projections."""

    values: list[float]
    tolerance: float


def _label_sketches(dataset: Dataset[Any]) -> tuple[Sketch, ...]:
    if isinstance(dataset, ShardedStream):
        if dataset.shards:  # a host may have only the files of its own shard
            return ()
        dataset = dataset.whole
    reads: list[list[dict[str, _Label]]] = []
    next_draws = []
    for seed in range(READS):
        with preserved_generators(), seeded(seed, CPU):
            try:
                source = dataset if type(dataset) is TensorDataset else _copy(dataset, seed)
            except Exception:
                if isinstance(dataset, IterableDataset):  # reading the original could consume its samples
                    return ()
                source = dataset
            read = _read(source, len(reads[0]), math.inf) if reads else _read(source, SAMPLES, READ_SECONDS)
            next_draws.append((random.random(), np.random.random(), torch.rand((), device="cpu").item()))
        if len(read) < MIN_SAMPLES:
            return ()
        reads.append(read)
    if any(len(set(draws)) < READS for draws in zip(*next_draws, strict=True)):
        return ()  # the dataset seeds a global generator, possibly with the time or the process id
    sketches = []
    for name in sorted({name for sample in reads[0] for name in sample})[:MAX_FIELDS]:
        first, *others = ([sample.get(name, _Label([0.0] * PROJECTIONS, 0.0)) for sample in read] for read in reads)
        if all(other == first for other in others):
            tolerance = math.hypot(*(label.tolerance for label in first)) / math.sqrt(len(first))
            # The samples use the projections in turn, because a single one can hide the difference between two classes.
            values = [label.values[i % PROJECTIONS] for i, label in enumerate(first)]
            sketches.append(_sketch(name, values, tolerance))
    return tuple(sketches)


def _read(dataset: Dataset[Any], count: int, seconds: float) -> list[dict[str, _Label]]:
    """Return the labels of the first samples of a stream, or of samples from all over a map-style dataset."""
    deadline, labels = time.monotonic() + seconds, []
    if isinstance(dataset, IterableDataset):
        samples: Iterator[Any] = islice(dataset, count)
    else:
        samples = (dataset[index] for index in _positions(num_samples(dataset), count).tolist())
    for sample in samples:
        labels.append(_labels_of(sample))
        if time.monotonic() > deadline:
            break
    return labels


def _labels_of(sample: Any) -> dict[str, _Label]:
    """Return the targets of a sample by name. In a tuple, they are the last item with numbers, because a path may follow them."""
    if isinstance(sample, tuple | list) and len(sample) > 1 and not all(isinstance(each, int) for each in sample):
        for place in range(len(sample) - 1, 0, -1):
            if fields := dict(islice(_fields(f"sample[{place}]", sample[place]), MAX_FIELDS)):
                return fields
        return {}
    return dict(islice(_fields("sample", sample), MAX_FIELDS))


def _fields(name: str, value: Any) -> Iterator[tuple[str, _Label]]:
    if is_dataclass(value):
        value = {key: getattr(value, key) for key in value.__dataclass_fields__}
    if isinstance(value, Mapping):
        keys = sorted(key for key in value if isinstance(key, str))
        for key in [*filter(_LABEL_KEY.search, keys)] or [key for key in keys if not _HOST_KEY.search(key)]:
            yield from _fields(f"{name}[{key!r}]", value[key])
    elif isinstance(value, tuple | list) and not all(isinstance(each, int | float | np.number) for each in value):
        for place, part in enumerate(value):
            yield from _fields(f"{name}[{place}]", part)
    elif isinstance(value, Tensor | np.ndarray | np.generic | int | float | tuple | list):
        array = value if isinstance(value, Tensor) else np.asarray(value)
        kind = ("f" if array.is_floating_point() else "i") if isinstance(array, Tensor) else array.dtype.kind
        if kind in "biuf" and (size := math.prod(array.shape)):
            values, scale = _project(array)
            tolerance = ARRAY_TOLERANCE if size > 1 else SCALAR_TOLERANCE if kind == "f" else 0.0
            yield name, _Label(values.tolist(), tolerance * scale)


def _project(array: Tensor | NDArray[Any]) -> tuple[NDArray[np.float64], float]:
    """Return random projections [PROJECTIONS] of some elements, and the root mean square of these, which has the same magnitude."""
    array = array.detach() if isinstance(array, Tensor) else array
    if (size := math.prod(array.shape)) > ELEMENTS:
        array = array[np.unravel_index(_positions(size, ELEMENTS), tuple(array.shape))]
    if isinstance(array, Tensor):
        array = (array.abs() if array.is_complex() else array).cpu().double().numpy()
    elements = array.astype(np.float64).ravel()
    elements[~(np.abs(elements) < 1e30)] = 0.0  # the results must be finite in float32
    if size <= 1:
        return np.full(PROJECTIONS, elements.sum()), abs(elements.sum())
    elements /= math.sqrt(len(elements))
    return (_directions()[:, : len(elements)] * elements).sum(axis=1), math.sqrt(np.square(elements).sum())


@cache
def _bits() -> NDArray[np.int64]:
    """Return random numbers [1 + PROJECTIONS, ELEMENTS] of 63 bits, which are equal with all versions of numpy."""
    return (generator(0, "problem").bit_generator.random_raw((1 + PROJECTIONS, ELEMENTS)) >> 1).astype(np.int64)


@cache
def _directions() -> NDArray[np.float64]:
    return (_bits()[1:] / 2.0**62 - 1) * math.sqrt(3)  # with variance 1


def _positions(size: int, count: int) -> NDArray[np.int64]:
    return _bits()[0, :count] % size


def _key(name: str) -> int:
    return crc32(name.encode())


def _sketch(name: str, values: list[float], tolerance: float) -> Sketch:
    """Round to float32 as the message does, so that both peers compare the same numbers."""
    tolerance, *values = np.array([tolerance + ABSOLUTE_TOLERANCE, *values], np.float32).tolist()
    return Sketch(_key(name), tuple(values), tolerance, name)


def _copy(dataset: Dataset[Any], seed: int) -> Dataset[Any]:
    """Return a deep copy whose generators have this seed. Raise an exception if the dataset is large or has an open source."""
    file = _BoundedFile()
    pickler = _Pickler(file, seed)
    pickler.dump(dataset)
    file.seek(0)

    class Unpickler(pickle.Unpickler):
        def persistent_load(self, key: int) -> object:
            return pickler.kept[key]

    copy: Dataset[Any] = Unpickler(file).load()
    return copy


class _BoundedFile(io.BytesIO):
    def write(self, data: Any) -> int:
        if self.tell() + memoryview(data).nbytes > COPIED_BYTES:
            raise pickle.PicklingError("the dataset is too large")
        return super().write(data)


class _Pickler(pickle.Pickler):
    """Unlike `deepcopy`, this gives up early on a large object.

    Attributes:
        kept: The objects that the copy gets without pickling, such as code and read-only arrays, by id.
    """

    def __init__(self, file: _BoundedFile, seed: int) -> None:
        super().__init__(file, pickle.HIGHEST_PROTOCOL)
        self.kept: dict[int, object] = {}
        self._seed = seed
        self._num_objects = 0

    def persistent_id(self, value: Any) -> int | None:
        self._num_objects += 1
        if make := _GENERATORS.get(type(value)):  # its seed may come from the operating system
            self.kept[id(value)] = make(self._seed)
            return id(value)
        is_read_only = isinstance(value, np.ndarray) and not value.flags.writeable
        is_table = hasattr(type(value), "__getitems__") and hasattr(type(value), "__del__")  # a `datasets.Dataset`
        if is_read_only or is_table or isinstance(value, type | FunctionType | ModuleType):
            if id(value) not in self.kept and _uses_open_source(value):
                raise pickle.PicklingError("a copy would read from the same source")
            self.kept[id(value)] = value
            return id(value)
        if self._num_objects > COPIED_OBJECTS or _num_bytes(value) > COPIED_BYTES:
            raise pickle.PicklingError("the dataset is too large")
        if hasattr(type(value), "__del__"):
            raise pickle.PicklingError("a copy could close or delete the files of the original")
        return None


def _num_bytes(value: object) -> int:
    if isinstance(value, Tensor):
        return value.untyped_storage().nbytes()
    return value.nbytes if isinstance(value, np.ndarray) else len(value) if isinstance(value, str) else 0


def _uses_open_source(code: object) -> bool:
    """Return whether a function, or a stream's class, refers to an outer variable that reading consumes."""
    if isinstance(code, type) and issubclass(code, IterableDataset):
        return any(_uses_open_source(member) for _, member in inspect.getmembers(code) if not isinstance(member, type))
    values = [code]
    if isinstance(code, FunctionType):
        variables = inspect.getclosurevars(code)
        values = [*variables.nonlocals.values(), *variables.globals.values()]
    return any(isinstance(value, Iterator | Queue | SimpleQueue | socket) for value in values)
