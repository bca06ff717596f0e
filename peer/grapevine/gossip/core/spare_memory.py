"""Keeps an algorithm's vectors on the accelerator while that has ample memory, and otherwise on the host."""

import weakref
from collections.abc import Callable, Iterator
from contextlib import contextmanager

from torch import Tensor

from grapevine.wire.devices import beside


class SpareMemory:
    """Places vectors that would otherwise cross between the host and the device in each step. Their users must work with both places.

    Args:
        has_room: Returns whether the device can hold another vector, and still has ample memory.
    """

    def __init__(self, has_room: Callable[[], bool] = lambda: False) -> None:
        self._has_room = has_room
        self._on_device: list[weakref.ref[Tensor]] = []

    def zeros(self, size: int, model: Tensor) -> Tensor:
        """Return a vector on the device of the model, or else on the host."""
        if model.is_cpu or not self._has_room():
            return model.new_zeros(size, device="cpu")
        vector = model.new_zeros(size)
        self._on_device = [*(each for each in self._on_device if each() is not None), weakref.ref(vector)]
        return vector

    def release(self) -> bool:
        """Move these vectors and all later ones to the host. Return whether that has freed memory. Hold the lock of the model."""
        vectors = [vector for each in self._on_device if (vector := each()) is not None]
        self._has_room, self._on_device = lambda: False, []
        for vector in vectors:
            vector.data = vector.data.cpu()
        return bool(vectors)


@contextmanager
def edited_beside(stored: Tensor, other: Tensor) -> Iterator[Tensor]:
    """Yield `stored` on the device of another tensor, and keep the changes of the `with` block."""
    values = beside(stored, other)
    yield values
    if values is not stored:
        stored.copy_(values)
