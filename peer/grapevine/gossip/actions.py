"""The actions that a `RoundInterpreter` (interpreter.py) asks its driver to execute, and the exceptions that end a round early."""

import math
from collections.abc import Callable, Generator, Sequence
from dataclasses import dataclass
from typing import Any, NamedTuple

from grapevine.gossip.core.algorithm import RoundGenerator
from grapevine.gossip.core.effects import (
    AllReduceGradient,
    Answer,
    ComputeShard,
    Publish,
)


class Stopped(Exception):
    """Raised when a round was cancelled, because the peer must stop."""


class Superseded(Exception):
    """Raised when the other peers have finished the round without this peer. The driver then begins another round."""


@dataclass(slots=True)
class Advance:
    """Action: run the calculations of the algorithm until its next effect. The result is that of `round.advance`."""

    generator: RoundGenerator
    answer: Answer | None


@dataclass(slots=True)
class OpenBatch:
    """Action: let the trainer begin to compute the gradients of this round.

    Attributes:
        overlaps: Whether the algorithm uses and changes the model meanwhile.
    """

    overlaps: bool = False


@dataclass(slots=True)
class FinishChunk:
    """Action: wait until the trainer has finished its current chunk, and let it start no other. The result is whether there was one."""

    until: float = math.inf


@dataclass(slots=True)
class CloseBatch:
    """Action: close the round of the trainer. The result is the `Accumulated` gradients."""

    reason: str


@dataclass(slots=True)
class WaitForChange:
    """Action: wait for an event, such as a control message, a request or a finished batch. Wait at most until this time."""

    until: float


@dataclass(slots=True)
class WaitForExchanges:
    """Action: wait until all pending exchanges have ended, which gives the result True. The result is False if this time comes first, or
    if `Waits.is_stopping` or `Waits.is_sum_broken` is set meanwhile."""

    until: float


@dataclass(slots=True)
class Compute:
    """Action: run an operation on vectors, which may take too long for an event loop, and return its result. It may change the model."""

    work: Callable[[], object]


class StateId(NamedTuple):
    """Identifies a training state. If peers have different ones, all continue with the greatest. See `Proposal`.

    It does not contain the round. After a network partition, peers may continue with the same state in a later round."""

    samples_clock: int = 0
    finished_in: int = 0


@dataclass(slots=True)
class CatchUp:
    """Action: copy the state `target` from one of the sources, and continue in this round. Without sources, this peer has the state
    already. The result is whether it has the state now."""

    target: StateId
    round: int
    sources: Sequence[int]


#: Effects of other protocols, which the driver executes directly. Its result is passed to the algorithm. For `ComputeShard`, it may return
#: None instead, which makes the trainer compute the shard as its next batch.
Delegated = Publish | ComputeShard | AllReduceGradient
Wait = WaitForChange | WaitForExchanges
Action = Advance | OpenBatch | FinishChunk | CloseBatch | Wait | Compute | CatchUp | Delegated
type Actions[T] = Generator[Action, Any, T]
