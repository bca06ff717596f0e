"""All-reduces float buffers together with the gradient, so that all peers continue with their mean.

A large buffer is usually constant, such as a causal mask or quantization scales, so only its checksum is sent until it changes. Each
checksum bit has two marks, for 0 and 1, and a peer sets the one that applies. If both have a positive mean, the peers' buffers differ. All
peers see the same means, so they all send that buffer from the next step on.

A peer that sees a buffer change sets all its marks. A buffer that changes in every step is thus sent before sharding starts.
"""

from collections.abc import Sequence
from itertools import compress
from typing import Final

import torch
from torch import Tensor

from grapevine.scripts.runtime.state.constants import is_large
from grapevine.sites.core.buffer import Buffer
from grapevine.sites.core.checksums import checksum
from grapevine.sites.core.device_copies import Pair, copy_from_host, copy_to_host, pairs_of

#: A mean that differs less from the peer's own value is only a rounding error. Otherwise constant buffers would change slowly.
ROUNDING: Final = 1e-6
#: This many bits of a checksum are compared.
NUM_BITS: Final = 32
#: Smaller buffers are always sent. The limit counts elements, because the dtype can differ between peers.
MIN_ELEMENTS: Final = 1 << 13


class MeanBuffers:
    """Packs buffers and their checksums into a slice of the all-reduce vector.

    Args:
        changing: The large buffers that are sent. All vectors share this set, and `take_mean` adds to it.
        earlier: The instance that this one replaces. Its unreported changes carry over.

    Attributes:
        size: The number of elements in the slice.
    """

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
        """Whether the set of buffers to send has changed."""
        return self._constant != [each for each in self._large if each not in self._changing]

    def keep(self) -> None:
        """Record the current buffers as the values that all peers share, for `reset`."""
        copy_to_host(self.outgoing())
        self._common = self._own[: self._num_values].clone()
        self._kept_checksums: Tensor = self._checksums.clone()

    def reset(self) -> None:
        """Restore the last shared values, to undo the forward pass of a skipped step."""
        copy_from_host(self._pairs(self._common))

    def outgoing(self) -> list[Pair]:
        """Return the copies to the host that must come before `write`."""
        pairs = self._pairs(self._own[: self._num_values])
        for number, buffer in enumerate(self._constant):
            if (tensor := buffer.tensor) is not None:
                pairs.append(Pair(self._checksums[number], checksum(tensor)))
        return pairs

    def write(self, part: Tensor) -> None:
        """Write this peer's buffers and checksum marks into `part` [size], a slice of the all-reduce vector."""
        if self._constant:
            folded = self._checksums ^ (self._checksums >> NUM_BITS)
            bits = (folded[:, None] >> torch.arange(NUM_BITS, device="cpu")) & 1
            marks = self._marks(self._own)
            marks[:, 0], marks[:, 1] = 1 - bits, bits
            marks[self._checksums != self._kept_checksums] = 1
        torch.nan_to_num(self._own, 0.0, 0.0, 0.0, out=part)

    def take_mean(self, part: Tensor) -> list[Pair]:
        """Return the copies that load the all-reduced `part` [size] into the buffers. Values that differ only by rounding are kept."""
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
