"""The step that the leader works on: the gradients that have arrived, and their all-reduce."""

from typing import Final

from torch import Tensor

from grapevine.allreduce.contribution import AllReduceResult
from grapevine.allreduce.decision import AllReducePlan, weighted_mean
from grapevine.shared_batch.leading.backups import Backups
from grapevine.shared_batch.messages import (
    Gradient,
)

#: Once the first peer finishes an all-reduce, the others get the same duration again, plus this many seconds. That roughly matches their
#: timeouts for each other. A peer whose exchange fails after that must copy the state.
HAVE_SECONDS: Final = 0.3


class AllReduce:
    """One attempt to all-reduce large gradients.

    Attributes:
        have: The peers that have the all-reduce result.
        until: The deadline for the others; None before the first report.
    """

    def __init__(self, close: AllReducePlan, now: float) -> None:
        self.close = close
        self.began_at = now
        self.have: set[int] = set()
        self.until: float | None = None

    def add(self, slot: int, grace: float, now: float) -> None:
        """Record that a peer has the all-reduce result."""
        if self.until is None:
            self.until = now + max(now - self.began_at, grace, HAVE_SECONDS)
        self.have.add(slot)

    def is_over(self, now: float) -> bool:
        return self.until is not None and (self.have >= self.close.weights.keys() or now >= self.until)


class OpenStep:
    """Collects the gradients of the current step.

    Args:
        donor: The peer that saves its state for others in this step.

    Attributes:
        first_at: When the first gradient arrived.
        half_at: When half of the awaited ones had arrived.
        all_reduce: None while the step collects gradients.
    """

    def __init__(self, now: float, donor: int | None = None) -> None:
        self.opened_at = self.first_at = now
        self.half_at: float | None = None
        self.donor = donor
        self.gradients: dict[int, Gradient] = {}
        self.refused: set[int] = set()  # the peers whose gradient had another kind
        self.backups = Backups()
        self.all_reduce: AllReduce | None = None
        self._attempt: int | None = None  # of the last all-reduce

    @property
    def weights(self) -> dict[int, float]:
        """The weights of the gradients that have samples: the counts of their losses, if all are known."""
        abouts = {slot: gradient.about for slot, gradient in self.gradients.items() if gradient.about.weight}
        is_counted = all(about.loss_count is not None for about in abouts.values())
        return {slot: about.counted_weight if is_counted else about.weight for slot, about in abouts.items()}

    def add(self, slot: int, gradient: Gradient, now: float) -> None:
        if not self.gradients:
            self.first_at = now
        self.gradients[slot] = gradient

    def remove(self, slot: int) -> Gradient | None:
        return self.gradients.pop(slot, None)

    def dissenters(self, slot: int, gradient: Gradient) -> list[int]:
        """Return the peers to exclude from the step if a new gradient's kind differs, for instance because one script froze a layer.

        The side whose loop missed fewer steps stays.
        """
        abouts = [other.about for other in self.gradients.values()]
        if all(gradient.about.kind == other.kind for other in abouts):
            return []
        return list(self.gradients) if self.is_most_advanced(gradient) else [slot]

    def is_most_advanced(self, gradient: Gradient) -> bool:
        return all(gradient.about.num_made > other.about.num_made for other in self.gradients.values())

    def restore_unused(self) -> None:
        """Use the gradients that an all-reduce has left out, if all other peers are lost."""
        if not (self.gradients or self.backups.claims):
            for slot, gradient in list(self.backups.unused.items()):
                self.gradients[slot] = self.backups.admit(slot, gradient, self.gradients)

    def note_half(self, num_awaited: int, now: float) -> None:
        if self.half_at is None and 2 * len(self.weights) >= num_awaited:
            self.half_at = now

    def mean(self) -> Tensor | None:
        """Return the mean gradient, or None if there are no samples or a vector was too large to send to the leader."""
        weights = self.weights
        vectors = {slot: vector for slot in weights if (vector := self.gradients[slot].vector) is not None}
        if not weights or len(vectors) < len(weights):
            return None
        return weighted_mean(vectors, weights)

    def next_attempt(self, first: int) -> int:
        return first if self._attempt is None else self._attempt + 1

    def begin_all_reduce(self, close: AllReducePlan, now: float) -> None:
        self.all_reduce, self._attempt = AllReduce(close, now), close.attempt

    def cancel_all_reduce(self) -> None:
        self.all_reduce = None

    def total(self) -> AllReduceResult:
        """Return the combined metadata of the gradients, which all peers need."""
        gradients = self.gradients
        abouts = [gradient.about for gradient in gradients.values()]
        present = 0
        for about in abouts:
            present |= about.present
        model = min(gradients, key=lambda slot: (-gradients[slot].about.num_made, slot))
        return AllReduceResult(
            weight=sum(about.weight for about in abouts),
            present=present,
            is_finite=all(about.is_finite for about in abouts),
            settings=gradients[model].about.settings,
        )
