"""Moves the gradient of one optimizer to and from a vector with the layout of the model, which the script shares with its daemon."""

from __future__ import annotations

from collections.abc import Sequence

import torch
from torch import Tensor

from grapevine.allreduce.pending import ABSENT, PRESENT
from grapevine.scripts.gossip.hooks.model_vector import ScriptVector
from grapevine.scripts.runtime.step_gradients.gradient_vector import GradientVector
from grapevine.sites.channel.gossip import NUM_MARKS
from grapevine.sites.core.shared_model import GradientMemory


class GradientSlots:
    """Fills and reads the gradient memory of a script."""

    def __init__(self, model: ScriptVector, memory: GradientMemory) -> None:
        self._model, self._common = model, model.vector[model.message.num_params :]
        self._numbers = {id(each): number for number, each in enumerate(model.parameters)}
        self._slots, self._flags = memory.slots, memory.flags

    def write(self, gradient: GradientVector, present: int) -> None:
        """Copy a gradient into the slots. `present` is a bit mask of the parameters that have a gradient."""
        flags = [0.0] * len(self._numbers)
        for bit, slot, part in self._parts(gradient):
            self._slots[slot].copy_(part)
            flags[slot] = PRESENT if present >> bit & 1 else ABSENT
        self._flags.numpy()[:] = [*flags, PRESENT]
        self._model.read_buffers(self._slots[-1]).sub_(self._common).nan_to_num_(0.0, 0.0, 0.0)

    def read(self, gradient: GradientVector) -> int:
        """Load the mean gradient and the averaged buffers. Return the bit mask of the parameters that have a gradient."""
        self._model.repair_variances(self._common.add_(self._slots[-1]))
        self._model.write_buffers()
        return self.read_gradient(gradient)

    def read_gradient(self, gradient: GradientVector) -> int:
        flags, present = self._flags.tolist(), 0
        for bit, slot, part in self._parts(gradient):
            if flags[slot] == PRESENT:
                part.copy_(self._slots[slot])
                present |= 1 << bit
        return present

    def marks(self, step: int) -> tuple[float, ...]:
        """Return a fingerprint of the model: a few sampled weights, and the norms of a rotating selection of tensors."""
        tensors, count = [each.detach() for each in self._model.parameters if each.numel()], NUM_MARKS // 2
        chosen = [tensors[number * (len(tensors) - 1) // (count - 1)] for number in range(count)]
        values = [each[tuple(size * number // count for size in each.shape)] for number, each in enumerate(chosen)]
        turn = [tensors[(step * count + number) % len(tensors)] for number in range(min(count, len(tensors)))]
        values += ([each.abs().sum(dtype=torch.float32) for each in turn] * count)[:count]
        return tuple(torch.stack([each.real.to(values[0].device, torch.float32) for each in values]).tolist())

    def _parts(self, gradient: GradientVector) -> Sequence[tuple[int, int, Tensor]]:
        pairs = enumerate(zip(map(id, gradient.parameters), gradient.flat_parts, strict=True))
        return [(bit, self._numbers[key], part) for bit, (key, part) in pairs if key in self._numbers]
