"""Copies many tensors between accelerators and the host, with one synchronisation for each device.

Each synchronization drains the device's queue, so tensors are flattened on the device. `fetch` makes a single copy, for small tensors of
mixed dtypes. Models and gradients are copied in single-dtype buckets through pinned memory, which torch's allocator reuses.
"""

from collections import Counter, defaultdict
from collections.abc import Callable, Iterable, Iterator, Sequence
from functools import cache
from typing import Final, NamedTuple

import torch
from torch import Tensor

from grapevine.sites.torch_internals import copy_each
from grapevine.training.devices import has_pinned_memory, has_streams, is_accelerator

#: A bucket of several tensors has at most this many bytes. This limits the additional memory on the device.
BUCKET_BYTES: Final = 1 << 25
#: A larger copy synchronizes again after this many bytes. This limits the pinned memory on the host.
PINNED_BYTES: Final = 1 << 28


# into new tensors


def fetch(tensors: Sequence[Tensor]) -> list[Tensor]:
    """Return the tensors on the CPU, with one synchronisation for each device. Those that are there already are not copied."""
    found = list(tensors)
    for places, joined in _joined(tensors):
        _split_into(found, places, joined.cpu())
    return found


def start_fetch[T](tensors: Sequence[Tensor], use: Callable[[list[Tensor]], T]) -> Callable[[], T]:
    """Start to copy the current values of tensors to the CPU, and return a function that returns `use(copies)`.

    That function synchronizes only if nothing else has waited for the device meanwhile. Without asynchronous copies, `use` runs at once.
    """
    devices = {each.device for each in tensors if not each.is_cpu}
    if not (devices and all(map(has_streams, devices))):
        result = use(fetch(tensors) if devices else [*tensors])
        return lambda: result
    found = [
        each.detach().clone() if each.is_cpu else torch.empty(each.shape, dtype=each.dtype, device="meta")
        for each in tensors
    ]
    copies = []
    for places, joined in _joined(tensors):
        memory = torch.empty(joined.shape, dtype=joined.dtype, device="cpu", pin_memory=True)
        memory.copy_(joined, non_blocking=True)
        stream = torch.get_device_module(joined.device).current_stream(joined.device)
        copies.append((places, memory, stream.record_event()))

    @cache
    def finish() -> T:
        for places, memory, event in copies:
            if not event.query():
                event.synchronize()
            _split_into(found, places, memory)
        return use(found)

    return finish


def _joined(tensors: Sequence[Tensor]) -> Iterator[tuple[list[int], Tensor]]:
    """Yield for each accelerator the indices of its tensors, and their concatenation."""
    places = defaultdict[torch.device, list[int]](list)
    for place, each in enumerate(tensors):
        if not each.is_cpu:
            places[each.device].append(place)
    for group in places.values():
        group.sort(key=lambda place: -tensors[place].itemsize)  # so that each tensor is aligned
        is_mixed = len({tensors[place].dtype for place in group}) > 1
        yield group, torch.cat([bytes_of(tensors[place]) if is_mixed else _flat(tensors[place]) for place in group])


def _split_into(tensors: list[Tensor], places: list[int], joined: Tensor) -> None:
    """Replace the tensors at these indices with views of their concatenation."""
    sizes = [tensors[place].nbytes // joined.itemsize for place in places]
    for place, part in zip(places, joined.split_with_sizes(sizes), strict=True):
        tensors[place] = part.view(tensors[place].dtype).view(tensors[place].shape)


def _flat(tensor: Tensor) -> Tensor:
    plain = tensor if type(tensor) is Tensor and not tensor.requires_grad else tensor.detach().as_subclass(Tensor)
    return plain if plain.dim() == 1 else plain.reshape(-1)


def bytes_of(tensor: Tensor) -> Tensor:
    """Return the bytes of a tensor, on its device."""
    flat = _flat(tensor).resolve_conj()
    return (flat if flat.stride() == (1,) else flat.clone(memory_format=torch.contiguous_format)).view(torch.uint8)


def upload(tensor: Tensor, device: torch.device) -> Tensor:
    """Copy a CPU tensor to a device without synchronizing."""
    if not has_pinned_memory(device):
        return tensor.to(device)
    return tensor.pin_memory().to(device, non_blocking=True)


# into existing tensors


def overwrite(tensor: Tensor, value: Tensor) -> None:
    """Overwrite a script's tensor in place, bypassing autograd. This also works for expanded and inference tensors."""
    try:
        tensor.data.copy_(value)
    except RuntimeError:  # this is rare, and a check would cost time for each tensor in each step
        with torch.inference_mode(tensor.is_inference()):
            distinct = tuple(slice(None if stride else 1) for stride in tensor.stride())
            if torch.equal(bytes_of(value[distinct].expand_as(tensor)), bytes_of(value)):
                tensor.data[distinct].copy_(value[distinct])
            else:  # elements that share their memory here have different values
                tensor.data = value.to(tensor, copy=True)


class Pair(NamedTuple):
    """The two ends of a copy.

    Attributes:
        on_host: A contiguous tensor. It is on a device only with `--compress`.
        of_script: The script's tensor, with the same number of elements, on any device.
    """

    on_host: Tensor
    of_script: Tensor

    @property
    def is_remote(self) -> bool:
        return self.on_host.is_cpu and is_accelerator(self.of_script.device)


class _Bucket(NamedTuple):
    """Tensors with the same dtype and device.

    Attributes:
        is_last: Whether this is the last bucket on its device before a synchronization.
    """

    pairs: list[Pair]
    is_last: bool

    def new_memory(self) -> Tensor:
        """Allocate a flat host buffer for all tensors of the bucket."""
        like, size = self.pairs[0].of_script, sum(pair.on_host.numel() for pair in self.pairs)
        return torch.empty(size, dtype=like.dtype, device="cpu", pin_memory=has_pinned_memory(like.device))

    def can_overlap(self) -> bool:
        """Whether the copy can be non-blocking. The last bucket's copy blocks, and thereby waits for all earlier ones."""
        return not self.is_last and has_pinned_memory(self.pairs[0].of_script.device)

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
    buckets, in_flight = [], Counter[torch.device]()
    for group in groups:
        device = group[0].of_script.device
        in_flight[device] += sum(pair.of_script.nbytes for pair in group)
        if is_last := group is last[device] or in_flight[device] >= PINNED_BYTES:
            del in_flight[device]
        buckets.append(_Bucket(group, is_last))
    return buckets


@torch.no_grad()
def copy_to_host(pairs: Sequence[Pair], store: Callable[[Tensor, Tensor], object] | None = None) -> None:
    """Copy the script's tensors to the host. `store` replaces the last copy, and gets its target and its source with the same shape."""

    def finish(arrived: Iterable[tuple[Pair, Tensor]]) -> None:
        for pair, values in arrived:
            (store or Tensor.copy_)(pair.on_host.view(values.shape), values)

    in_flight = defaultdict[torch.device, list[tuple[Pair, Tensor]]](list)
    for bucket in _buckets(pair for pair in pairs if pair.is_remote):
        flat = [pair.of_script.reshape(-1) for pair in bucket.pairs]
        memory = bucket.new_memory().copy_(torch.cat(flat) if len(flat) > 1 else flat[0], bucket.can_overlap())
        in_flight[flat[0].device] += bucket.parts(memory)
        if bucket.is_last:
            finish(in_flight.pop(flat[0].device))
    finish((pair, pair.of_script) for pair in pairs if not pair.is_remote)


@torch.no_grad()
def copy_from_host(pairs: Sequence[Pair]) -> None:
    for on_host, target in (pair for pair in pairs if not pair.is_remote):
        overwrite(target, on_host.view(target.shape))
    for bucket in _buckets(pair for pair in pairs if pair.is_remote):
        memory = bucket.new_memory()
        for pair, part in bucket.parts(memory):
            part.copy_(pair.on_host.view(-1))
        flat = memory.to(bucket.pairs[0].of_script.device, non_blocking=bucket.can_overlap())
        sources = [part.view(pair.of_script.shape) for pair, part in bucket.parts(flat)]
        try:
            copy_each([pair.of_script.data for pair in bucket.pairs], sources)
        except RuntimeError:  # the tensor may be expanded, or come from inference mode
            for pair, source in zip(bucket.pairs, sources, strict=True):
                overwrite(pair.of_script, source)


def pairs_of(vector: Tensor, tensors: Sequence[Tensor]) -> list[Pair]:
    """Pair each tensor with its slice of a flat vector."""
    return [*map(Pair, vector.split_with_sizes([each.numel() for each in tensors]), tensors, strict=True)]
