"""Compares the labels of the peers exactly.

Labels reach a fingerprint only through gradients, in which one wrong label looks like rounding. But whole numbers have no rounding, so
a checksum of those that a DataLoader yields must be equal on all peers. It accumulates, and thus covers steps that nobody compared.
"""

from collections import UserDict
from typing import Final
from zlib import crc32

import numpy
import torch
from torch import Tensor

from grapevine.scripts.forward.hooks.tensors.trees import tensors_in
from grapevine.scripts.forward.protocol.messages import Position
from grapevine.scripts.runtime.patching import unpatched

#: Larger tensors are left out, because their checksum would slow down the step.
MAX_BYTES: Final = 1 << 18
#: uint8 is left out, because decoders of images round differently.
INTEGERS: Final = frozenset({torch.int64, torch.int32, torch.int16, torch.int8, torch.bool})

_to_numpy: Final = unpatched(Tensor, "numpy")


class LabelChecksum:
    """A running checksum of the whole numbers in the training batches.

    Attributes:
        trained: The checksum up to the last training forward pass, or 0 if the run resumed from a checkpoint without one.
        pending: The checksum of the latest batches, which no training forward pass has followed yet.
    """

    def __init__(self) -> None:
        self.trained, self.pending = 1, 0
        self._loaded_at: Position = ()

    def add(self, batch: object, position: Position) -> None:
        """Record a batch. Pending batches from an earlier position were for an evaluation, whose data may differ between peers."""
        if position != self._loaded_at:
            self.pending, self._loaded_at = 0, position
        self.pending += sum(map(_checksum, tensors_in(batch.data if isinstance(batch, UserDict) else batch)))

    def commit(self) -> None:
        """Count the pending batches, because a training forward pass begins."""
        if self.trained and self.pending:
            self.trained, self.pending = crc32(b"%d" % self.pending, self.trained), 0


def _checksum(tensor: Tensor) -> int:
    """Return the checksum of a tensor that may hold labels, and otherwise 0. Binary labels are often floats."""
    if type(tensor) is not Tensor or not tensor.is_cpu or tensor.layout is not torch.strided or tensor.is_nested:
        return 0
    is_float = tensor.dtype in (torch.float32, torch.float64) and tensor.dim() <= 2
    if tensor.nbytes > MAX_BYTES or not (is_float or tensor.dtype in INTEGERS):
        return 0
    values = numpy.ascontiguousarray(_to_numpy(tensor, force=True))
    return 0 if is_float and (values != numpy.floor(values)).any() else crc32(values.data)
