"""Moves the gradient of one optimizer to and from a vector with the layout of the model, which the script shares with its daemon."""

from collections.abc import Sequence

from torch import Tensor

from grapevine.allreduce.pending import ABSENT, PRESENT
from grapevine.scripts.gossip.hooks.model_vector import ScriptVector
from grapevine.scripts.runtime.step_gradients.gradient_vector import GradientVector
from grapevine.sites.core.ring_slots import RingSlots
from grapevine.sites.core.shared_model import GradientMemory


class GradientSlots(RingSlots):
    """Fills and reads the gradient memory of a script."""

    def __init__(self, model: ScriptVector, memory: GradientMemory) -> None:
        super().__init__(model, memory)
        self._numbers = {id(each): number for number, each in enumerate(model.parameters)}

    def write(self, gradient: GradientVector, present: int) -> None:
        """Copy a gradient into the slots. `present` is a bit mask of the parameters that have a gradient."""
        flags = [0.0] * len(self._numbers)
        for bit, slot, part in self._parts(gradient):
            self._slots[slot].copy_(part)
            flags[slot] = PRESENT if present >> bit & 1 else ABSENT
        self._flags.numpy()[:] = [*flags, PRESENT]
        self.write_buffers()

    def read(self, gradient: GradientVector) -> int:
        """Load the mean gradient and the averaged buffers. Return the bit mask of the parameters that have a gradient."""
        self.read_buffers()
        return self.read_gradient(gradient)

    def read_gradient(self, gradient: GradientVector) -> int:
        flags, present = self._flags.tolist(), 0
        for bit, slot, part in self._parts(gradient):
            if flags[slot] == PRESENT:
                part.copy_(self._slots[slot])
                present |= 1 << bit
        return present

    def _parts(self, gradient: GradientVector) -> Sequence[tuple[int, int, Tensor]]:
        pairs = enumerate(zip(map(id, gradient.parameters), gradient.flat_parts, strict=True))
        return [(bit, self._numbers[key], part) for bit, (key, part) in pairs if key in self._numbers]
