"""The float buffers that travel with a gradient, so that all machines continue with their mean.

A large buffer is usually constant, such as a causal mask or the scales of a quantized layer. So it travels only after some machine has seen
it change. Until then one number stands for it, which is 1 on such a machine and otherwise 0. All machines get the same mean of this number,
so they add the buffer to their vectors in the same step."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

import torch
from torch import Tensor

from grapevine.script.constants import checksum, is_large
from grapevine.script.split.model_buffers import Buffer
from grapevine.script.split.transfers import Pair, copy_from_host, copy_to_host, pairs_of

#: A mean that differs less from the machine's own value is only a rounding error. Otherwise constant buffers would change slowly.
ROUNDING: Final = 1e-6
#: So many of the constant buffers are checked in each step, in turn.
NUM_CHECKED: Final = 4
#: A buffer with fewer elements always travels. Its type does not count, because it can differ between machines.
MIN_ELEMENTS: Final = 1 << 13


class MeanBuffers:
    """size: the number of elements in the vector.

    changing: the large buffers that travel. All vectors share this set, and `take_mean` adds to it."""

    def __init__(self, buffers: Sequence[Buffer], changing: set[Buffer]) -> None:
        tensors = {each: tensor for each in buffers if (tensor := each.tensor) is not None}
        floats = [each for each, tensor in tensors.items() if tensor.is_floating_point()]
        self._changing = changing
        self._large = [each for each in floats if tensors[each].numel() >= MIN_ELEMENTS and is_large(tensors[each])]
        self._constant = [each for each in self._large if each not in changing]
        self._travelling = [each for each in floats if each in changing or each not in self._large]
        self._num_values = sum(tensors[each].numel() for each in self._travelling)
        self.size = self._num_values + len(self._constant)
        self._own = torch.zeros(self.size, dtype=torch.float32, device="cpu")
        self._next = 0  # among the constant buffers
        self.keep()

    @property
    def is_outdated(self) -> bool:
        """Whether other buffers must travel now."""
        return self._constant != [each for each in self._large if each not in self._changing]

    def keep(self) -> None:
        """Record the present buffers, which are those of all machines."""
        self._own[self._num_values :] = 0
        copy_to_host(self._pairs(self._own[: self._num_values]))
        self._common = self._own[: self._num_values].clone()
        self._checksums = {each: checksum(tensor) for each in self._constant if (tensor := each.tensor) is not None}

    def reset(self) -> None:
        """Return to the buffers that all machines had last. A forward pass has changed them since then, but its step does not count."""
        copy_from_host(self._pairs(self._common))

    def outgoing(self) -> list[Pair]:
        """Return the copies to the host that must come before `write`."""
        pairs, flags = self._pairs(self._own[: self._num_values]), self._own[self._num_values :]
        for _ in range(min(NUM_CHECKED, len(flags))):
            buffer = self._constant[self._next]
            if (tensor := buffer.tensor) is not None:
                has_changed = checksum(tensor) != self._checksums[buffer].to(tensor.device)
                pairs.append(Pair(flags[self._next], has_changed))
            self._next = (self._next + 1) % len(flags)
        return pairs

    def write(self, part: Tensor) -> None:
        """Write this machine's values into the part [size] of a vector."""
        torch.nan_to_num(self._own, 0.0, 0.0, 0.0, out=part)

    def take_mean(self, part: Tensor) -> list[Pair]:
        """Return the copies from the host that load the mean [size], except where it differs from the own value only by rounding."""
        own, mean, flags = self._own[: self._num_values], part[: self._num_values], part[self._num_values :]
        self._changing.update(each for each, flag in zip(self._constant, flags.tolist(), strict=True) if flag)
        self._common = torch.where(torch.isclose(own, mean, rtol=ROUNDING, atol=0.0) | ~own.isfinite(), own, mean)
        return self._pairs(self._common)

    def _pairs(self, values: Tensor) -> list[Pair]:
        return pairs_of(values, [tensor for each in self._travelling if (tensor := each.tensor) is not None])
