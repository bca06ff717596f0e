"""Summarizes a task's data and frozen weights, so that a peer or a checkpoint with another problem is refused.

A wrong refusal stops a correct run, so the summary leaves out whatever may differ between correct hosts: strings, fields that change from
one read to the next, and anything that can't be read quickly and without side effects.
"""

import hashlib
import inspect
import io
import math
import pickle
import random
import re
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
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
from grapevine.system.user_code import ANNOTATE, global_value
from grapevine.training.data.reading import copied
from grapevine.training.data.sampling import ShardedStream, generator
from grapevine.training.devices import CPU
from grapevine.training.fetching import fetch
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
MAX_TENSORS: Final = 768
#: Tolerances relative to the root mean square. They allow for bfloat16, and for masks and images from another decoder.
WEIGHT_TOLERANCE: Final = 0.01
SCALAR_TOLERANCE: Final = 0.05
ARRAY_TOLERANCE: Final = 0.25
INPUT_TOLERANCE: Final = 0.1
#: The tolerance of samples that must be the same ones, and not only similar.
EXACT_TOLERANCE: Final = 0.002
#: A private site hashes only tensors with this many distinct values, which no partner can guess.
MIN_DISTINCT: Final = 8
#: The batch of the probe has this many samples, or two if each has more than PROBE_ELEMENTS.
PROBE_SAMPLES: Final = 8
PROBE_ELEMENTS: Final = 4096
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
_OF_DATA: Final = ("labels", "inputs", "samples", "start", "behaviour")
_LABEL_KEY: Final = re.compile(r"label|target|class|^y$|input_ids", re.IGNORECASE)
_HOST_KEY: Final = re.compile(r"path|file|hash|time|(^|_)u?id$", re.IGNORECASE)


def describe_problem(
    dataset: Dataset[Any], module: nn.Module, test_data: Dataset[Any] | None = None
) -> tuple[Problem, list[Any]]:
    """Return the fingerprints of data and frozen weights, and a few training samples that all hosts have, if there are any.

    The global generators and the position of a stream do not change.

    Args:
        dataset: The training set, as `with_shards` returns it.
        module: The initial model, before any forward pass.
    """
    length = 0 if isinstance(dataset, IterableDataset) else num_samples(dataset)
    problem = Problem(length, frozen=_frozen_sketches(module, _projected))
    reads, batch = _reads(dataset, READS)
    if not reads:
        return problem, []
    samples = _by_field([[each.labels | each.inputs for each in reads[0]]], EXACT_TOLERANCE)
    if test_data is not None and (tests := _reads(test_data, 1)[0]):
        samples += _by_field([[each.labels | each.inputs for each in tests[0]]], EXACT_TOLERANCE, "test ")
    labels = _by_field([[each.labels for each in read] for read in reads])
    inputs = _by_field([[each.inputs for each in read] for read in reads], INPUT_TOLERANCE)
    return problem._replace(labels=labels, inputs=inputs, samples=samples), batch


def describe_site(module: nn.Module) -> Problem:
    """Return what a site with private data may send. Frozen weights can derive from the data, so it has only short hashes of them."""
    return Problem(frozen=_frozen_sketches(module, _hashed))


def masked(problem: Problem, secret: int) -> Problem:
    """Hide the sketches of a site's data, which contain labels, so that it can share its checkpoints.

    Each value gets a secret offset, which cancels in a comparison. The keys depend on the secret too, so sketches with other offsets are
    not compared.
    """

    def mask(part: str, sketch: Sketch) -> Sketch:
        stream = hashlib.shake_256(f"{secret} {part} {sketch.key}".encode()).digest(8 * (1 + len(sketch.values)))
        key, *offsets = np.frombuffer(stream, "<u8").tolist()
        values = tuple(value + offset / 2**32 for value, offset in zip(sketch.values, offsets, strict=True))
        return Sketch(key, values, 2.0 ** math.ceil(math.log2(sketch.tolerance)), sketch.name)

    parts: dict[str, Any] = {part: tuple(mask(part, each) for each in getattr(problem, part)) for part in _OF_DATA}
    return problem._replace(**parts)


def exact_sketches(name: str, value: Any) -> tuple[Sketch, ...]:
    """Return sketches of the numbers in nested containers, which tolerate only the rounding of float32."""
    fields = islice(_fields(name, value, only_labels=False), MAX_FIELDS)
    return tuple(make_sketch(key, each.values, EXACT_TOLERANCE * each.scale) for key, each in fields)


def _frozen_sketches(module: nn.Module, describe: Callable[[str, Tensor], Sketch | None]) -> tuple[Sketch, ...]:
    frozen = [(name, each) for name, each in module.named_parameters() if not each.requires_grad]
    kept = set(sorted((name for name, _ in frozen), key=_key)[:MAX_TENSORS])
    sketches = []
    for name, tensor in frozen:
        if name in kept:
            with suppress(Exception):  # lazy, sparse and meta tensors, and some subclasses, can't be indexed
                sketches.append(describe(name, tensor))
    return tuple(each for each in sketches if each is not None)


def _projected(name: str, tensor: Tensor) -> Sketch:
    values, scale = project(tensor)
    return make_sketch(name, values.tolist(), WEIGHT_TOLERANCE * scale)


def _hashed(name: str, tensor: Tensor) -> Sketch | None:
    """Return 16-bit hashes of groups of elements in bfloat16. If another CPU rounds an element differently, only one of them changes."""
    rounded = torch.from_numpy(_elements(tensor)).float().bfloat16().float().numpy() + 0.0  # without -0.0
    groups = np.array_split(rounded, PROJECTIONS)
    if min(len(np.unique(each)) for each in groups) < MIN_DISTINCT:
        groups = [rounded] * PROJECTIONS
    if len(np.unique(rounded)) < MIN_DISTINCT:
        return None
    hashes = [int.from_bytes(hashlib.blake2s(each.tobytes(), digest_size=2).digest()) for each in groups]
    return make_sketch(name, hashes, 0.0)


class _Field(NamedTuple):
    """One field of one sample, as its projections.

    Attributes:
        scale: The root mean square of its elements.
        tolerance: Relative to `scale`.
    """

    values: list[float]
    scale: float = 0.0
    tolerance: float = 0.0
    size: int = 0


class _Sample(NamedTuple):
    labels: dict[str, _Field]
    inputs: dict[str, _Field]


def _reads(dataset: Dataset[Any], count: int) -> tuple[list[list[_Sample]], list[Any]]:
    """Read the same samples after `count` seeds. Return their fields, or nothing if that is not possible, and a batch of the first read."""
    if isinstance(dataset, ShardedStream):
        if dataset.shards:  # a host may have only the files of its own shard
            return [], []
        dataset = dataset.whole
    reads: list[list[_Sample]] = []
    batch: list[Any] = []
    next_draws = []
    for seed in range(count):
        with preserved_generators(), seeded(seed, CPU):
            try:
                source = dataset if type(dataset) is TensorDataset else _copy(dataset, seed)
            except Exception:
                if isinstance(dataset, IterableDataset):  # reading the original could consume its samples
                    return [], []
                source = dataset
            try:
                read, first = _read(source, len(reads[0]), math.inf) if reads else _read(source, SAMPLES, READ_SECONDS)
            except Exception:  # the training reports an unreadable sample, if this peer ever needs it
                return [], []
            next_draws.append((random.random(), np.random.random(), torch.rand((), device="cpu").item()))
        if len(read) < MIN_SAMPLES:
            return [], []
        reads.append(read)
        batch = batch or first
    if any(len(set(draws)) < count for draws in zip(*next_draws, strict=True)):
        return [], []  # the dataset seeds a global generator, possibly with the time or the process id
    return reads, batch


def _by_field(
    reads: list[list[dict[str, _Field]]], tolerance: float | None = None, prefix: str = ""
) -> tuple[Sketch, ...]:
    """Return a sketch for each field that is equal in all reads. `tolerance` replaces that of the fields."""
    sketches = []
    for name in sorted({name for sample in reads[0] for name in sample})[:MAX_FIELDS]:
        first, *others = ([sample.get(name, _Field([0.0] * PROJECTIONS)) for sample in read] for read in reads)
        if all(other == first for other in others):
            allowed = math.hypot(*((tolerance or each.tolerance) * each.scale for each in first)) / math.sqrt(
                len(first)
            )
            # The samples use the projections in turn, because a single one can hide the difference between two classes.
            values = [each.values[i % PROJECTIONS] for i, each in enumerate(first)]
            sketches.append(make_sketch(prefix + name, values, allowed))
    return tuple(sketches)


def _read(dataset: Dataset[Any], count: int, seconds: float) -> tuple[list[_Sample], list[Any]]:
    """Return the fields of the first samples of a stream, or of samples from all over a map-style dataset, and copies of a few."""
    deadline, read, batch = time.monotonic() + seconds, list[_Sample](), list[Any]()
    if isinstance(dataset, IterableDataset):
        samples: Iterator[Any] = islice(dataset, count)
    else:
        samples = (fetch(dataset, [index])[0] for index in _positions(num_samples(dataset), count).tolist())
    for sample in samples:
        labels = _labels_of(sample)
        fields = dict(islice(_fields("sample", sample, only_labels=False), 2 * MAX_FIELDS))
        read.append(_Sample(labels, {name: each for name, each in fields.items() if name not in labels}))
        is_small = sum(each.size for each in fields.values()) <= PROBE_ELEMENTS
        if len(read) <= (PROBE_SAMPLES if is_small else 2):
            with suppress(Exception):
                batch.append(copied([sample])[0])
        if time.monotonic() > deadline:
            break
    return read, batch


def _labels_of(sample: Any) -> dict[str, _Field]:
    """Return the targets of a sample by name. In a tuple, they are the last item with numbers, because a path may follow them."""
    if isinstance(sample, tuple | list) and len(sample) > 1 and not all(isinstance(each, int) for each in sample):
        for place in range(len(sample) - 1, 0, -1):
            if fields := dict(islice(_fields(f"sample[{place}]", sample[place]), MAX_FIELDS)):
                return fields
        return {}
    return dict(islice(_fields("sample", sample), MAX_FIELDS))


def _fields(name: str, value: Any, *, only_labels: bool = True) -> Iterator[tuple[str, _Field]]:
    """Yield the numbers in nested containers. With `only_labels`, the keys of a dict that look like labels hide its other keys."""
    if is_dataclass(value):
        value = {key: getattr(value, key) for key in value.__dataclass_fields__}
    if isinstance(value, Mapping):
        keys = sorted(key for key in value if isinstance(key, str))
        labels = [*filter(_LABEL_KEY.search, keys)]
        others = [key for key in keys if key not in labels and not _HOST_KEY.search(key)]
        for key in (labels or others) if only_labels else labels + others:
            yield from _fields(f"{name}[{key!r}]", value[key], only_labels=only_labels)
    elif isinstance(value, tuple | list) and not _is_vector(name, value):
        for place, part in enumerate(value):
            yield from _fields(f"{name}[{place}]", part, only_labels=only_labels)
    elif isinstance(value, Tensor | int | float | tuple | list) or hasattr(value, "__array_interface__"):
        array = value if isinstance(value, Tensor) else np.asarray(value)
        kind = ("f" if array.is_floating_point() else "i") if isinstance(array, Tensor) else array.dtype.kind
        if kind in "biuf" and (size := math.prod(array.shape)):
            values, scale = project(array)
            tolerance = ARRAY_TOLERANCE if size > 1 else SCALAR_TOLERANCE if kind == "f" else 0.0
            yield name, _Field(values.tolist(), scale, tolerance, size)


def _is_vector(name: str, items: tuple[Any, ...] | list[Any]) -> bool:
    """Return whether a list is one field. A whole sample is one only if it consists of tokens, and not of an input and a target."""
    return all(isinstance(each, int if name == "sample" else int | float | np.number) for each in items)


def _elements(array: Tensor | NDArray[Any]) -> NDArray[np.float64]:
    """Return up to ELEMENTS elements of an array, from the same places on all hosts."""
    array = array.detach() if isinstance(array, Tensor) else array
    if (size := math.prod(array.shape)) > ELEMENTS:
        array = array[np.unravel_index(_positions(size, ELEMENTS), tuple(array.shape))]
    if isinstance(array, Tensor):
        array = (array.abs() if array.is_complex() else array).cpu().double().numpy()
    elements = array.astype(np.float64).ravel()
    elements[~(np.abs(elements) < 1e30)] = 0.0  # the results must be finite in float32
    return elements


def project(array: Tensor | NDArray[Any]) -> tuple[NDArray[np.float64], float]:
    """Return random projections [PROJECTIONS] of some elements, and the root mean square of these, which has the same magnitude."""
    elements = _elements(array)
    if len(elements) <= 1:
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


def make_sketch(name: str, values: Sequence[float], tolerance: float) -> Sketch:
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
        members = (getattr(code, name, None) for name in dir(code) if name not in (ANNOTATE, "__annotations__"))
        return any(_uses_open_source(member) for member in members if not isinstance(member, type))
    values = [code]
    if isinstance(code, FunctionType):
        variables = inspect.getclosurevars(code)
        values = [*variables.nonlocals.values(), *(global_value(code.__globals__, name) for name in variables.globals)]
    return any(isinstance(value, Iterator | Queue | SimpleQueue | socket) for value in values)
