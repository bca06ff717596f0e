"""What every loop adds to its gradient for the ring (sites/daemon/gradient_ring.py): the change of the buffers, and a fingerprint."""

from collections.abc import Sequence
from typing import Final, NamedTuple

import torch
from torch import Tensor

from grapevine.sites.channel.gossip import NUM_MARKS
from grapevine.sites.core.model_vector import ModelVector
from grapevine.sites.core.shared_model import GradientMemory

DRIFTED: Final = (
    "this peer's weights differed from the global model, so they were overwritten with it; load or change weights, "
    "and call the optimizers, in the same way on all peers"
)
OVERRIDDEN: Final = (
    "the peers differ in the optimizer setting {!r}, so this one uses the value of another, whatever the script prints"
)


class RingSlots:
    """Uses the last slot of the gradient memory.

    Attributes:
        common_buffers: The buffers that all peers have after the last reduced gradient.
    """

    def __init__(self, model: ModelVector, memory: GradientMemory) -> None:
        self._model, self.common_buffers = model, model.vector[model.message.num_params :]
        self._slots, self._flags = memory.slots, memory.flags

    def write_buffers(self) -> None:
        """Write the change of the buffers into their slot."""
        self._model.read_buffers(self._slots[-1]).sub_(self.common_buffers).nan_to_num_(0.0, 0.0, 0.0)

    def read_buffers(self) -> None:
        """Add the mean change to the common buffers, and load them."""
        if len(self.common_buffers):
            self._model.repair_variances(self.common_buffers.add_(self._slots[-1]))
            self._model.write_buffers()


class Mark(NamedTuple):
    """One number of a fingerprint: the element of a tensor at an index, or without one, the sum of all its magnitudes."""

    tensor: Tensor
    element: tuple[int, ...] | None = None

    def value(self) -> Tensor:
        tensor = self.tensor.detach()
        return tensor.abs().sum(dtype=torch.float32) if self.element is None else tensor[self.element].real


def marks_of(parameters: Sequence[Tensor], step: int) -> list[Mark]:
    """Return the parts of a model's fingerprint: a few sampled weights, and the norms of a rotating selection of tensors."""
    tensors, count = [each for each in parameters if each.numel()], NUM_MARKS // 2
    chosen = [tensors[number * (len(tensors) - 1) // (count - 1)] for number in range(count)]
    weights = [Mark(each, tuple(size * number // count for size in each.shape)) for number, each in enumerate(chosen)]
    turn = [Mark(tensors[(step * count + number) % len(tensors)]) for number in range(min(count, len(tensors)))]
    return weights + (turn * count)[:count]


def values_of(marks: Sequence[Mark]) -> tuple[float, ...]:
    """Compute marks, with one synchronization."""
    device, distinct = marks[0].tensor.device, {id(each): each for each in marks}
    found = {key: each.value().to(device, torch.float32) for key, each in distinct.items()}
    return tuple(torch.stack([found[id(each)] for each in marks]).tolist())
