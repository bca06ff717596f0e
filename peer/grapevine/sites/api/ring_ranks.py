"""What the ring needs from each rank of a site: its gradients, its optimizers, and the fingerprint of its shards."""

from collections.abc import Callable, Collection, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager

import torch
from torch import Tensor, nn
from torch.optim import Optimizer

from grapevine.sites.api.ranks import Ranks
from grapevine.sites.api.replica import Replica
from grapevine.sites.api.shards import boxes_of, is_sharded, local_of
from grapevine.sites.core.optimizers import parameters_of
from grapevine.sites.core.ring_slots import Mark, marks_of, values_of
from grapevine.sites.core.step_settings import StepSettings


def fused_scale(optimizer: Optimizer) -> float:
    """Return the factor that a GradScaler has left in the gradients, for a fused optimizer to remove."""
    return float(getattr(optimizer, "grad_scale", None) or 1)


class RingRanks:
    """All ranks create this object, and rank 0 uses it inside `Ranks.lead`.

    Args:
        without_hooks: Returns a context in which an optimizer's step is not one of the loop.

    Attributes:
        slots: For each optimizer, the positions of its parameters in the model vector.
        settings: For each optimizer, its hyperparameters.
    """

    def __init__(
        self, ranks: Ranks, replica: Replica, without_hooks: Callable[[], AbstractContextManager[object]]
    ) -> None:
        self._ranks, self._without_hooks = ranks, without_hooks
        self._parameters, self._optimizers = replica.parameters, replica.optimizers
        places = {id(each): slot for slot, each in enumerate(self._parameters)}
        self.slots = [[places[id(p)] for p in parameters_of(each) if id(p) in places] for each in self._optimizers]
        self.settings = [StepSettings() for _ in self._optimizers]
        tables = (each for each in replica.model.modules() if isinstance(each, nn.Embedding | nn.EmbeddingBag))
        self._sparse = {places.get(id(each.weight)) for each in tables if each.sparse}
        self._kept: dict[int, Tensor | None] = {}
        ranks.serve(self._gather_marks, self._allocate_gradients, self._make_sparse, self._step_optimizer)

    def marks(self, step: int) -> tuple[float, ...]:
        """Return the fingerprint of the model, which does not depend on its layout."""
        if any(map(is_sharded, self._parameters)):
            return self._ranks.everywhere(self._gather_marks, step)
        return values_of(marks_of(self._parameters, step))

    def _gather_marks(self, step: int) -> tuple[float, ...]:
        own = values_of([*map(self._own_part, marks_of(self._parameters, step))])
        return tuple(map(sum, zip(*self._ranks.all_gather(own), strict=True)))

    def _own_part(self, mark: Mark) -> Mark:
        """Return this rank's summand of a mark. Of several equal shards, the first one counts."""
        rank, local = self._ranks.rank, local_of(mark.tensor)
        whole = [tuple((0, size) for size in local.shape)] * self._ranks.size
        boxes = boxes_of(mark.tensor, self._ranks.size) if is_sharded(mark.tensor) else whole
        element = mark.element and tuple(at - start for at, (start, _) in zip(mark.element, boxes[rank], strict=True))
        is_inside = all(0 <= at < size for at, size in zip(element or (), local.shape, strict=False))
        return Mark(local, element) if is_inside and boxes.index(boxes[rank]) == rank else Mark(local.new_empty(0))

    @contextmanager
    def new_gradients(self, slots: Collection[int], present: Collection[int], *, keeps_own: bool) -> Iterator[None]:
        """Give the `present` parameters a dense gradient, for the block to fill, and remove those of the other `slots`.

        Args:
            keeps_own: Whether `step` follows, and then restores the gradients of the loop.
        """
        self._ranks.everywhere(self._allocate_gradients, slots, present, keeps_own)
        yield
        if sparse := self._sparse.intersection(present):
            self._ranks.everywhere(self._make_sparse, sparse)

    def _allocate_gradients(self, slots: Collection[int], present: Collection[int], keeps_own: bool) -> None:
        for slot in slots:
            parameter = self._parameters[slot]
            if keeps_own:
                self._kept[slot], parameter.grad = parameter.grad, None
            if slot not in present:
                parameter.grad = None
            elif parameter.grad is None or parameter.grad.is_sparse:
                parameter.grad = torch.empty_like(parameter)

    def _make_sparse(self, slots: Sequence[int]) -> None:
        for parameter in (self._parameters[slot] for slot in slots):
            assert parameter.grad is not None
            parameter.grad = parameter.grad.to_sparse(1)

    def step(self, number: int, settings: str) -> None:
        """Run an optimizer in place of the loop, with these settings."""
        self._ranks.everywhere(self._step_optimizer, number, settings)

    def _step_optimizer(self, number: int, settings: str) -> None:
        self.use_settings(number, settings)
        with self._without_hooks():
            self._optimizers[number].step()
        self.settings[number].restore()
        for slot, gradient in self._kept.items():
            self._parameters[slot].grad = gradient
        self._kept.clear()

    def read_settings(self, number: int) -> str:
        return self.settings[number].read(self._optimizers[number].param_groups)

    def use_settings(self, number: int, settings: str) -> None:
        self.read_settings(number)
        self.settings[number].apply(self._optimizers[number].param_groups, settings)
