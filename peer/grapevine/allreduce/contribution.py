"""The all-reduce interface of a training loop: it submits the gradient of its shard, and receives that of the global batch."""

from typing import TYPE_CHECKING, Final, NamedTuple, Protocol

from grapevine.wire.encoding import Amount, Bits, Number

if TYPE_CHECKING:
    from torch import Tensor

Shapes = tuple[tuple[Number, ...], ...]


class Contribution(NamedTuple):
    """Describes this peer's input to an all-reduce. The flat gradient itself is a separate argument of `all_reduce`.

    Attributes:
        kind: The optimizer's index, a hyphen, and a hash of its parameter shapes. All peers must all-reduce the same kinds in the same
            order.
        weight: The gradient's weight in the mean, usually its number of samples. With 0, the peer only receives the result.
        present: A bit mask of the parameters that have a gradient.
        is_finite: False if the gradient contains NaN or infinite values. The vector then counts as 0.
        settings: The optimizer's hyperparameters, such as its learning rate, as JSON.
        num_exact: The number of trailing elements that are never quantized. They hold buffers, such as BatchNorm's running means.
        has_own_batch: Whether the peer used a full batch of its own, because the script's batches can't be sharded.
        num_made: The number of gradients that the script has computed. A script that missed steps is behind in its learning-rate schedule,
            so all peers use the settings of the one with the highest count.
        last_kind: If the script all-reduces the gradients of several optimizers before it steps them, the index of the last optimizer. The
            training state can be copied only after that one.
        batch_size: The global batch size, or 0 if it is unknown or batches are not sharded.
        shapes: With `--compress`, the shapes of the gradients in the vector.
        loss_count: The number by which the loss of a task's shard divides, such as that of its tokens. None if it is unknown.
    """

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
    loss_count: Amount | None = None

    @property
    def counted_weight(self) -> float:
        """The weight by the loss's count. A shard of pure padding keeps a tiny one, because 0 would mean that it has no samples."""
        return self.weight and max(self.loss_count or 0.0, 1e-12)


def optimizer_of(kind: str) -> str:
    """Return the optimizer index in a `Contribution.kind`. Unlike the hash, it stays the same if the script freezes parameters."""
    return kind.partition("-")[0]


class AllReduceResult(NamedTuple):
    """Describes the result of an all-reduce. The vector itself now contains the weighted mean over all peers.

    Attributes:
        weight: The total weight of the contributions.
        present: A bit mask of the parameters for which any peer had a gradient.
        is_finite: Whether all gradients were finite. If not, all peers must skip this step.
        settings: The optimizer hyperparameters that all peers use for this step.
    """

    weight: Amount
    present: Bits
    is_finite: bool
    settings: str


#: The result that tells a training loop to skip its optimizer step.
SKIPPED: Final = AllReduceResult(0.0, 0, True, "")


class Reducer(Protocol):
    """All-reduces flat gradients across the peers."""

    def allocate(self, num_elements: int) -> Tensor:
        """Return memory for a vector [num_elements] of float32 that `all_reduce` accepts without a copy."""

    def all_reduce(self, vector: Tensor, contribution: Contribution) -> AllReduceResult:
        """Replace a vector in place by the weighted mean over all peers.

        Blocks until every peer has contributed, or until the stragglers are dropped.

        Args:
            vector: The flat gradient [d], in memory from `allocate`.
            contribution: Its weight and other metadata.
        """
