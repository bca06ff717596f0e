"""The messages of the loader-sharding protocol, and their serialization.

A message is a protobuf header, and possibly a vector of float32 after it. proto/grapevine/v1/shared_batches.proto declares the headers.
"""

from typing import Annotated, Final, NamedTuple

import numpy as np
import torch
from pydantic import AfterValidator
from torch import Tensor

from grapevine.allreduce.contribution import AllReduceResult, Contribution
from grapevine.allreduce.decision import AllReducePlan
from grapevine.balancing.shards import EMPTY, ShardAssignment, ShardRange
from grapevine.wire.encoding import Amount, Number, valid
from grapevine.wire.protobuf import ProtobufEncoding


def _parts(parts: dict[int, ShardRange]) -> dict[int, ShardRange]:
    valid(parts, parts and all(0 <= part.start <= part.stop <= 1 for part in parts.values()))
    return parts


#: A tensor that is sent as raw bytes after the header.
Vector = Tensor | None
#: Ranges of samples of a batch, each with its start and its stop.
Rows = tuple[tuple[Number, Number], ...]


class Origin(NamedTuple):
    """Identifies a state of the model. Two peers with the same origin have the same model.

    Attributes:
        step: The number of the next step.
        leader: The `leader_id` of the leader that completed the last step.
        term: That leader's election term. Before the first step, it can be a digest of the state instead, so that peers with identical
            initial states need no copy.
    """

    step: Number = 0
    term: Number = 0
    leader: Number = -1


def leader_id(slot: int, now: float) -> int:
    """Return the id of a peer that takes over as leader at this time.

    After a restart, it can have the same term as before, but makes other steps.
    """
    return round(1000 * now) << 12 | slot


class Plan(NamedTuple):
    """Which shard of each batch every peer computes.

    Attributes:
        parts: The shard of each peer, by peer id.
        delay: This many more batches keep the old shards, because loaders have requested them already.
        resting: The peers that do not participate, because the steps would take longer with them.
        too_far: Those that were refused when they joined, each with the seconds that its link needs for a gradient. The number is 0 if the
            link is fast: then the steps are too short for the peer.
        speeds: Each peer's throughput relative to the fastest peer. Idle peers keep their last value. Before they are measured, all peers
            count as equally fast.
    """

    parts: Annotated[dict[Number, ShardRange], AfterValidator(_parts)]
    delay: Number
    resting: tuple[Number, ...] = ()
    too_far: dict[Number, Amount] = {}  # noqa: RUF012
    speeds: dict[Number, Amount] = {}  # noqa: RUF012

    def share_of(self, peer: int) -> ShardAssignment:
        """Return one peer's view of the plan. Its shard is empty if it joined too late to be in the plan."""
        speed = self.speeds.get(peer, 1.0) if peer in self.parts else 0.0
        lacking = sum(1 - other for other in self.speeds.values())
        return ShardAssignment(
            self.parts.get(peer, EMPTY), self.delay, speed, len(self.parts), (*self.too_far.values(),), lacking
        )


class Hello(NamedTuple):
    """Announces the sender's leader and progress. It is sent over each new link, and broadcast by a leader after a change.

    Attributes:
        leader: -1 if the sender does not train yet.
        is_answer: Whether this answers a competing leader. The sender then pauses until one of the two steps down.
    """

    term: Number
    leader: Number
    step: Number
    is_answer: bool = False


class Join(NamedTuple):
    """The request of a peer to its leader to participate from now on.

    Attributes:
        origin: The state of its model; None if it has to copy one.
        after: The kind of the last gradient of this peer. The steps of several optimizers alternate, so it can only join after a step of
            the same optimizer.
        waits: The cluster must wait until this peer has the state, because it could not follow the last time.
        whole_seconds: How long this peer needs for a step alone; 0: unknown.
        num_elements: The size of its gradient; 0: unknown.
        is_secondary: Whether this is a secondary process of a host, whose output is hidden.
        ratio: The compression ratio of `--compress`, or 0. With it, `num_elements` counts the compressed bytes.
    """

    origin: Origin | None
    after: str = ""
    waits: bool = False
    whole_seconds: Amount = 0.0
    is_secondary: bool = False
    num_elements: Number = 0
    ratio: Amount = 0.0

    @property
    def shrinkage(self) -> float:
        """An approximate upper bound on the factor by which `--compress` reduces `num_elements`."""
        return max(self.ratio / 4, 1.0)


class Probe(NamedTuple):
    """Padding with which the leader measures the bandwidth to a peer. Several come before a `Join`.

    Attributes:
        num_left: How many more follow.
    """

    num_left: Number
    vector: Vector


class Welcome(NamedTuple):
    """The reply of the leader to `Join`: this peer participates.

    Attributes:
        origin: The state with which it continues.
        donor: The peer that sends it this state; None if it has it already.
        donates_to: The peers to which the receiver must send its state.
    """

    origin: Origin
    donor: Number | None
    plan: Plan | None
    donates_to: tuple[Number, ...] = ()


class Gradient(NamedTuple):
    """The gradient of a peer's shard of a batch, or only its metadata if the model is large.

    Attributes:
        step: The number of the step.
        seconds: How long the peer has computed.
        samples: How many samples it has computed. If it has none, a script computes one that does not count, and a task takes 0 seconds.
        num_ahead: How many batches its data loader has requested in advance.
        num_elements: The size of the vector.
        rows: The samples that the gradient of a task contains. After a `Redo`, `seconds` and `samples` still describe only the peer's own
            shard.
    """

    step: Number
    about: Contribution
    seconds: Amount
    samples: Amount
    num_ahead: Number
    num_elements: Number
    vector: Vector
    rows: Rows = ()


class Redo(NamedTuple):
    """The request of the leader to compute these samples of a straggler too, and to send the gradient again.

    Attributes:
        keeps: Whether the samples of the last gradient stay in it. If not, other peers have them.
    """

    step: Number
    rows: Rows
    keeps: bool


class Have(NamedTuple):
    """Reports the outcome of a peer's all-reduce to the leader.

    Attributes:
        lost: The peer with which the exchange failed, or None.
    """

    step: Number
    attempt: Number
    lost: Number | None


class Done(NamedTuple):
    """The result of a step.

    Attributes:
        before: The model state before the step.
        after: The model state after the step.
        donates_to: The peers to which the receiver must send its state after this step.
        vector: The mean gradient; None if the peers have exchanged it in this attempt (`AllReducePlan`), or if no peer has a gradient.
        kind: The kind of the gradients.
    """

    before: Origin
    after: Origin
    sum: AllReduceResult
    plan: Plan | None
    donates_to: tuple[Number, ...]
    vector: Vector
    attempt: Number = 0
    kind: str = ""


class Offer(NamedTuple):
    """The announcement that the sender will send its state with this many bytes.

    Attributes:
        step: The next step in this state.
    """

    step: Number
    num_bytes: Number


class Rest(NamedTuple):
    """The reply of the leader to `Join` if the steps are faster without a peer.

    Attributes:
        plan: The peer in it takes over as leader, if the leader itself goes idle too.
    """

    plan: Plan


class Wake(NamedTuple):
    """The request of the leader to an idle peer to participate again."""


class Refused(NamedTuple):
    """The reply of the leader to a peer that can't join.

    Attributes:
        message: The reason.
    """

    message: str


class Beat(NamedTuple):
    """A heartbeat: of the leader while a step takes long, or of a peer to the leader.

    Attributes:
        is_copying: Whether the sender is copying a state for which the step waits.
    """

    is_copying: bool = False


class Dropped(NamedTuple):
    """The message of the leader that a peer was absent for too long, and gets no more results. It has to join again."""


class Lost(NamedTuple):
    """The report of a peer to all others that it has lost the leader with this term.

    Attributes:
        step: The sender's next step.
    """

    term: Number
    step: Number


class End(NamedTuple):
    """From a peer to the leader: its loop has ended. From the leader to all: the training is complete.

    Attributes:
        donor: A peer that has the final model.
        leader: That peer's leader. Peers with a different leader trained separately, so their model differs.
        step: The number of its steps. A peer that has missed some and counts its own may have made more.
    """

    donor: Number
    leader: Number | None
    step: Number


class Gone(NamedTuple):
    """The reply of the leader to `End`, to all peers, if other scripts still train: this peer only leaves."""

    peer: Number


class NeedModel(NamedTuple):
    """The reply to `End`: the sender lacks the final model. It asks only once."""


class Complete(NamedTuple):
    """The reply to `End`: the sender has the final model, and needs no other peer any more."""


Message = (
    Hello
    | Join
    | Probe
    | Welcome
    | Gradient
    | AllReducePlan
    | Have
    | Done
    | Offer
    | Rest
    | Wake
    | Refused
    | Beat
    | Dropped
    | Lost
    | End
    | Complete
    | NeedModel
    | Gone
    | Redo
)
_HEADERS: Final = ProtobufEncoding[Message]("grapevine.v1.shared_batches.Envelope", Message, payload="vector")


def encode(message: Message) -> bytes:
    vector = getattr(message, "vector", None)
    header = _HEADERS.encode(message)
    return len(header).to_bytes(4, "little") + header + (b"" if vector is None else vector.numpy().tobytes())


def decode(data: bytes) -> Message | None:
    """Return the message that these bytes encode, or None if they are invalid."""
    end = 4 + int.from_bytes(data[:4], "little")
    try:
        vector = None if len(data) == end else torch.from_numpy(np.frombuffer(data, np.float32, offset=end).copy())
        return _HEADERS.decode(data[4:end], vector)
    except ValueError:
        return None
