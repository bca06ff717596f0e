"""The float buffers that travel with a gradient, so that all machines continue with their mean.

A large buffer is usually constant, such as a causal mask or the scales of a quantized layer. Until it changes, only its checksum travels.
Each bit of the checksum has two marks, for 0 and for 1, and a machine sets the one that applies. If both have a positive mean, the
machines have different buffers. All machines get the same means, so they all send this buffer from the next step on.

A machine that sees a buffer change sets all its marks. So a buffer that changes in every step travels before the first batch is divided."""

from __future__ import annotations

from collections.abc import Sequence
from itertools import compress
from typing import Final

import torch
from torch import Tensor

from grapevine.script.devices.transfers import Pair, copy_from_host, copy_to_host, pairs_of
from grapevine.script.state.constants import checksum, is_large
from grapevine.script.state.model_buffers import Buffer

#: A mean that differs less from the machine's own value is only a rounding error. Otherwise constant buffers would change slowly.
ROUNDING: Final = 1e-6
#: So many bits of a checksum are compared.
NUM_BITS: Final = 32
#: A buffer with fewer elements always travels. Its type does not count, because it can differ between machines.
MIN_ELEMENTS: Final = 1 << 13


class MeanBuffers:
    """size: the number of elements in the vector.

    changing: the large buffers that travel. All vectors share this set, and `take_mean` adds to it. earlier: the object that this one
    replaces. A change that it has not reported yet still counts."""

    def __init__(self, buffers: Sequence[Buffer], changing: set[Buffer], earlier: MeanBuffers | None = None) -> None:
        tensors = {each: tensor for each in buffers if (tensor := each.tensor) is not None}
        floats = [each for each, tensor in tensors.items() if tensor.is_floating_point()]
        self._changing = changing
        self._large = [each for each in floats if tensors[each].numel() >= MIN_ELEMENTS and is_large(tensors[each])]
        self._constant: list[Buffer] = [each for each in self._large if each not in changing]
        self._travelling = [each for each in floats if each in changing or each not in self._large]
        self._num_values = sum(tensors[each].numel() for each in self._travelling)
        self.size = self._num_values + 2 * NUM_BITS * len(self._constant)
        self._own = torch.zeros(self.size, dtype=torch.float32, device="cpu")
        self._checksums = torch.zeros(len(self._constant), dtype=torch.int64, device="cpu")
        self.keep()
        for number, buffer in enumerate(self._constant):
            if earlier is not None and buffer in earlier._constant:
                self._kept_checksums[number] = earlier._kept_checksums[earlier._constant.index(buffer)]

    @property
    def is_outdated(self) -> bool:
        """Whether other buffers must travel now."""
        return self._constant != [each for each in self._large if each not in self._changing]

    def keep(self) -> None:
        """Record the present buffers, which are those of all machines."""
        copy_to_host(self.outgoing())
        self._common = self._own[: self._num_values].clone()
        self._kept_checksums: Tensor = self._checksums.clone()

    def reset(self) -> None:
        """Return to the buffers that all machines had last. A forward pass has changed them since then, but its step does not count."""
        copy_from_host(self._pairs(self._common))

    def outgoing(self) -> list[Pair]:
        """Return the copies to the host that must come before `write`."""
        pairs = self._pairs(self._own[: self._num_values])
        for number, buffer in enumerate(self._constant):
            if (tensor := buffer.tensor) is not None:
                pairs.append(Pair(self._checksums[number], checksum(tensor)))
        return pairs

    def write(self, part: Tensor) -> None:
        """Write this machine's values into the part [size] of a vector."""
        if self._constant:
            folded = self._checksums ^ (self._checksums >> NUM_BITS)
            bits = (folded[:, None] >> torch.arange(NUM_BITS, device="cpu")) & 1
            marks = self._marks(self._own)
            marks[:, 0], marks[:, 1] = 1 - bits, bits
            marks[self._checksums != self._kept_checksums] = 1
        torch.nan_to_num(self._own, 0.0, 0.0, 0.0, out=part)

    def take_mean(self, part: Tensor) -> list[Pair]:
        """Return the copies from the host that load the mean [size], except where it differs from the own value only by rounding."""
        own, mean = self._own[: self._num_values], part[: self._num_values]
        if self._constant:
            self._changing.update(compress(self._constant, self._marks(part).all(1).any(1).tolist()))
        self._common = torch.where(torch.isclose(own, mean, rtol=ROUNDING, atol=0.0) | ~own.isfinite(), own, mean)
        return self._pairs(self._common)

    def _marks(self, part: Tensor) -> Tensor:
        """Return the marks [constant buffers, 2, NUM_BITS] in a part [size]."""
        return part[self._num_values :].view(-1, 2, NUM_BITS)

    def _pairs(self, values: Tensor) -> list[Pair]:
        return pairs_of(values, [tensor for each in self._travelling if (tensor := each.tensor) is not None])
