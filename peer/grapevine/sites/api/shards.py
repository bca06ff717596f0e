"""Finds the part of a DTensor that each rank holds."""

import math
import sys
from collections.abc import Iterable
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn

#: The start and the stop of a shard in each dimension.
type Box = tuple[tuple[int, int], ...]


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


def is_on_submesh(tensor: Any, num_ranks: int) -> bool:
    """Return whether this is a DTensor of only some ranks, such as a norm that a tensor-parallel plan leaves to FSDP2 alone."""
    return is_sharded(tensor) and tensor.device_mesh.size() < num_ranks


def places_in(mesh: Tensor, num_ranks: int) -> list[list[int]]:
    """Return the coordinates of each rank in a mesh. Raises ValueError.

    A rank knows only its own slice of a larger mesh. The slices of the other ranks are parallel, so they have the same strides.
    """
    ranks: Any = mesh.numpy()
    own = {int(rank): [*place] for place, rank in np.ndenumerate(ranks)}
    if len(own) == num_ranks:
        return [own[rank] for rank in range(num_ranks)]
    axes = [(int(np.diff(ranks, axis=axis).max(initial=1)), size) for axis, size in enumerate(ranks.shape)]
    places = [[rank // stride % size for stride, size in axes] for rank in range(num_ranks)]
    if any(places[rank] != place for rank, place in own.items()):
        raise ValueError(f"its device mesh {ranks.tolist()} is no slice of a mesh from init_device_mesh")
    return places


def copies_among(tensors: Iterable[Any], rank: int, num_ranks: int) -> dict[tuple[int, Box | None], Tensor]:
    """Return the local tensors that other ranks must have too, although their layout does not say so. Copies have equal keys."""
    return {
        (number, boxes_of(each, num_ranks)[rank] if is_sharded(each) else None): local_of(each)
        for number, each in enumerate(tensors)
        if each is not None and num_ranks > 1 and (not is_sharded(each) or is_on_submesh(each, num_ranks))
    }


def boxes_of(tensor: Any, num_ranks: int) -> list[Box]:
    """Return the shard of each rank. Raises ValueError with the reason if the layout is not supported."""
    ranks = tensor.device_mesh.mesh
    splits = [(axis, each) for axis, each in enumerate(tensor.placements) if not each.is_replicate()]
    if unknown := [each for _, each in splits if not hasattr(each, "dim")]:
        raise ValueError(f"it has the placement {unknown[0]}")
    # FSDP2 splits what tensor parallelism has left, although its axis of the mesh comes first.
    splits.sort(key=lambda split: hasattr(split[1], "split_factor"))
    boxes = []
    for place in places_in(ranks, num_ranks):
        box = [(0, size) for size in tensor.shape]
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
