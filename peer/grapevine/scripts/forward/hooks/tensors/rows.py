"""Selects samples from the arguments and outputs of a forward pass."""

from collections.abc import Mapping, Sequence
from typing import Any

import torch
from torch import Tensor

from grapevine.sites.core.device_copies import upload

#: A range of samples, or a CPU tensor of sample indices.
type Rows = range | Tensor


def slice_samples(tensor: Tensor, dim: int, rows: Rows, size: int) -> Tensor:
    """Return the slice of a tensor that belongs to some samples.

    Args:
        tensor: A full-batch tensor.
        dim: Its batch dimension. Each sample can span several consecutive rows, as in [batch * tokens, features].
        rows: The samples to select.
        size: The batch size.
    """
    rows_per_sample = tensor.shape[dim] // size
    if isinstance(rows, range):
        return tensor.narrow(dim, rows.start * rows_per_sample, len(rows) * rows_per_sample)
    index: Any = (*[slice(None)] * dim, upload(rows, tensor.device))
    return (
        tensor[index]
        if rows_per_sample == 1
        else torch.unflatten(tensor, dim, (size, rows_per_sample))[index].flatten(dim, dim + 1)
    )


def slice_arguments(leaves: Sequence[Any], batch_dims: Mapping[int, int], rows: Rows) -> list[Any]:
    """Return the flattened arguments for some samples. Batch-first tensors keep their memory format.

    Args:
        leaves: The flattened arguments of the full batch.
        batch_dims: The batch dimension of each argument that has one, by leaf index.
        rows: The samples to select.
    """
    cut = list(leaves)
    for place, dim in batch_dims.items():
        part = slice_samples(leaves[place], dim, rows, leaves[place].shape[dim])
        cut[place] = part.contiguous() if dim else part
    return cut
