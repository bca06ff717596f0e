"""Gathers the tensors of a torch.distributed group on the host of rank 0, and scatters them from there, in buckets."""

import math
from collections import defaultdict
from collections.abc import Callable, Hashable, Iterator, Mapping, Sequence
from typing import Any, NamedTuple

import torch
from torch import Tensor

from grapevine.sites.api.ranks import Ranks
from grapevine.sites.api.shards import Box, boxes_of, is_sharded, local_of, shape_of, view_of
from grapevine.sites.core.device_copies import BUCKET_BYTES, Pair, copy_from_host, copy_to_host, pairs_of
from grapevine.sites.core.transfers import Part, Store, Transfers, as_real


class _Shard(NamedTuple):
    """A part of the tensor with this number in a transfer."""

    number: int
    box: Box


class _Bucket(NamedTuple):
    """Shards with one dtype, and the host memory for their concatenation."""

    shards: list[_Shard]
    values: Tensor

    def beside(self, pairs: Sequence[Pair]) -> Iterator[tuple[Tensor, Tensor]]:
        """Yield each shard's place in the whole tensor on the host, and its place in this bucket."""
        sizes = [math.prod(shape_of(each.box)) for each in self.shards]
        for (number, box), part in zip(self.shards, self.values.split_with_sizes(sizes), strict=True):
            on_host, tensor = pairs[number]
            yield view_of(on_host.view(as_real(tensor).shape), box), part.view(shape_of(box))

    def local_pairs(self, tensors: Sequence[Tensor]) -> list[Pair]:
        return pairs_of(self.values, [as_real(local_of(tensors[each.number])) for each in self.shards])


class GroupTransfers(Transfers):
    """All ranks create this object, and rank 0 uses it inside `Ranks.lead`. Any tensor but a DTensor counts as replicated.

    Args:
        find: Returns all tensors that may be transferred, with the same keys on all ranks.
        before_write: Called on all ranks before tensors are overwritten.
    """

    def __init__(
        self, ranks: Ranks, find: Callable[[], Mapping[Hashable, Tensor]], before_write: Callable[[], object]
    ) -> None:
        self._ranks, self._find, self._before_write = ranks, find, before_write
        self._boxes: dict[Hashable, list[Box]] = {}
        ranks.serve(self._send_shards, self._receive_shards, self._gather_norms)

    def to_host(self, pairs: Sequence[Pair], store: Store | None = None) -> None:
        super().to_host([each for each in pairs if not is_sharded(each.of_script)], store)
        if not (pairs := [each for each in pairs if is_sharded(each.of_script)]):
            return
        tensors = [each.of_script for each in pairs]
        with self._ranks.asking(self._send_shards, self._keys(tensors)), torch.no_grad():
            for rank in range(self._ranks.size):
                for bucket in self._buckets(tensors, self._unique_shards(tensors, rank)):
                    if rank:
                        self._ranks.receive(bucket.values, rank)
                    else:
                        copy_to_host(bucket.local_pairs(tensors))
                    for target, values in bucket.beside(pairs):
                        (store or Tensor.copy_)(target, values)

    def _send_shards(self, keys: Sequence[Hashable]) -> None:
        tensors = self._tensors(keys)
        for bucket in self._buckets(tensors, self._unique_shards(tensors, self._ranks.rank)):
            copy_to_host(bucket.local_pairs(tensors))
            self._ranks.send(bucket.values, 0)

    def from_host(self, pairs: Sequence[Pair]) -> None:
        tensors = [each.of_script for each in pairs]
        with self._ranks.asking(self._receive_shards, self._keys(tensors)), torch.no_grad():
            self._before_write()
            super().from_host([each for each in pairs if not is_sharded(each.of_script)])
            for bucket in self._buckets(tensors, self._replicas(tensors)):
                self._ranks.broadcast(_filled(bucket, pairs))
            for rank in reversed(range(self._ranks.size)):
                for bucket in self._buckets(tensors, self._shards(tensors, rank)):
                    values = _filled(bucket, pairs)
                    if rank:
                        self._ranks.send(values, rank)
                    else:
                        copy_from_host(bucket.local_pairs(tensors))

    def _receive_shards(self, keys: Sequence[Hashable]) -> None:
        self._before_write()
        tensors = self._tensors(keys)
        for bucket in self._buckets(tensors, self._replicas(tensors)):
            self._ranks.broadcast(bucket.values)
            copy_from_host(bucket.local_pairs(tensors))
        for bucket in self._buckets(tensors, self._shards(tensors, self._ranks.rank)):
            self._ranks.receive(bucket.values, 0)
            copy_from_host(bucket.local_pairs(tensors))

    def parts_to_host(self, parts: Sequence[Part]) -> None:
        """Copy ranges of tensors. A range can cut through the shards, so the tensors at its ends are gathered whole."""
        super().parts_to_host([each for each in parts if not is_sharded(each.tensor)])
        parts = [each for each in parts if is_sharded(each.tensor)]
        self.to_host([Pair(each.on_host, each.tensor) for each in parts if _is_whole(each)])
        for each in parts:
            if not _is_whole(each):
                each.on_host.copy_(self.whole(each.tensor).view(-1)[each.elements])

    def parts_from_host(self, parts: Sequence[Part]) -> None:
        pairs = []
        for each in parts:
            values = each.on_host
            if not _is_whole(each):
                values = as_real(self.whole(each.tensor)).to("cpu", copy=True).reshape(-1)
                values[each.elements] = each.on_host
            pairs.append(Pair(values, each.tensor))
        self.from_host(pairs)

    def norms(self, tensors: Sequence[Tensor]) -> list[float]:
        if not any(map(is_sharded, tensors)):
            return super().norms(tensors)
        return self._ranks.everywhere(self._gather_norms, self._keys(tensors))

    def _gather_norms(self, keys: Sequence[Hashable]) -> list[float]:
        tensors, rank = self._tensors(keys), self._ranks.rank
        numbers = [each.number for each in self._unique_shards(tensors, rank)]
        numbers += [number for number, each in enumerate(tensors) if not (rank or is_sharded(each))]
        own = dict(zip(numbers, super().norms([local_of(tensors[number]) for number in numbers]), strict=True))
        found = self._ranks.all_gather(own)
        return [math.hypot(*(each.get(number, 0.0) for each in found)) for number in range(len(tensors))]

    def whole(self, tensor: Tensor) -> Tensor:
        if not is_sharded(tensor):
            return tensor
        values = torch.empty(tensor.shape, dtype=tensor.dtype, device="cpu")
        self.to_host([Pair(values, tensor)])
        return values

    def load(self, tensor: Tensor, value: Tensor) -> None:
        self.from_host([Pair(as_real(value).contiguous(), tensor)])

    # the layout

    def _keys(self, tensors: Sequence[Tensor]) -> list[Hashable]:
        keys = {id(tensor): key for key, tensor in self._find().items()}
        return [keys[id(each)] for each in tensors]

    def _tensors(self, keys: Sequence[Hashable]) -> list[Tensor]:
        found = self._find()
        return [found[key] for key in keys]

    def _boxes_of(self, tensor: Any) -> list[Box]:
        if (layout := (tensor.device_mesh, tensor.placements, tensor.shape)) not in self._boxes:
            self._boxes[layout] = boxes_of(tensor, self._ranks.size)
        return self._boxes[layout]

    def _shards(self, tensors: Sequence[Tensor], rank: int) -> list[_Shard]:
        return [_Shard(number, self._boxes_of(each)[rank]) for number, each in enumerate(tensors) if is_sharded(each)]

    def _unique_shards(self, tensors: Sequence[Tensor], rank: int) -> list[_Shard]:
        """Return the shards of a rank that no lower rank has too."""
        shards = self._shards(tensors, rank)
        return [each for each in shards if self._boxes_of(tensors[each.number]).index(each.box) == rank]

    def _replicas(self, tensors: Sequence[Tensor]) -> list[_Shard]:
        """Return the tensors of which other ranks have a whole copy."""
        plain = ((number, each) for number, each in enumerate(tensors) if self._ranks.size > 1 and not is_sharded(each))
        return [_Shard(number, tuple((0, size) for size in as_real(each).shape)) for number, each in plain]

    def _buckets(self, tensors: Sequence[Tensor], shards: Sequence[_Shard]) -> Iterator[_Bucket]:
        filling, sizes = defaultdict[torch.dtype, list[_Shard]](list), defaultdict[torch.dtype, int](int)

        def take(dtype: torch.dtype) -> _Bucket:
            return _Bucket(filling.pop(dtype), torch.empty(sizes.pop(dtype), dtype=dtype, device="cpu"))

        for shard in shards:
            if size := math.prod(shape_of(shard.box)):
                filling[dtype := as_real(tensors[shard.number]).dtype].append(shard)
                sizes[dtype] += size
                if sizes[dtype] * dtype.itemsize >= BUCKET_BYTES:
                    yield take(dtype)
        yield from map(take, [*filling])


def _filled(bucket: _Bucket, pairs: Sequence[Pair]) -> Tensor:
    for source, target in bucket.beside(pairs):
        target.copy_(source)
    return bucket.values


def _is_whole(part: Part) -> bool:
    return part.on_host.numel() == as_real(part.tensor).numel()
