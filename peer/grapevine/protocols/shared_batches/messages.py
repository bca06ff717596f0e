"""The messages that the machines of a cluster send each other for a common training step, and how they travel as bytes.

A message is a protobuf header, and possibly a vector of float32 after it. proto/grapevine/v1/shared_batches.proto declares the headers."""

from __future__ import annotations

from typing import Annotated, Final, NamedTuple, TypeAlias

import numpy as np
import torch
from torch import Tensor

from grapevine.allreduce.contribution import Contribution, Sum
from grapevine.allreduce.decision import Close
from grapevine.balancing.shards import EMPTY, Part, Share
from grapevine.wire.encoding import Amount, Number, valid
from grapevine.wire.protobuf import ProtobufEncoding


def _parts(value: dict[int, Part]) -> dict[int, Part]:
    parts = {int(machine): Part(*part) for machine, part in value.items()}
    valid(parts, parts and all(0 <= part.start <= part.stop <= 1 for part in parts.values()))
    return parts


#: It travels after the header.
Vector: TypeAlias = Tensor | None
#: Ranges of rows of a batch, each with its start and its stop.
Rows: TypeAlias = tuple[tuple[Number, Number], ...]


class Origin(NamedTuple):
    """Identifies a state of the model. Two machines with the same origin have the same model.

    step: the number of the next step. leader, term: the leader that made the last step (`leader_id`), and its term. Before the first step,
    `term` can be a digest of the state. So machines that begin with the same state do not copy it."""

    step: Number = 0
    term: Number = 0
    leader: Number = -1


def leader_id(slot: int, now: float) -> int:
    """Return the id of a machine that takes over as leader at this time. After a restart, it can have the same term as before, but makes
    other steps."""
    return round(1000 * now) << 12 | slot


class Plan(NamedTuple):
    """Which part of each batch every machine computes.

    parts: the part of each machine, by its number. delay: so many more batches keep the old parts, because loaders have
    requested them already.
    resting: the machines that do not take part, because the steps would take longer with them.
    too_far: those that were refused when they joined, each with the seconds that its link needs for a gradient. The number is 0 if the link
    is fast: then the steps are too short for the machine.
    speeds: as in `Share`. Those that rest keep their last one. Before they are measured, all machines count as equally fast."""

    parts: Annotated[dict[Number, Part], _parts]
    delay: Number
    resting: tuple[Number, ...] = ()
    too_far: dict[Number, Amount] = {}  # noqa: RUF012
    speeds: dict[Number, Amount] = {}  # noqa: RUF012

    def share_of(self, machine: int) -> Share:
        """The part is empty if the machine has joined so late that the plan does not contain it yet."""
        speed = self.speeds.get(machine, 1.0) if machine in self.parts else 0.0
        lacking = sum(1 - other for other in self.speeds.values())
        return Share(
            self.parts.get(machine, EMPTY), self.delay, speed, len(self.parts), (*self.too_far.values(),), lacking
        )


class Hello(NamedTuple):
    """Sent over each new link, and by a leader to all machines when this changes: who leads the sender's cluster, and how far it is.

    leader: -1 if the sender does not train yet. is_answer: the sender and the receiver both lead machines, and the sender makes no further
    step before one of them gives up."""

    term: Number
    leader: Number
    step: Number
    is_answer: bool = False


class Join(NamedTuple):
    """The request of a machine to its leader to take part from now on. origin: the state of its model; None if it has to copy one.

    after: the kind of the last gradient of this machine. The steps of several optimizers alternate, so it can only join after a step of
    the same optimizer.
    waits: the cluster must wait until this machine has the state, because it could not follow the last time.
    whole_seconds: how long this machine needs for a step alone; 0: unknown. num_elements: the size of its gradient; 0: unknown.
    is_secondary: whether this is a further process of a machine, whose output nobody sees.
    ratio: of `--compress`, or 0. With it, `num_elements` counts the compressed bytes."""

    origin: Origin | None
    after: str = ""
    waits: bool = False
    whole_seconds: Amount = 0.0
    is_secondary: bool = False
    num_elements: Number = 0
    ratio: Amount = 0.0

    @property
    def shrinkage(self) -> float:
        """About how many times `num_elements` would be larger without `--compress`, at most."""
        return max(self.ratio / 4, 1.0)


class Probe(NamedTuple):
    """Useless bytes, with which the leader measures the link to a machine. Several come before a `Join`. num_left: how many more follow."""

    num_left: Number
    vector: Vector


class Welcome(NamedTuple):
    """The reply of the leader to `Join`: this machine takes part. origin: the state with which it continues. donor: the machine that
    sends it this state; None if it has it already. donates_to: the machines to which the receiver must send its state."""

    origin: Origin
    donor: Number | None
    plan: Plan | None
    donates_to: tuple[Number, ...] = ()


class Gradient(NamedTuple):
    """The gradient of a machine's part of a batch, or only the information about it if the model is large.

    step: the number of the step. seconds: how long the machine has computed. samples: how many samples it has computed. If it has
    none, a script computes one that does not count, and a task takes 0 seconds.
    num_ahead: how many batches its data loader has requested in advance. num_elements: the size of the vector.
    rows: those that the gradient of a task contains. After a `Redo`, `seconds` and `samples` still describe only the own shard."""

    step: Number
    about: Contribution
    seconds: Amount
    samples: Amount
    num_ahead: Number
    num_elements: Number
    vector: Vector
    rows: Rows = ()


class Redo(NamedTuple):
    """The request of the leader to compute these rows of a straggler too, and to send the gradient again. keeps: whether the rows of the
    last gradient stay in it. If not, other machines have them."""

    step: Number
    rows: Rows
    keeps: bool


class Have(NamedTuple):
    """The report of a machine to the leader that it has the sum of a large model. lost: the machine with which the exchange failed, or
    None."""

    step: Number
    attempt: Number
    lost: Number | None


class Done(NamedTuple):
    """The result of a step. before, after: the state of the model before and after it. donates_to: the machines to which the receiver must
    send its state after this step. vector: the mean gradient; None if the machines have exchanged it in this attempt (`Close`), or if no
    machine has a gradient. kind: that of the gradients."""

    before: Origin
    after: Origin
    sum: Sum
    plan: Plan | None
    donates_to: tuple[Number, ...]
    vector: Vector
    attempt: Number = 0
    kind: str = ""


class Offer(NamedTuple):
    """The announcement that the sender will send its state with so many bytes. step: the next step in this state."""

    step: Number
    num_bytes: Number


class Rest(NamedTuple):
    """The reply of the leader to `Join` if the steps are faster without a machine. plan: the machine in it takes over as leader,
    if the leader itself rests too."""

    plan: Plan


class Wake(NamedTuple):
    """The request of the leader to a resting machine to take part again."""


class Refused(NamedTuple):
    """The reply of the leader to a machine that can't join. sentence: the reason."""

    sentence: str


class Beat(NamedTuple):
    """A heartbeat: of the leader while a step takes long, or of a script's machine to the leader."""


class Dropped(NamedTuple):
    """The message of the leader that a machine was absent for too long, and gets no more results. It has to join again."""


class Lost(NamedTuple):
    """The report of a machine to all others that it has lost the leader with this term. step: how far its own state is."""

    term: Number
    step: Number


class End(NamedTuple):
    """From a machine to the leader: its loop has ended. From the leader to all: the training is complete.

    donor: a machine that has the final model.
    leader: the leader of this machine. Those with another one have trained apart from it, and have another model. step: the
    number of its steps. A machine that has missed some and counts its own may have made more."""

    donor: Number
    leader: Number | None
    step: Number


class Gone(NamedTuple):
    """The reply of the leader to `End`, to all machines, if other scripts still train: this machine only leaves."""

    machine: Number


class NeedModel(NamedTuple):
    """The reply to `End`: the sender lacks the final model. It asks only once."""


class Complete(NamedTuple):
    """The reply to `End`: the sender has the final model, and needs no other machine any more."""


Message: TypeAlias = (
    Hello
    | Join
    | Probe
    | Welcome
    | Gradient
    | Close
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
