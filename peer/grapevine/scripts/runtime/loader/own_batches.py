"""Shards batches that a training loop makes itself, without a DataLoader."""

import copy
from collections.abc import Mapping
from typing import Any, Final

#: After this many steps without a batch, the script is assumed to have no DataLoader.
NUM_STEPS_WITHOUT_BATCH: Final = 5


def num_samples(batch: Any) -> int:
    """Return the number of samples of a batch; 0 if it contains none.

    Tensors, arrays and lists have one element for each sample. A tuple or a dict can contain several of them, such as inputs and labels."""
    if (fields := _fields(batch)) is not None:
        return max(map(num_samples, fields), default=0)
    if isinstance(batch, str | bytes) or getattr(batch, "shape", None) == ():
        return 0
    return len(batch) if hasattr(batch, "__len__") else 0


def cut(batch: Any, samples: slice) -> Any:
    """Return these samples of a batch. Values without samples, such as numbers, stay as they are."""
    if isinstance(batch, Mapping):
        part: Any = copy.copy(batch)  # keeps the type, such as transformers.BatchEncoding
        for name, field in batch.items():
            part[name] = cut(field, samples)
        return part
    if (fields := _fields(batch)) is not None:
        parts = [cut(field, samples) for field in fields]
        return type(batch)(*parts) if hasattr(batch, "_fields") else tuple(parts)
    return batch[samples] if num_samples(batch) else batch


def _fields(batch: Any) -> list[Any] | None:
    """Return the fields of a batch, or None if it has no fields but samples."""
    if isinstance(batch, Mapping):
        return list(batch.values())
    if isinstance(batch, tuple) and any(map(_is_collection, batch)):
        return list(batch)
    return None


def _is_collection(value: Any) -> bool:
    return hasattr(value, "shape") or isinstance(value, list | tuple | Mapping)


def problem_with(longest: int | None, num_steps: int, num_repeated: int) -> str | None:
    """Return why the batches can't be sharded and how to fix it, or None if they can.

    Args:
        longest: The size of the largest batch; 0 if it is unknown, and None if there was no batch.
        num_steps: The number of steps so far.
        num_repeated: The number of consecutive steps that reused the same full batches.
    """
    if longest is None and num_steps >= NUM_STEPS_WITHOUT_BATCH:
        return (
            "the loop reads no DataLoader in its own thread, so its batches can't be sharded automatically; shard them with "
            "grapevine.part(batch)"
        )
    if num_repeated >= NUM_STEPS_WITHOUT_BATCH:
        return (
            "the loop read its batches before the first step, so they can't be sharded automatically; shard them with "
            "grapevine.part(batch)"
        )
    if longest == 0:
        return "the dataset returns whole batches, which can't be sharded automatically; shard them with grapevine.part(batch)"
    if longest == 1:
        return "batches of one sample can't be sharded; use a larger batch_size and accumulate fewer batches"
    return None
