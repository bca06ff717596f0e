"""Caches the fingerprints of data and code for peers in the process of the tests. They would take half of each peer's start.

Only results that depend on nothing but the key are cached: those of a `TensorDataset`, and of a task whose source is among the tests."""

import functools
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from typing import Any
from unittest import mock

import torch
from torch import Tensor
from torch.utils.data import Dataset, TensorDataset

from grapevine.training import problem
from grapevine.training.data.reading import copied
from grapevine.training.task_code import CodeSketches, code_sketches

_read = problem._read
_reads: dict[object, tuple[list[Any], list[Any]]] = {}
_code_sketches = functools.lru_cache(code_sketches)


def _cached_read(dataset: Dataset[Any], count: int, seconds: float) -> tuple[list[Any], list[Any]]:
    if type(dataset) is not TensorDataset or not all(map(_is_plain, dataset.tensors)):
        return _read(dataset, count, seconds)
    key = count, *((each.dtype, each.shape, _hash_of(each)) for each in dataset.tensors)
    if key not in _reads:
        _reads[key] = _read(dataset, count, seconds)
    fields, batch = _reads[key]
    return fields, copied(batch)


def _is_plain(tensor: Tensor) -> bool:
    return type(tensor) is Tensor and tensor.is_cpu and tensor.layout == torch.strided


def _hash_of(tensor: Tensor) -> int:
    return hash(
        tensor.detach().flatten().clone(memory_format=torch.contiguous_format).view(torch.uint8).numpy().tobytes()
    )


def _cached_code_sketches(task: type, layers: Iterable[type], *, is_private: bool = False) -> CodeSketches:
    describe = _code_sketches if task.__module__.startswith("tests.") else code_sketches
    return describe(task, frozenset(layers), is_private=is_private)


@contextmanager
def cached_fingerprints() -> Iterator[None]:
    """Use the caches for the peers that are created inside a `with` block."""
    with (
        mock.patch.object(problem, "_read", _cached_read),
        mock.patch("grapevine.tasks.parts.code_sketches", _cached_code_sketches),
    ):
        yield
