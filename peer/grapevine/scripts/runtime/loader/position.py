"""The position of a training loop in its data, to which another peer or a resumed run can skip."""

from enum import Enum, auto
from typing import NamedTuple, NotRequired, TypedDict

from torch import Tensor


class Phase(Enum):
    """Where the training loop is relative to its optimizer step."""

    BEFORE_STEP = auto()  # it computes the gradient of a training batch
    AFTER_STEP = auto()  # it may still use this batch
    EVALUATION = auto()  # its epoch has ended, or it has called `eval()` or read another loader


class ShardPosition(NamedTuple):
    """Identifies the shard that a script holds in its variables.

    Attributes:
        num_used: How many training batches the steps have used.
        num_received: How many the script has received. It may read ahead.
        size: The number of this peer's samples in the last batch; 0 for a placeholder.
        origin: Differs between scripts that hold different samples.
    """

    num_used: int
    num_received: int
    size: int
    origin: float


class PassPosition(TypedDict):
    """The position within one pass (usually an epoch) over a training loader.

    Attributes:
        first: The number of its first batch in the whole training. Together with `length`, it identifies the pass.
        length: Its number of batches, or None.
        num_used: How many of them the steps have used.
        number: How many passes came before it, including evaluations.
        order: The state of the samplers' generator at its start. None before the loop has joined.
    """

    first: int
    length: int | None
    num_used: int
    number: int
    order: Tensor | None


class DataPosition(TypedDict):
    """The position of all training loaders after a step.

    A script that skips steps can run other evaluations, for instance if it tests only its best models. Each evaluation draws a random
    number, so the position includes the generator from which the samplers shuffle.

    Attributes:
        num_batches: How many training batches the steps have used.
        passes: The newest pass of each recently used training loader, in the order of their starts.
        num_passes: How many passes have begun, including evaluations.
        order: The state of the samplers' generator.
        digest: Identifies the samples of the last batch, or is 0.
        part: The shard of the last batch, unless a later step still needs the batches that the script holds.
    """

    num_batches: int
    passes: list[PassPosition]
    num_passes: int
    order: Tensor | None
    digest: int
    part: NotRequired[list[float] | None]


def has_used(position: DataPosition, first: int, length: int | None, index: int) -> bool:
    """Return whether a batch comes before a position. `first` and `length` identify its pass, and `index` is its number there."""
    counts = (each["num_used"] for each in position["passes"] if (each["first"], each["length"]) == (first, length))
    return index < min(counts, default=position["num_batches"] - first)
