"""The memory for a peer's gradients, which its passes and its accumulator hand to each other instead of copying them."""

import threading
from typing import Final

import torch
from torch import Tensor

#: A vector is freed if it was not needed during this many rounds.
IDLE_ROUNDS: Final = 16


class VectorPool:
    """Allocates float32 vectors [d] when they are first needed, and reuses them. Any thread may call the methods.

    A peer that computes its batch in one pass needs only one vector. A second one exists while it sums several passes.

    Attributes:
        num_freed: How many vectors it has freed. Whoever keeps views of its vectors must drop them when this changes.
    """

    def __init__(self, dim: int, device: torch.device) -> None:
        self.device, self.num_freed = device, 0
        self._dim = dim
        self._free: list[Tensor] = []
        self._num_idle = self._rounds = 0
        self._lock = threading.Lock()

    @property
    def has_spare(self) -> bool:
        return bool(self._free)

    def take(self) -> Tensor:
        """Return a vector with arbitrary values."""
        with self._lock:
            if self._free:
                self._num_idle = min(self._num_idle, len(self._free) - 1)
                return self._free.pop()
        return torch.empty(self._dim, dtype=torch.float32, device=self.device)

    def give_back(self, vector: Tensor | None) -> None:
        if vector is not None:
            with self._lock:
                self._free.append(vector)

    def clear(self) -> None:
        """Free the vectors that are not in use."""
        with self._lock:
            self._release(len(self._free))

    def end_round(self) -> None:
        """Count a round, and free the vectors that have been idle for long."""
        self._rounds += 1
        if not self._rounds % IDLE_ROUNDS:
            with self._lock:
                self._release(self._num_idle)

    def _release(self, count: int) -> None:
        for vector in self._free[:count]:
            vector.data = vector.new_empty(0)  # the report of an earlier round may still refer to it
        del self._free[:count]
        self.num_freed += count
        self._num_idle = len(self._free)
