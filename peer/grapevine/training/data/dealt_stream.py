"""The samples of a real peer, which shares the order of its founder with the peers that were added to the run (ledger.py)."""

from collections import deque
from typing import Final

import numpy as np

from grapevine.training.data.ledger import Ledger
from grapevine.training.data.sampling import DataShare, Indices, PrivateSeeds, SampleStream

#: `position_before` can go back by this many passes.
KEPT_PASSES: Final = 4096


class DealtStream(SampleStream):
    """A `SampleStream` that skips the places of other peers. Its position is a place in the founder's order.

    Args:
        share: That of the founder.
        is_forecast: Whether it only predicts the samples for a reader, and so leaves the ledger unchanged.
    """

    def __init__(
        self,
        share: DataShare,
        seed: int,
        ledger: Ledger,
        chunk_samples: int,
        batch_samples: int = 0,
        private: PrivateSeeds | None = None,
        *,
        is_forecast: bool = False,
    ) -> None:
        self._deal = ledger.peek if is_forecast else ledger.take
        self._passes: deque[tuple[int, int]] = deque(maxlen=KEPT_PASSES)  # the position and the size of each
        super().__init__(share, seed, ledger.peer, chunk_samples, None, batch_samples, private)
        self._founder = ledger.founder

    @property
    def position(self) -> int:
        return self._place

    @property
    def num_taken(self) -> int:
        return self._num_taken

    def position_before(self, num_samples: int) -> int:
        position = self._place
        for start, size in reversed(self._passes):
            if num_samples <= 0:
                break
            position, num_samples = start, num_samples - size
        return position

    def seek(self, position: int) -> None:
        self._place = self._num_taken = position
        self._passes.clear()

    def take(self, num_samples: int) -> Indices:
        places = self._deal(self._place, num_samples)
        self._passes.append((self._place, num_samples))
        self._place, self._num_taken = int(places[-1]) + 1, self._num_taken + num_samples
        return self._samples_at(places)

    def push_back(self, indices: Indices) -> None:
        self._place, self._num_taken = self.position_before(len(indices)), self._num_taken - len(indices)
        while self._passes and self._passes[-1][0] >= self._place:
            self._passes.pop()

    def _samples_at(self, places: Indices) -> Indices:
        if self.every is not None:
            return self.every.first + self.every.step * places
        parts = []
        while len(places):
            super().seek(int(places[0]))
            order, offsets = self._shuffled(), places - places[0] + self._offset
            parts.append(order[offsets[offsets < len(order)]])
            places = places[len(parts[-1]) :]
        return np.concatenate(parts)
