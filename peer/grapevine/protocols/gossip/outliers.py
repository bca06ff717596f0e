"""Refusal of outliers: a peer does not average its vector with that of a neighbour if the two differ much more than usual.

Without this, one vector with elements of 1e4 from a broken or hostile peer would ruin the models of all peers. So an exchange of x_i and
x_j counts only if

    ||x_i - x_j||  <=  MULTIPLE * (median of the last RECENT distances on this link)

or if the distance is less than the fraction SMALL of the norm of the vectors. The second rule is necessary because correct models can be
nearly equal at first, for instance after one peer has copied the model of the other one, and later differ a hundred times more. This is
harmless.

On a new link there is no median yet. The smaller one of ||x_i|| and ||x_j|| is used instead. Some algorithms exchange a second vector, for
instance a change of the model. This vector has its own median. On a new link, its norm is added to that of the model. If two vectors are
equal except for rounding, their distance is not used for the median, because it is not typical.

**Both ends make the same decision**, without a message. Both have the same two vectors and the same earlier distances. Each end deletes the
earlier distances when it begins its first exchange over a new link. All operations below have the same bits on every host. So after a
refusal, both ends add the weight of the edge to their own weight, and the mean of all models does not change.

**The limit increases** after refusals: by a factor of (1 + r)^2 after r refusals in a row. Suppose that the model of a correct peer is a
hundred times farther away than usual, because its host was suspended. Then it is mixed again after two refusals. A model with elements of
1e4 is refused for hundreds of rounds. In this time, the status page and an alert report that its peer loses all exchanges.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Iterable
from dataclasses import dataclass, field
from statistics import median_low
from typing import Final

from torch import Tensor

from grapevine.protocols.gossip.effects import Inbox
from grapevine.wire.compression import pieces

#: `python bench/outliers.py` measures the distances in normal runs.
MULTIPLE: Final = 16.0
RECENT: Final = 5
SMALL: Final = 0.25
#: A distance of up to this fraction of the vectors' norm counts as a rounding error.
ROUNDING: Final = 1e-5

#: A sum of many numbers is computed pairwise, until only this number of partial sums is left. These are added exactly.
FEW: Final = 64

#: The kinds of vectors. Each kind has its own median.
MODELS, CHANGES = 0, 1

CORRUPT: Final = "corrupt"
OUTLIER: Final = "outlier"


@dataclass(slots=True)
class _History:
    """The recent accepted distances to one neighbour for one kind of vectors, and the number of refusals since then.

    Attributes:
        sizes: The norms of (the own vector, that of the neighbour), measured when there was no earlier distance.
    """

    recent: deque[float] = field(default_factory=lambda: deque(maxlen=RECENT))
    refusals: int = 0
    sizes: tuple[float, float] = (0.0, 0.0)


class Outliers:
    """Decides whether a received vector may be averaged with the vector of this peer (`mine`)."""

    def __init__(self) -> None:
        self._histories: dict[int, dict[int, _History]] = {}  # by neighbour and kind
        self._accepted: list[float] = []

    def forget(self, peer: int) -> None:
        """Delete the earlier distances to a neighbour. Both ends call this before the first exchange over a new link."""
        self._histories.pop(peer, None)

    def distance(self) -> float | None:
        """Return the root mean square distance of the models that were accepted since the last call, or None if there are none."""
        accepted, self._accepted = self._accepted, []
        return math.sqrt(sum(d * d for d in accepted) / len(accepted)) if accepted else None

    def filter_inbox(self, mine: Tensor, inbox: Inbox, kind: int = MODELS) -> tuple[dict[int, Tensor], dict[int, str]]:
        """Return (the accepted vectors, in the order of the peer numbers; the other peers, with the reasons)."""
        accepted, lost = {}, dict(inbox.lost)
        for peer in sorted(inbox.vectors):
            why = self.refusal(peer, mine, inbox.vectors[peer], kind)
            if why is None:
                accepted[peer] = inbox.vectors[peer]
            else:
                lost[peer] = why
        return accepted, lost

    def refusal(self, peer: int, mine: Tensor, theirs: Tensor, kind: int = MODELS) -> str | None:
        """Return why two vectors [d] may not be averaged, or None if they may."""
        if not mine.numel():  # a simulation without a model
            if kind == MODELS:
                self._accepted.append(0.0)
            return None
        cut = ((mine[start:stop], theirs[start:stop]) for start, stop in pieces(mine.numel()))
        return self.refusal_of_pieces(peer, cut, kind)

    def refusal_of_pieces(self, peer: int, vectors: Iterable[tuple[Tensor, Tensor]], kind: int = MODELS) -> str | None:
        """Return why two vectors may not be averaged, or None if they may. They are given as pairs of slices (local, neighbour's)."""
        histories = self._histories.setdefault(peer, {})
        history = histories.setdefault(kind, _History())
        between, sizes = _SumOfSquares(), (_SumOfSquares(), _SumOfSquares())
        for mine, theirs in vectors:
            between.add(theirs - mine)
            if not history.recent:
                sizes[0].add(mine.clone())
                sizes[1].add(theirs.clone())
        distance = between.root()
        if not math.isfinite(distance):
            return CORRUPT
        if not history.recent:
            history.sizes = sizes[0].root(), sizes[1].root()
        is_rounding = distance <= ROUNDING * min(history.sizes)
        size = _size(histories.values())
        if not is_rounding and self._is_far(distance, size, history):
            return OUTLIER
        if kind == MODELS:
            self._accepted.append(distance)
        return None

    def _is_far(self, distance: float, size: float, history: _History) -> bool:
        """Return whether a distance is much greater than usual, and store it for later decisions.

        Args:
            size: The norm of the vectors.
        """
        usual = median_low(history.recent) if history.recent else size
        is_far = distance > max(MULTIPLE * usual * (1 + history.refusals) ** 2, SMALL * size)
        history.refusals = history.refusals + 1 if is_far else 0
        if not (is_far and usual):  # if the usual distance is 0, the first other one replaces it
            history.recent.append(distance)
        return is_far


def _size(all_kinds: Iterable[_History]) -> float:
    """Add the norms of all kinds of vectors, for this peer and for the neighbour. Return the smaller sum."""
    sizes = [kind.sizes for kind in all_kinds]
    return min(sum(mine for mine, _ in sizes), sum(theirs for _, theirs in sizes))


class _SumOfSquares:
    """Sums squares with bitwise identical results on every host.

    `torch.dot` and `torch.sum` add in an order that depends on the processor.
    """

    def __init__(self) -> None:
        self._sums: Tensor | None = None  # [p] of the first piece, the longest

    def add(self, piece: Tensor) -> None:
        """Add the squares of the elements of one piece [p] of the vector. The piece is overwritten."""
        piece.mul_(piece)
        if self._sums is None:
            self._sums = piece
        else:
            self._sums[: piece.numel()].add_(piece)

    def root(self) -> float:
        """Return the square root of the sum, which is the norm of the vector. Call this only once, because it overwrites the sum."""
        if self._sums is None:
            return 0.0
        sums, n = self._sums, self._sums.numel()
        while n > FEW:
            half = (n + 1) // 2
            sums[: n - half].add_(sums[half:n])
            n = half
        return math.sqrt(math.fsum(sums[:n].tolist()))
