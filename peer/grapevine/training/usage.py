"""Marks in a flat gradient which parameters were used.

torch's optimizers skip a parameter whose `.grad` is None, but apply momentum and weight decay if it is zero. A flat gradient has zeros in
both cases. So the gradient worker adds a tiny mark to the first element of a zero gradient, and the optimizer removes it. The mark
survives sums and means over chunks and peers, and needs no room in the messages. A parameter is thus used if any peer used it, as with
DDP's `find_unused_parameters=True`. Lossy compression may erase the mark; a gradient that is exactly zero then counts as unused.
"""

from typing import Final

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from grapevine.training.model.flat import Layout

#: The mark of one sample. It vanishes in the rounding of any gradient that matters.
MARK: Final = 2.0**-90
_MAX_MARK: Final = 2.0**-66
_BLOCK: Final = 1 << 14


class Marks:
    """Adds and removes the marks of gradients [d] on a device."""

    def __init__(self, layout: Layout, device: torch.device) -> None:
        self._slices = [(name, part) for name, part in layout.parameter_slices().items() if part.stop > part.start]
        self._starts = np.array([part.start for _, part in self._slices], dtype=np.int64)
        self._on_device = torch.from_numpy(self._starts).to(device)

    def add(self, gradient: Tensor, num_samples: int) -> None:
        """Make all parameters count as used."""
        if not gradient.is_cpu:  # a search for zeros would synchronize
            gradient.index_add_(0, self._on_device, gradient.new_full(self._starts.shape, MARK * num_samples))
            return
        values = gradient.numpy()
        for i in (values[self._starts] == 0).nonzero()[0]:
            if _is_zero(part := values[self._slices[i][1]]):
                part[0] = MARK * num_samples

    def remove(self, gradient: Tensor) -> set[str]:
        """Remove the marks of a gradient, and return the names of the unused parameters."""
        if not gradient.is_cpu:
            is_used = torch.stack([gradient[part].any() for _, part in self._slices])
            firsts = gradient[self._on_device]
            gradient[self._on_device] = firsts * (firsts.abs() > _MAX_MARK)
            return {name for (name, _), used in zip(self._slices, is_used.tolist(), strict=True) if not used}
        values, unused = gradient.numpy(), set()
        for i in (abs(values[self._starts]) <= _MAX_MARK).nonzero()[0]:
            name, part = self._slices[i]
            if _is_zero(values[part]):
                unused.add(name)
            values[part.start] = 0.0
        return unused


def _is_zero(values: NDArray[np.float32]) -> bool:
    """Return whether all values are zero. It stops at the first block with another value."""
    return not values[-1] and not any(values[start : start + _BLOCK].any() for start in range(0, len(values), _BLOCK))
