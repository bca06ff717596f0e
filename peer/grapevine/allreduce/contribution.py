"""What the training loop of a machine and the cluster exchange in each step: the gradient of the machine's part of the batch, and the
gradient of the whole batch."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final, NamedTuple, Protocol, TypeAlias

from grapevine.wire.encoding import Amount, Bits, Number

if TYPE_CHECKING:
    from torch import Tensor

Shapes: TypeAlias = tuple[tuple[Number, ...], ...]


class Contribution(NamedTuple):
    """The gradient of this machine's part of the batch. The vector itself is a separate argument of `Cluster.add_up`.

    kind: the number of the optimizer, a hyphen, and a hash of the shapes of its parameters. All machines must add up gradients of the same
    kind in the same order.
    weight: how much the gradient counts, usually the number of its samples. With 0, the machine only receives the sum.
    present: a number with one bit for each parameter, which is 1 if the parameter has a gradient.
    is_finite: False if the gradient contains NaN or infinite values. The vector then counts as 0.
    settings: the settings of the optimizer, such as its learning rate, as JSON.
    num_exact: how many elements at the end of the vector are no gradients, such as the running means of BatchNorm. They are never
    rounded.
    has_own_batch: whether the machine has used a batch of its own, because the script's batches can't be divided.
    num_made: how many gradients the script has computed. A script that has missed steps is behind in its learning-rate schedule, so the
    settings of the one with the most gradients apply.
    last_kind: if the script adds up the gradients of several optimizers before their steps, the number of the last one. Only after this
    one can a state be copied.
    batch_size: the number of samples of the batches that the machines divide; 0: unknown, or they divide none.
    shapes: with `--compress`, those of the gradients in the vector."""

    kind: str
    weight: Amount
    present: Bits
    is_finite: bool
    settings: str
    num_exact: Number = 0
    has_own_batch: bool = False
    num_made: Number = 0
    last_kind: str = ""
    batch_size: Number = 0
    shapes: Shapes = ()


def optimizer_of(kind: str) -> str:
    """Return the part of a kind that stays the same if the script freezes parameters."""
    return kind.partition("-")[0]


class Sum(NamedTuple):
    """The answer of the cluster to a `Contribution`. The vector now contains the mean of all machines' vectors, according to their weights.

    weight: the sum of the weights.
    present: one bit for each parameter, which is 1 if any machine had a gradient for it.
    is_finite: whether all gradients were finite. Otherwise all machines must skip this step.
    settings: the settings that all machines use for this step."""

    weight: Amount
    present: Bits
    is_finite: bool
    settings: str


#: The result of a step that a loop must not make.
SKIPPED: Final = Sum(0.0, 0, True, "")


class Adder(Protocol):
    """Adds up the gradients of all machines."""

    def allocate(self, num_elements: int) -> Tensor:
        """Return memory for a vector [num_elements] of float32 that `add_up` accepts without a copy."""

    def add_up(self, vector: Tensor, contribution: Contribution) -> Sum:
        """Replace the vector [d] by the weighted mean of the vectors of all machines. Wait until all of them have contributed, or until the
        late ones are left out.

        vector: memory from `allocate`."""
