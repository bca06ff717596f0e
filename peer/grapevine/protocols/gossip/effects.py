"""Effects: the actions that a training algorithm asks its host to do, such as "compute gradients" or "exchange these vectors".

One round of an algorithm is a generator that yields effects. The host (host.py) carries out each effect, and sends the answer back into the
generator. So an algorithm needs no clock, socket or thread.

    effect                    answer
    Accumulate, FinishStep    Accumulated
    ComputePart               Accumulated
    AddUp                     BatchGradient, or MoreRows
    Exchange, Gather, Reply   Inbox
    Publish                   Inbox, empty
    Both                      (Accumulated, Inbox)
    Either                    EitherAnswer
    GetView                   View or None
"""

from __future__ import annotations

from collections.abc import Collection, Generator, Mapping
from dataclasses import dataclass
from types import MappingProxyType
from typing import Any, NamedTuple, TypeAlias, TypeVar

import torch
from torch import Tensor


@dataclass(frozen=True, slots=True)
class Accumulate:
    """An effect that accumulates gradients over micro-batches until the closing policy ends the round. Its result is `Accumulated`.

    Attributes:
        computes: False for a peer that only waits. Its batch counts as finished when all other peers have closed the round.
        keeps_open: If True, the result is empty, and the trainer's batch stays open until `FinishStep`.
    """

    computes: bool = True
    keeps_open: bool = False


@dataclass(frozen=True, slots=True)
class FinishStep:
    """Effect: wait at most so many seconds until the trainer has made its step, and close the batch that `Accumulate` has kept open."""

    seconds: float


@dataclass(frozen=True, slots=True)
class ComputePart:
    """Effect: compute the gradient of this peer's part of a batch that all peers share. The host chooses the parts according to the speeds
    of the peers (grapevine/protocols/shared_batches). The part is empty if this peer is late. After `MoreRows`, it has rows of a straggler.

    position: how many samples of the run come before this batch. num_samples: the size of the whole batch."""

    position: int
    num_samples: int


class AddUp(NamedTuple):
    """Effect: add up the gradients of all peers for the same batch (grapevine/protocols/shared_batches).

    gradient [d]: the mean gradient of this peer's part. The host writes the answer into this vector.
    weight: how much the gradient counts, usually the number of its samples. 0: this peer has no gradient, and only receives the answer.
    """

    gradient: Tensor
    weight: float


@dataclass(frozen=True, slots=True)
class BatchGradient:
    """The answer to `AddUp`. All peers get the same one.

    gradient [d]: the weighted mean of the gradients of all peers. It has no meaning if the weight is 0.
    weight: the sum of the weights. 0: no peer has a gradient, so there is no step.
    has_own: whether the gradient of this peer came in time."""

    gradient: Tensor
    weight: float
    has_own: bool


@dataclass(frozen=True, slots=True)
class MoreRows:
    """The other answer to `AddUp`: this peer must compute rows of a straggler with another `ComputePart`, and then repeat `AddUp`.

    keeps: whether the rows that it has computed so far stay in its gradient. If not, other peers have them."""

    keeps: bool


class Exchange(NamedTuple):
    """An effect that sends vectors to peers and receives vectors from them. Its result is an `Inbox`. `swap` builds the usual case.

    Attributes:
        phase: The number of this exchange within the round, counted from 0.
        send: The flat vector for each peer. It must not change until the exchange ends.
        receive: The number of elements that each peer sends.
        atomic: Whether an exchange counts only if both peers received the other's vector.
        dtype: The type of all vectors: float32, or uint8 if they are encoded.
        buffers: Receive buffers, by peer. A failed exchange leaves partial data in them, so atomic exchanges have none.
    """

    phase: int
    send: Mapping[int, Tensor]
    receive: Mapping[int, int]
    atomic: bool
    dtype: torch.dtype = torch.float32
    buffers: Mapping[int, Tensor] = MappingProxyType({})

    @classmethod
    def swap(cls, neighbors: Collection[int], vector: Tensor, phase: int = 0) -> Exchange:
        """Return the atomic exchange in which each of these neighbours gets this vector, and sends one of the same size."""
        return cls(
            phase, dict.fromkeys(neighbors, vector), dict.fromkeys(neighbors, vector.numel()), True, vector.dtype
        )


class Gather(NamedTuple):
    """Effect: receive vectors from several peers. Each of them then waits until this peer sends it a `Reply`.

    Each of these peers must yield an `Exchange` of phase 0, which sends a vector to this peer and receives one from it, with the same value
    of `atomic`.

    receive[j]: the number of float32 elements of the vector that peer j sends.
    enough: how many vectors are enough for an answer. The answer comes as soon as they have arrived, or when no other peer can send one any
    more. None: the answer comes when all vectors have arrived or are lost.
    stamps[j]: the round number of peer j to which its vector must belong. Default: the round number of this peer.
    any_round: accept vectors of all rounds. Then no peer has to send a vector, and a peer that sends nothing is not reported as lost.

    The answer contains all vectors that have arrived and have no reply yet, in the order of arrival. The algorithm may change them until
    its first effect after the reply. A vector that arrives too late for this round is accepted in a later one, unless this peer has sent a
    reply to its sender before.
    """

    receive: Mapping[int, int]
    enough: int | None = None
    stamps: Mapping[int, int] = MappingProxyType({})
    any_round: bool = False
    atomic: bool = False


class Reply(NamedTuple):
    """Effect: send each peer j of a `Gather` the vector send[j] [k], even if its own vector has not arrived.

    The answer is an `Inbox` without vectors. Its `lost` contains the peers that have not received the reply. An atomic exchange with
    such a peer counts on neither end.
    waits: whether the answer comes only when all vectors are sent. Otherwise send[j] must not change until peer j sends its next vector."""

    send: Mapping[int, Tensor]
    waits: bool = True


class Publish(NamedTuple):
    """Effect: send a message to all peers. The `broadcast` of the algorithm delivers it in the background."""

    message: bytes


class Both(NamedTuple):
    """Effect: compute gradients and exchange vectors at the same time. The answer comes when both have ended."""

    accumulate: Accumulate
    exchange: Exchange | Gather


class Either(NamedTuple):
    """Effect: compute the gradients of a batch, and receive vectors meanwhile. The answer comes with the batch, or with enough vectors.

    If the vectors come first, the computation continues in the background. The next `Either` then waits for the same batch."""

    gather: Gather


@dataclass(frozen=True, slots=True)
class GetView:
    """Effect: wait until the peers agree on the `View` for the next sum. failed: why the last attempt in this round has failed.

    The answer is None if another peer has finished the sum with the contribution of this one. The host has then copied its state."""

    failed: Exception | None = None


Effect: TypeAlias = (
    Accumulate | FinishStep | ComputePart | AddUp | Exchange | Gather | Reply | Publish | Both | Either | GetView
)


class Accumulated(NamedTuple):
    """The local work of one round. The tensors are valid until the next round closes.

    Attributes:
        grad_sum: The sum of the per-sample gradients [d]. For float buffers, such as BatchNorm statistics, it holds their negated change.
            Empty if the trainer stepped the optimizer itself.
        num_samples: The number of finished samples. A straggler may have 0.
        num_chunks: The number of finished micro-batches.
        loss_sum: The sum of the per-sample training losses.
        staleness: The staleness of each micro-batch, in model updates.
        close_reason: Why the round closed.
        displacement: With a script or local steps, the change of the model [d] by the trainer's optimizer steps. Otherwise None.
        closed_at: When the trainer stopped, in seconds on the peer's clock.
    """

    grad_sum: Tensor
    num_samples: int
    num_chunks: int
    loss_sum: float
    staleness: tuple[int, ...]
    close_reason: str
    displacement: Tensor | None = None
    closed_at: float = 0.0

    def without_samples(self) -> Accumulated:
        """Return the same report without the samples. Use it if they are in no update of the model."""
        return self._replace(num_samples=0, num_chunks=0, loss_sum=0.0, staleness=())


class EitherAnswer(NamedTuple):
    """done: the gradients of the batch, or None if the trainer still computes them. inbox: the vectors that have arrived."""

    done: Accumulated | None
    inbox: Inbox


@dataclass(frozen=True, slots=True)
class View:
    """The peers of a sum, in their order along the ring. epoch: greater than in all earlier views. id: no other view has it."""

    epoch: int
    members: tuple[int, ...]
    id: int = 0


class Inbox(NamedTuple):
    """The result of an `Exchange`.

    Attributes:
        vectors: The received vectors, by sender.
        lost: The peers whose exchange was dropped, with the reasons.
    """

    vectors: Mapping[int, Tensor]
    lost: Mapping[int, str] = MappingProxyType({})


Answer: TypeAlias = Accumulated | BatchGradient | MoreRows | Inbox | tuple[Accumulated, Inbox] | EitherAnswer | View

T = TypeVar("T")
#: A part of a round: it yields effects, gets their answers, and returns a T.
Effects: TypeAlias = Generator[Effect, Any, T]
