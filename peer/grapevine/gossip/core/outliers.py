"""Refusal of outliers: a peer does not average its vector with that of a neighbour if the two differ much more than usual.

Without this, one vector with elements of 1e4 from a broken or hostile peer would ruin the models of all peers. So an exchange of x_i and
x_j counts only if

    ||x_i - x_j||  <=  MULTIPLE * (median of the last RECENT distances on this link)

or if the distance is at most SMALL times the smaller norm. Healthy models can be PLAUSIBLE norms apart after a host was suspended. Such a
distance is refused once, and counts if the next exchange confirms it.
This check catches corrupt vectors. Large updates are scaled down before they enter a model (gossip/robustness/screening.py).

On a new link there is no median yet. The smaller one of ||x_i|| and ||x_j|| is used instead. Some algorithms exchange a second vector, for
instance a change of the model. This vector has its own median. On a new link, its norm is added to that of the model. If two vectors are
equal except for rounding, their distance is not used for the median, because it is not typical.

A slice of the model has its share of these limits, so a diverged model can't enter in small parts. Slices with as many elements as the
model, in any order, count as one exchange of it. Tensors differ, so a slice may also use its own norm, or hold the whole usual distance. It
may be PLAUSIBLE norms apart without a confirmation, because a slow edge can have had no exchange for many steps.

**Both ends make the same decision**, without a message. Both have the same two vectors and the same earlier distances. Each end deletes the
earlier distances when it begins its first exchange over a new link. All operations below have the same bits on every device. So after a
refusal, both ends add the weight of the edge to their own weight, and the mean of all models does not change.

**Further refusals never raise the limit.** A peer returns by copying the model of a neighbour that it keeps refusing. It does so only if
it is the odd one out: it is quarantined, or at least two healthy neighbours refuse it and none accepts it.
"""

import math
from collections import Counter, deque
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from statistics import median_low
from typing import Final

import torch
from torch import Tensor

from grapevine.gossip.core.effects import Inbox
from grapevine.wire.compression import pieces
from grapevine.wire.devices import beside
from grapevine.wire.slice_header import Span

MULTIPLE: Final = 16.0
RECENT: Final = 5
SMALL: Final = 0.25
PLAUSIBLE: Final = 4.0
#: One slice may have this multiple of the usual distance of whole models.
CONCENTRATED: Final = 2.0
#: A smaller slice has the limit of this many elements, because single elements vary much more than their mean.
MIN_ELEMENTS: Final = 1024
#: On a new link, the elements that no slice has covered count with this magnitude. The first slice may have only zero-initialized tensors.
TYPICAL_WEIGHT: Final = 0.02
#: A peer copies a model only after this many refusals.
PATIENCE: Final = 3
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
    """The recent accepted distances to one neighbour for one kind of vectors.

    Attributes:
        sizes: The norms of (the own vector, that of the neighbour), measured when there was no earlier distance, and after a refusal.
        covered: The number of elements in the accepted slices of the current pass through the model.
        squares: The sum of their squared distances.
        size_squares: The sum of their squared norms.
    """

    recent: deque[float] = field(default_factory=lambda: deque(maxlen=RECENT))
    was_refused: bool = False
    sizes: tuple[float, float] = (0.0, 0.0)
    covered: int = 0
    squares: float = 0.0
    size_squares: float = 0.0


class Outliers:
    """Decides whether a received vector may be averaged with the vector of this peer (`mine`).

    Attributes:
        exempt: The neighbours whose vectors only have to be finite, because one end of the edge is behind (catching_up.py).
    """

    def __init__(self) -> None:
        self.exempt: set[int] = set()
        self._histories: dict[int, dict[int, _History]] = {}  # by neighbour and kind
        self._accepted: list[float] = []
        self._refusals: Counter[int] = Counter()  # by neighbour, since any model was accepted
        self._sources: list[int] = []  # the neighbours whose next model this peer copies
        self._copy: list[Tensor] = []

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

    def refusal(
        self,
        peer: int,
        mine: Tensor,
        theirs: Tensor,
        kind: int = MODELS,
        span: Span | None = None,
        like: Tensor | None = None,
    ) -> str | None:
        """Return why two vectors may not be averaged, or None if they may.

        Args:
            span: Their elements of the models. The default is all.
            like: A tensor on the device that compares them. The default is `mine`.
        """
        if not mine.numel():  # a simulation without a model
            if kind == MODELS:
                self._accepted.append(0.0)
            return None
        like = mine if like is None else like
        cut = ((beside(mine[start:stop], like), beside(theirs[start:stop], like)) for start, stop in pieces(len(mine)))
        return self.refusal_of_pieces(peer, cut, kind, span)

    def refusal_of_pieces(
        self, peer: int, vectors: Iterable[tuple[Tensor, Tensor]], kind: int = MODELS, span: Span | None = None
    ) -> str | None:
        """Return why two vectors may not be averaged, or None if they may. They are given as pairs of pieces (local, neighbour's)."""
        is_slice = span is not None and not span.is_whole
        histories = self._histories.setdefault(peer, {})
        history = histories.setdefault(kind, _History())
        between, sizes = SumOfSquares(), (SumOfSquares(), SumOfSquares())
        measures_sizes, copy = is_slice or history.was_refused or not history.recent, []
        for mine, theirs in vectors:
            between.add(theirs - mine)
            if measures_sizes:
                sizes[0].add(mine.clone())
                sizes[1].add(theirs.clone())
            if kind == MODELS and peer in self._sources and not (self._copy or is_slice):
                copy.append(theirs.to("cpu", copy=True))
        distance = between.root()
        if not math.isfinite(distance):
            return CORRUPT
        if peer in self.exempt:
            self.forget(peer)
            return None
        if span is not None and is_slice:
            return self.refusal_of_slice(peer, distance, min(each.root() for each in sizes), span)
        if measures_sizes:
            history.sizes = sizes[0].root(), sizes[1].root()
        is_rounding = distance <= ROUNDING * min(history.sizes)
        history.was_refused = not is_rounding and _is_far(distance, _size(histories.values()), history)
        if kind == MODELS and history.was_refused:
            self._refusals[peer] += 1
            self._copy += copy
        elif kind == MODELS:
            self._accepted.append(distance)
            self._refusals.clear()
        return OUTLIER if history.was_refused else None

    def refusal_of_slice(self, peer: int, distance: float, size: float, span: Span) -> str | None:
        """Return why two slices may not be averaged, or None if they may, given their distance and the smaller of their norms."""
        if not math.isfinite(distance):
            return CORRUPT
        if peer in self.exempt:
            self.forget(peer)
            return None
        history = self._histories.setdefault(peer, {}).setdefault(MODELS, _History())
        history.was_refused = distance > _slice_limit(history, size, span)
        if history.was_refused:
            return OUTLIER
        self._accepted.append(distance * math.sqrt(span.total / span.size))
        self._refusals.clear()
        history.covered += span.size
        history.squares += distance**2
        history.size_squares += size**2
        if (passes := history.covered / span.total) >= 1:
            distance, size = math.sqrt(history.squares / passes), math.sqrt(history.size_squares / passes)
            history.sizes, history.covered, history.squares, history.size_squares = (size, size), 0, 0.0, 0.0
            if distance > ROUNDING * size:
                history.recent.append(distance)
        return None

    def take_healthy_model(self, own: int, is_quarantined: Callable[[int], bool]) -> Tensor | None:
        """Return the refused model [d] with which the peer `own` must continue, if any. Call this after each round."""
        copy, self._copy = self._copy, []
        healthy = [j for j, count in self._refusals.items() if count >= PATIENCE and not is_quarantined(j)]
        self._sources = healthy if len(healthy) > 1 or (healthy and is_quarantined(own)) else []
        if not (copy and self._sources):
            return None
        self._refusals.clear()
        self._sources = []
        return torch.cat(copy)


def _slice_limit(history: _History, size: float, span: Span) -> float:
    """Return the largest acceptable distance of two slices with this norm."""
    share = math.sqrt(min(max(span.size, MIN_ELEMENTS) / span.total, 1.0))
    unseen = (span.total - history.covered) * TYPICAL_WEIGHT**2
    size = max(size, share * (min(history.sizes) or math.sqrt(history.size_squares + unseen)))
    if not history.recent:
        return MULTIPLE * size
    return max(max(MULTIPLE * share, CONCENTRATED) * median_low(history.recent), PLAUSIBLE * size)


def _is_far(distance: float, size: float, history: _History) -> bool:
    """Return whether a distance is much greater than usual for vectors of this norm, and store it for later decisions."""
    usual = median_low(history.recent) if history.recent else size
    is_far = distance > max(MULTIPLE * usual, (PLAUSIBLE if history.was_refused else SMALL) * size)
    if not (is_far and usual):  # if the usual distance is 0, the first other one replaces it
        history.recent.append(distance)
    return is_far


def _size(all_kinds: Iterable[_History]) -> float:
    """Add the norms of all kinds of vectors, for this peer and for the neighbour. Return the smaller sum."""
    sizes = [kind.sizes for kind in all_kinds]
    return min(sum(mine for mine, _ in sizes), sum(theirs for _, theirs in sizes))


class SumOfSquares:
    """Sums squares with bitwise identical results on every device.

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
