"""Counts the classes in the first batches of a site, for the sketch of sites/protocol/classes.py."""

from collections import Counter
from collections.abc import Iterable, Mapping
from typing import Any, Final

import torch
from torch import Tensor, nn

from grapevine.sites.api.eager_hooks import EagerHooks
from grapevine.sites.api.observations import is_batch
from grapevine.sites.api.replica import unwrapped
from grapevine.sites.protocol.classes import sketch_of

#: The keys under which a batch can have its labels. In a tuple or a list, they follow the first item.
KEYS: Final = ("labels", "label", "targets", "target", "y")
#: The counts are judged after this many steps, and then whenever the steps have doubled. A device is read once for each half.
FIRST_STEPS, MAX_STEPS = 4, 1024
#: At most this many labels of a step count.
MAX_LABELS: Final = 1024


class ClassCounts:
    """Watches the keyword arguments of the model and the batches of `add`, until it has a sketch or gives up."""

    def __init__(self, model: nn.Module) -> None:
        self._earlier, self._later = Counter[int](), list[Tensor]()
        self._num_steps = self._in_step = 0
        self._source: object = None
        self._hooks: EagerHooks | None = EagerHooks({model, unwrapped(model)}, self._see)

    def _see(self, module: nn.Module, args: Any, options: Any) -> None:
        if torch.is_grad_enabled():
            self.add(options, source=module)

    def add(self, batch: object, source: object) -> None:
        """Count the labels of a training batch. Only the first source with labels counts, because the others repeat its batches."""
        is_wanted = self._hooks is not None and self._source in (None, source) and self._in_step < MAX_LABELS
        if is_wanted and (labels := _labels_of(batch)) is not None:
            self._later.append(labels[: MAX_LABELS - self._in_step].clone())
            self._source, self._in_step = source, self._in_step + len(labels)

    def end_step(self) -> tuple[int, ...]:
        """Return the sketch if this step has completed it, and otherwise an empty tuple."""
        self._num_steps, self._in_step = self._num_steps + 1, 0
        if self._hooks is None or self._num_steps.bit_count() > 1 or 2 * self._num_steps < FIRST_STEPS:
            return ()
        later = Counter(label for each in self._later for label in _classes_in(each.tolist()))
        sketch = sketch_of(self._earlier, later)
        self._earlier, self._later = self._earlier + later, []
        if sketch or self._num_steps >= MAX_STEPS or (self._num_steps >= FIRST_STEPS and not self._earlier):
            self.close()
        return sketch

    def close(self) -> None:
        if self._hooks is not None:
            self._hooks.close()
        self._hooks, self._earlier, self._later = None, Counter(), []


def _labels_of(batch: object) -> Tensor | None:
    """Return the labels of a batch, if it has one integer for each sample."""
    fields: Iterable[object] = batch[1:] if isinstance(batch, tuple | list) else ()
    if isinstance(batch, Mapping):
        fields = (batch[key] for key in KEYS if key in batch)
    for each in fields:
        if is_batch(each) and each.numel() == len(each) and not (each.is_floating_point() or each.is_complex()):
            return each.flatten()
    return None


def _classes_in(labels: list[int]) -> list[int]:
    """Leave out ignored labels. Consecutive ones are positions, such as the targets of a contrastive loss."""
    are_positions = len(labels) > 2 and labels == [*range(labels[0], labels[0] + len(labels))]
    return [] if are_positions else [each for each in labels if each >= 0]
