"""Effects: the actions that a training algorithm requests, such as "compute gradients" or "exchange these vectors".

One round of an algorithm is a generator that yields effects. `RoundInterpreter` (gossip/interpreter.py) executes each effect, and sends the
answer back into the generator. So an algorithm needs no clock, socket or thread.

    effect                    answer
    Accumulate, FinishStep    Accumulated
    StartTrainer              None
    ComputeShard              Accumulated
    AllReduceGradient         BatchGradient, or ExtraSamples
    Exchange, Gather, Reply   Inbox
    Publish                   Inbox, empty
    Mix                       MixResult
    Both                      (Accumulated, Inbox or MixResult)
    Either                    EitherAnswer
    GetView                   View or None
    GetSeconds                Seconds
"""

from collections.abc import Collection, Generator, Mapping
from dataclasses import dataclass
from types import MappingProxyType
from typing import Any, Final, NamedTuple

import torch
from torch import Tensor

from grapevine.gossip.core.descent import UNKNOWN, Descent
from grapevine.gossip.core.link_model import LinkModel
from grapevine.wire.slice_header import SliceHeader
from grapevine_topology import RoundPlan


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
class StartTrainer:
    """Effect: let the trainer begin its batch, and answer at once. The next `Accumulate` waits for that batch.

    The trainer has its own copy of the model, so the algorithm may encode and mix meanwhile. A task's local steps do not support this.

    Attributes:
        may_lag: As in `Both`.
    """

    may_lag: bool = False


@dataclass(frozen=True, slots=True)
class FinishStep:
    """Effect: wait up to `seconds` for the trainer's step, and then close the batch that `Accumulate` kept open."""

    seconds: float


@dataclass(frozen=True, slots=True)
class ComputeShard:
    """Effect: compute the gradient of this peer's shard of a global batch.

    Shard sizes follow the peers' throughput (grapevine/shared_batch). The shard is empty if this peer is behind. After
    `ExtraSamples`, it contains a straggler's samples.

    Attributes:
        position: The number of samples in the run before this batch.
        num_samples: The global batch size.
    """

    position: int
    num_samples: int


class AllReduceGradient(NamedTuple):
    """Effect: all-reduce the peers' gradients of a global batch (grapevine/shared_batch).

    Attributes:
        gradient: [d] The mean gradient of this peer's shard. It is overwritten with the result.
        weight: Its weight in the mean, usually the number of samples. With 0, this peer only receives the result.
        ticks: The time that this peer proposes for the learning-rate schedule (gossip/core/run_length.py).
        loss_count: See `Accumulated`. If all peers have one, it replaces `weight` in the mean.
    """

    gradient: Tensor
    weight: float
    ticks: int = 0
    loss_count: float | None = None


@dataclass(frozen=True, slots=True)
class BatchGradient:
    """The result of `AllReduceGradient`: the gradient of the global batch, which is identical on all peers.

    Attributes:
        gradient: [d] The weighted mean of the peers' gradients. Undefined if `weight` is 0.
        weight: The sum of the weights. If it is 0, no peer had a gradient, and the step is skipped.
        has_own: Whether this peer's gradient arrived in time to be included.
        ticks: The proposal that all peers use.
    """

    gradient: Tensor
    weight: float
    has_own: bool
    ticks: int = 0


@dataclass(frozen=True, slots=True)
class ExtraSamples:
    """An answer to `AllReduceGradient`: compute a straggler's samples with another `ComputeShard`, then repeat the all-reduce.

    Attributes:
        keeps: Whether to accumulate onto the previous gradient. If False, other peers have taken over that gradient's samples.
    """

    keeps: bool


class Exchange(NamedTuple):
    """An effect that sends vectors to peers and receives vectors from them. Its result is an `Inbox`. `swap` builds the usual case.

    Attributes:
        phase: The number of this exchange within the round, counted from 0.
        send: The flat vector for each peer. It must not change until the exchange ends.
        receive: The number of elements that each peer sends.
        atomic: Whether an exchange counts on both ends or on neither.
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
        """Build a symmetric exchange: each neighbour receives this peer's vector, and sends one of the same size.

        Args:
            neighbors: The ids of the peers to exchange with.
            vector: The flat vector to send. It must not change until the exchange ends.
            phase: The number of this exchange within the round, counted from 0.

        Returns:
            An atomic exchange, to yield or to pass to `accumulate_during`.
        """
        return cls(
            phase, dict.fromkeys(neighbors, vector), dict.fromkeys(neighbors, vector.numel()), True, vector.dtype
        )

    @classmethod
    def push(cls, plan: RoundPlan, vector: Tensor, phase: int = 0) -> Exchange:
        """Build a directed exchange: send a vector to the out-neighbours, and receive one of the same size from each in-neighbour.

        Receivers confirm the delivery, so `Inbox.lost` also names the out-neighbours that did not get the vector.

        Args:
            plan: The plan of this round. On an undirected graph, the result is that of `swap`.
            vector: The flat vector to send. It must not change until the exchange ends.
            phase: The number of this exchange within the round, counted from 0.

        Returns:
            An atomic exchange, to yield or to pass to `accumulate_during`.
        """
        sizes = dict.fromkeys(plan.in_neighbors, vector.numel())
        return cls(phase, dict.fromkeys(plan.out_neighbors, vector), sizes, True, vector.dtype)


class Mix(NamedTuple):
    """Effect: swap models with neighbours, without waiting for slow links (gossip/exchange/carrying.py).

    The answer has the exchanges that have completed, also those of earlier rounds.

    Between `StartTrainer` and `Accumulate`, it comes as soon as any exchange has ended, another neighbour waits, or the round has closed.
    `FINISH_MIX` must then follow the computation.

    Attributes:
        send: The encoded model for each neighbour. It must not change until the answer.
        weights: The mixing weight of each neighbour in this round's plan.
        only_collects: Whether to send nothing and answer at once.
        keeps_in_step: Whether to wait for a neighbour that has not begun its end yet, so that only a slow link makes an exchange late.
        headers: For each neighbour that gets a slice of the model, its description (gossip/exchange/slices.py).
        overlapped: The neighbours for whose exchange the round never waits.
        extra_seconds: How much longer than usual it waits for the others.
    """

    send: Mapping[int, Tensor]
    weights: Mapping[int, float]
    only_collects: bool = False
    keeps_in_step: bool = False
    headers: Mapping[int, SliceHeader] = MappingProxyType({})
    overlapped: frozenset[int] = frozenset()
    extra_seconds: float = 0.0


#: Effect: open no exchange, and end the wait of this round for the open ones.
FINISH_MIX: Final = Mix({}, {})


class Gather(NamedTuple):
    """Effect: receive vectors from several peers, each of which then waits for a `Reply`.

    Each sender must yield an `Exchange` of phase 0 that sends a vector to this peer and receives one from it, with the same value of
    `atomic`.

    The answer contains all received vectors that have no reply yet, in the order of arrival. The algorithm may modify them until its first
    effect after the reply. A vector that is too late for this round is accepted in a later one, unless this peer already replied to its
    sender.

    Attributes:
        receive: The number of float32 elements to expect from each peer.
        enough: Return as soon as this many vectors have arrived, or no more can arrive. None waits until each has arrived or is lost.
        stamps: For each sender, the round to which its vector must belong. The default is this peer's round.
        any_round: Whether to accept vectors of any round. Sending is then optional, so a silent peer is not reported as lost.
    """

    receive: Mapping[int, int]
    enough: int | None = None
    stamps: Mapping[int, int] = MappingProxyType({})
    any_round: bool = False
    atomic: bool = False


class Reply(NamedTuple):
    """Effect: reply to the peers of a `Gather`, even to those whose vectors have not arrived.

    The answer is an `Inbox` without vectors. Its `lost` lists the peers that did not receive the reply. An atomic exchange with such a peer
    counts on neither end.

    Attributes:
        send: The vector [k] for each peer.
        waits: Whether to block until all vectors are sent. If False, send[j] must not change until peer j sends its next vector.
    """

    send: Mapping[int, Tensor]
    waits: bool = True


class Publish(NamedTuple):
    """Effect: send a message to all peers. The `broadcast` of the algorithm delivers it in the background."""

    message: bytes


class Both(NamedTuple):
    """Effect: compute gradients and exchange vectors at the same time. The answer comes when both have ended.

    Attributes:
        delays_others: Whether the neighbours wait for this peer's computation, because another exchange follows it.
        may_lag: Whether no neighbour ever waits for this peer, because all its edges are slow.
    """

    accumulate: Accumulate
    exchange: Exchange | Gather | Mix
    delays_others: bool = False
    may_lag: bool = False


class Either(NamedTuple):
    """Effect: compute the gradients of a batch, and receive vectors meanwhile. The answer comes with the batch, or with enough vectors.

    If the vectors come first, the computation continues in the background. The next `Either` then waits for the same batch."""

    gather: Gather


@dataclass(frozen=True, slots=True)
class GetView:
    """Effect: wait until the peers agree on the members (`View`) of the next all-reduce.

    The answer is None if another peer already completed the all-reduce with this peer's contribution. In that case, this peer has copied
    that peer's state.

    Attributes:
        failed: The error of the previous attempt in this round, if any.
    """

    failed: Exception | None = None


class GetSeconds:
    """Effect: read how long the parts of this round have taken. The answer comes at once."""


Effect = (
    Accumulate
    | StartTrainer
    | FinishStep
    | ComputeShard
    | AllReduceGradient
    | Exchange
    | Mix
    | Gather
    | Reply
    | Publish
    | Both
    | Either
    | GetView
    | GetSeconds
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
        weight: The factor by which a script's `displacement` is already scaled for its share of the data.
        gradient_norm: With a task's local steps, the norm of the first step's gradient sum, divided by the batch size. For a script
            that mixes Adam's second moments, the norm of the first moments. Otherwise 0.
        learning_rate: The largest learning rate with which a script has made the `displacement`. Otherwise 0.
        losses: The mean loss of each step in the `displacement`. Empty if they are unknown or private.
        descent: The step size of a script's optimizer.
        num_batches: For a script, the sum of the fractions of their batches that its steps have finished.
        loss_count: The number by which a task's loss over these samples divides, such as that of their tokens. None if it is unknown.
    """

    grad_sum: Tensor
    num_samples: int
    num_chunks: int
    loss_sum: float
    staleness: tuple[int, ...]
    close_reason: str
    displacement: Tensor | None = None
    closed_at: float = 0.0
    weight: float = 1.0
    gradient_norm: float = 0.0
    learning_rate: float = 0.0
    losses: tuple[float, ...] = ()
    descent: Descent = UNKNOWN
    loss_count: float | None = None
    num_batches: float = 0.0

    def without_samples(self) -> Accumulated:
        """Return the same report without the samples. Use it if they are in no update of the model."""
        return self._replace(num_samples=0, num_chunks=0, loss_sum=0.0, staleness=(), num_batches=0.0)


class EitherAnswer(NamedTuple):
    """The result of `Either`.

    Attributes:
        done: The gradients of the batch, or None if the trainer is still computing them.
        inbox: The vectors that have arrived.
    """

    done: Accumulated | None
    inbox: Inbox


@dataclass(frozen=True, slots=True)
class View:
    """The agreed membership of a ring all-reduce.

    Attributes:
        epoch: A counter that is greater than in all earlier views.
        members: The peers in ring order.
        id: The unique id of the view.
    """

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


class ModelPair(NamedTuple):
    """The two vectors of a completed exchange.

    Attributes:
        weight: The mixing weight on which both ends agree.
        staleness: In rounds.
        own: This peer's header, if the vectors are slices. `remote` is that of the neighbour.
        link: The model of the link, which includes this exchange.
        is_copy: Whether `sent` is a copy, because the model may have changed since.
    """

    sent: Tensor
    received: Tensor
    weight: float
    staleness: int
    own: SliceHeader | None = None
    remote: SliceHeader | None = None
    link: LinkModel | None = None
    is_copy: bool = False


class MixResult(NamedTuple):
    """The result of `Mix`. Its vectors are valid until the next `Mix`.

    Attributes:
        pairs: The completed exchanges, by neighbour.
        lost: The neighbours whose exchange was dropped, with the reasons.
        busy: The neighbours that the next `Mix` must leave out.
        waiting: The neighbours that the next `Mix` must include, because they have started an exchange.
        has_closed: Whether the round has closed after `StartTrainer`. The rest of this answer is then empty.
    """

    pairs: Mapping[int, ModelPair]
    lost: Mapping[int, str]
    busy: frozenset[int]
    waiting: frozenset[int]
    has_closed: bool = False


class Seconds(NamedTuple):
    """The result of `GetSeconds`.

    Attributes:
        accumulating: From the start of the first gradient until the round closed.
        calculating: The algorithm's own calculations since its previous effect.
    """

    accumulating: float
    calculating: float


Answer = (
    Accumulated
    | BatchGradient
    | ExtraSamples
    | Inbox
    | MixResult
    | tuple[Accumulated, Inbox | MixResult]
    | EitherAnswer
    | View
    | Seconds
)

#: A part of a round: it yields effects, gets their answers, and returns a T.
type Effects[T] = Generator[Effect, Any, T]
