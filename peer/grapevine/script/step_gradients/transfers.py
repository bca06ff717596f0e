"""Copies many tensors between accelerators and the host, with one synchronisation for each device.

The tensors are flattened into buckets on their device, and travel in their own type through pinned memory. torch's allocator reuses this
memory."""

from __future__ import annotations

import time
from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager
from typing import Final, NamedTuple

import torch
from torch import Tensor

from grapevine.system.torch_internals import copy_each
from grapevine.training.devices import accelerators_of, is_accelerator

#: A bucket of several tensors has at most so many bytes. This limits the further memory on the device.
BUCKET_BYTES: Final = 1 << 25


class Pair(NamedTuple):
    """on_host: a contiguous tensor; on a device only with `--compress`. of_script: a tensor with as many elements, on any device."""

    on_host: Tensor
    of_script: Tensor

    @property
    def is_remote(self) -> bool:
        return self.on_host.is_cpu and is_accelerator(self.of_script.device)


class _Bucket(NamedTuple):
    """Tensors with the same type and device. is_last: whether no further bucket has this device."""

    pairs: list[Pair]
    is_last: bool

    def new_memory(self) -> Tensor:
        """Return a vector of the host for all tensors. Apple's GPUs have no pinned memory."""
        like, size = self.pairs[0].of_script, sum(pair.on_host.numel() for pair in self.pairs)
        return torch.empty(size, dtype=like.dtype, device="cpu", pin_memory=not like.is_mps)

    def can_overlap(self) -> bool:
        """The copy of the last bucket waits for all earlier ones."""
        return not (self.is_last or self.pairs[0].of_script.is_mps)

    def parts(self, vector: Tensor) -> Iterator[tuple[Pair, Tensor]]:
        return zip(self.pairs, vector.split_with_sizes([pair.on_host.numel() for pair in self.pairs]), strict=True)


def _buckets(pairs: Iterable[Pair]) -> list[_Bucket]:
    groups: list[list[Pair]] = []
    filling: dict[tuple[torch.device, torch.dtype], tuple[list[Pair], int]] = {}
    for pair in pairs:
        tensor = pair.of_script
        group, num_bytes = filling.get((tensor.device, tensor.dtype), ([], 0))
        if not group or num_bytes + tensor.nbytes > BUCKET_BYTES:
            groups.append(group := [])
            num_bytes = 0
        group.append(pair)
        filling[tensor.device, tensor.dtype] = group, num_bytes + tensor.nbytes
    last = {group[0].of_script.device: group for group in groups}
    return [_Bucket(group, group is last[group[0].of_script.device]) for group in groups]


@torch.no_grad()
def copy_to_host(pairs: Sequence[Pair]) -> None:
    arrived: list[tuple[Pair, Tensor]] = []
    for bucket in _buckets(pair for pair in pairs if pair.is_remote):
        flat = [pair.of_script.reshape(-1) for pair in bucket.pairs]
        memory = bucket.new_memory().copy_(torch.cat(flat) if len(flat) > 1 else flat[0], bucket.can_overlap())
        arrived += bucket.parts(memory)
    arrived += [(pair, pair.of_script) for pair in pairs if not pair.is_remote]
    for pair, values in arrived:
        pair.on_host.view(values.shape).copy_(values)


@torch.no_grad()
def copy_from_host(pairs: Sequence[Pair]) -> None:
    for on_host, target in (pair for pair in pairs if not pair.is_remote):
        target.data.copy_(on_host.view(target.shape))
    for bucket in _buckets(pair for pair in pairs if pair.is_remote):
        memory = bucket.new_memory()
        for pair, part in bucket.parts(memory):
            part.copy_(pair.on_host.view(-1))
        flat = memory.to(bucket.pairs[0].of_script.device, non_blocking=bucket.can_overlap())
        sources = [part.view(pair.of_script.shape) for pair, part in bucket.parts(flat)]
        copy_each([pair.of_script.data for pair in bucket.pairs], sources)


def pairs_of(vector: Tensor, tensors: Sequence[Tensor]) -> list[Pair]:
    """Return each tensor with its part of a vector that contains all of them."""
    return [*map(Pair, vector.split_with_sizes([each.numel() for each in tensors]), tensors)]


class CopyTime:
    """Measures the time of the copies before and after an all-reduce, which a machine alone would not need."""

    def __init__(self) -> None:
        self._seconds = 0.0

    @contextmanager
    def measured(self, computed: Iterable[Tensor] = ()) -> Iterator[None]:
        """Measure a `with` block. computed: first wait for the devices of these tensors, because their earlier work does not count."""
        for device in accelerators_of(computed):
            torch.accelerator.synchronize(device)
        began = time.monotonic()
        yield
        self._seconds += time.monotonic() - began

    def take(self) -> float:
        """Return the seconds since the last call."""
        seconds, self._seconds = self._seconds, 0.0
        return seconds
