"""Finds the part of a DTensor that each rank holds."""

from __future__ import annotations

import math
import sys
from typing import Any, TypeAlias

import torch
from torch import Tensor, nn

#: The start and the stop of a shard in each dimension.
Box: TypeAlias = tuple[tuple[int, int], ...]


def is_sharded(tensor: object) -> bool:
    """Return whether this is a DTensor. Its module takes long to import, and a script that has one has imported it."""
    return isinstance(tensor, getattr(sys.modules.get("torch.distributed.tensor"), "DTensor", ()))


def local_of(tensor: Any) -> Tensor:
    """Return this rank's shard of a DTensor, which shares its memory. Return any other tensor as it is."""
    with torch.no_grad():
        local: Tensor = tensor.to_local() if is_sharded(tensor) else tensor
    return local


def reshard(model: nn.Module) -> None:
    """Free the unsharded copies that FSDP2 keeps after an evaluation. They would hide the parameters, and new values in the shards."""
    fsdp = getattr(sys.modules.get("torch.distributed.fsdp"), "FSDPModule", None)
    for module in model.modules() if fsdp else ():
        if isinstance(module, fsdp or ()):
            module.reshard()


def boxes_of(tensor: Any, num_ranks: int) -> list[Box]:
    """Return the shard of each rank. Raises ValueError with the reason if the layout is not supported."""
    ranks = tensor.device_mesh.mesh
    if ranks.numel() != num_ranks:
        raise ValueError(f"its device mesh has only {ranks.numel()} of the {num_ranks} ranks, as in a pipeline")
    splits = [(axis, each) for axis, each in enumerate(tensor.placements) if not each.is_replicate()]
    if unknown := [each for _, each in splits if not hasattr(each, "dim")]:
        raise ValueError(f"it has the placement {unknown[0]}")
    # FSDP2 splits what tensor parallelism has left, although its axis of the mesh comes first.
    splits.sort(key=lambda split: hasattr(split[1], "split_factor"))
    boxes = []
    for rank in range(num_ranks):
        place, box = (ranks == rank).nonzero()[0].tolist(), [(0, size) for size in tensor.shape]
        for axis, placement in splits:
            start, stop = box[placement.dim]
            size = math.ceil((stop - start) / ranks.shape[axis])
            first = start + place[axis] * size
            box[placement.dim] = min(first, stop), min(first + size, stop)
        boxes.append(tuple(box))
    return boxes


def shape_of(box: Box) -> tuple[int, ...]:
    return tuple(stop - start for start, stop in box)


def view_of(whole: Tensor, box: Box) -> Tensor:
    return whole[tuple(slice(*each) for each in box)]
