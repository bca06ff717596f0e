"""The messages that the machines of a cluster send each other for a common training step, and how they travel as bytes.

A message is a header in JSON, and possibly a vector of float32 after it."""

from __future__ import annotations

import json
import math
from collections.abc import Callable, Mapping
from typing import Any, Final, NamedTuple, TypeAlias

import numpy as np
import torch
from torch import Tensor

from grapevine.sharing.contribution import Contribution, Sum, with_text
from grapevine.sharing.parts import Part

#: Numbers of steps, terms and batches are smaller than this.
MAX_NUMBER: Final = 1 << 53


class Origin(NamedTuple):
    """Identifies a state of the model. Two machines with the same origin have the same model.

    step: the number of the next step. term, lead: the lead that made the last step, and its term. Before the first step,
    `term` can be a digest of the state. So machines that begin with the same state do not copy it."""

    step: int = 0
    term: int = 0
    lead: int = -1


class Plan(NamedTuple):
    """Which part of each batch every machine computes.

    parts: the part of each machine, by its number. first: the number of the first batch that is divided in this way.
    resting: the machines that do not take part, because the steps would take longer with them."""

    parts: dict[int, Part]
    first: int
    resting: tuple[int, ...] = ()


class Hello(NamedTuple):
    """Sent over each new link, and by a lead to all machines when this changes: who leads the sender's cluster, and how far it is.

    lead: -1 if the sender does not train yet. is_answer: the sender and the receiver both lead machines, and the sender makes no further
    step before one of them gives up."""

    term: int
    lead: int
    step: int
    is_answer: bool = False


class Join(NamedTuple):
    """The request of a machine to its lead to take part from now on. origin: the state of its model; None if it has to copy one.

    after: the kind of the last gradient of this machine. If a script has several optimizers, their steps alternate, so the machine can only
    join after a step of the same kind. waits: the cluster must wait until this machine has the state, because it could not follow the last
    time. whole_seconds: how long this machine needs for a step alone; 0: unknown. is_copy: whether this is a
    further process of a machine, whose output nobody sees."""

    origin: Origin | None
    after: str = ""
    waits: bool = False
    whole_seconds: float = 0.0
    is_copy: bool = False


class Welcome(NamedTuple):
    """The reply of the lead to `Join`: this machine takes part. origin: the state with which it continues. donor: the machine that sends it
    this state; None if it has it already. donates_to: the machines to which the receiver must send its state."""

    origin: Origin
    donor: int | None
    plan: Plan | None
    donates_to: tuple[int, ...] = ()


class Gradient(NamedTuple):
    """The gradient of a machine's part of a batch, or only the information about it if the model is large.

    step: the number of the step. seconds: how long the machine has computed. samples: how many samples it has computed.
    num_fetched: the number of the next batch that its data loader will fetch. num_elements: the size of the vector."""

    step: int
    about: Contribution
    seconds: float
    samples: float
    num_fetched: int
    num_elements: int
    vector: Tensor | None


class Close(NamedTuple):
    """The decision of the lead that these gradients count in a step with a large model. The machines now send them to each other.

    attempt: greater than before if the step has to be repeated, because a machine was lost. weights: the weight of each gradient, by the
    number of its machine. receivers: machines that only get the result. size: the number of elements of the gradient, and how many of them,
    at the end, must be exact. wire: the format of the vectors."""

    step: int
    attempt: int
    weights: dict[int, float]
    receivers: tuple[int, ...]
    size: tuple[int, int]
    wire: str

    @property
    def owners(self) -> list[int]:
        """The machines that add up one part of the vector each."""
        return sorted(slot for slot, weight in self.weights.items() if weight)


class Have(NamedTuple):
    """The report of a machine to the lead that it has the sum of a large model. lost: the machine with which the exchange failed, or
    None."""

    step: int
    attempt: int
    lost: int | None


class Done(NamedTuple):
    """The result of a step. before, after: the state of the model before and after it. donates_to: the machines to which the receiver must
    send its state after this step. vector: the mean gradient; None if the machines have exchanged it in this attempt (`Close`), or if no
    machine has a gradient."""

    before: Origin
    after: Origin
    sum: Sum
    plan: Plan | None
    donates_to: tuple[int, ...]
    vector: Tensor | None
    attempt: int = 0


class Offer(NamedTuple):
    """The announcement that the sender will send its state with so many bytes. step: the next step in this state."""

    step: int
    num_bytes: int


class Wake(NamedTuple):
    """The request of the lead to a resting machine to take part again."""


class Refused(NamedTuple):
    """The reply of the lead to a machine that can't join. sentence: the reason."""

    sentence: str


class Beat(NamedTuple):
    """A sign of life of the lead, while a step takes long."""


class Dropped(NamedTuple):
    """The message of the lead that a machine was absent for too long, and gets no more results. It has to join again."""


class Lost(NamedTuple):
    """The report of a machine to all others that it has lost the lead with this term. step: how far its own state is."""

    term: int
    step: int


class End(NamedTuple):
    """The training is complete. From a machine to its lead, or from the lead to all. donor: a machine that has the final model."""

    donor: int


class Complete(NamedTuple):
    """The reply to `End`: the sender has the final model, and needs no other machine any more."""


Message: TypeAlias = (
    Hello
    | Join
    | Welcome
    | Gradient
    | Close
    | Have
    | Done
    | Offer
    | Wake
    | Refused
    | Beat
    | Dropped
    | Lost
    | End
    | Complete
)
_KINDS: Final = (
    Hello,
    Join,
    Welcome,
    Gradient,
    Close,
    Have,
    Done,
    Offer,
    Wake,
    Refused,
    Beat,
    Dropped,
    Lost,
    End,
    Complete,
)


def encode(message: Message) -> bytes:
    """Return a message as bytes."""
    vector = getattr(message, "vector", None)
    fields = [None if value is vector else with_text(value) for value in message]
    header = json.dumps([_KINDS.index(type(message)), *fields], separators=(",", ":")).encode()
    body = b"" if vector is None else vector.numpy().tobytes()
    return len(header).to_bytes(4, "little") + header + body


def decode(data: bytes) -> Message | None:
    """Return the message that these bytes encode, or None if they are invalid."""
    end = 4 + int.from_bytes(data[:4], "little")
    try:
        kind, *fields = json.loads(data[4:end])
        body = np.frombuffer(data, np.float32, offset=end) if len(data) > end else None
        message = _READERS[_KINDS[kind]](*fields)
    except (ValueError, TypeError, KeyError, IndexError, AttributeError, RecursionError):
        return None
    if body is None:
        return message
    if not isinstance(message, Gradient | Done):
        return None
    return message._replace(vector=torch.from_numpy(body.copy()))


def _number(value: Any) -> int:
    if type(value) is not int or not -1 <= value < MAX_NUMBER:
        raise ValueError
    return value


def _amount(value: Any) -> float:
    if type(value) not in (int, float) or not 0 <= value < math.inf:
        raise ValueError
    return float(value)


def _origin(value: Any) -> Origin:
    return Origin(*map(_number, value))


def _plan(value: Any) -> Plan | None:
    if value is None:
        return None
    parts, first, resting = value
    made = {_number(int(slot)): Part(_amount(start), _amount(stop)) for slot, (start, stop) in parts.items()}
    if not made or not all(part.start <= part.stop <= 1.0 for part in made.values()):
        raise ValueError
    return Plan(made, _number(first), tuple(map(_number, resting)))


def _text(value: Any) -> str:
    if type(value) is not str:
        raise ValueError
    return value


def _bits(value: Any) -> int:
    bits = int(_text(value), 16)
    if bits < 0:
        raise ValueError
    return bits


def _contribution(value: Any) -> Contribution:
    kind, weight, present, is_finite, settings, num_exact, has_own_batch, num_made = value
    return Contribution(
        *(_text(kind), _amount(weight), _bits(present), bool(is_finite), _text(settings)),
        *(_number(num_exact), bool(has_own_batch), _number(num_made)),
    )


def _sum(value: Any) -> Sum:
    weight, present, is_finite, settings = value
    return Sum(_amount(weight), _bits(present), bool(is_finite), _text(settings))


#: For each kind of message, a function that checks its fields and returns the message. Raises ValueError and other exceptions.
_READERS: Final[Mapping[type, Callable[..., Message]]] = {
    Hello: lambda term, lead, step, is_answer: Hello(_number(term), _number(lead), _number(step), bool(is_answer)),
    Join: lambda origin, after, waits, whole_seconds, is_copy: Join(
        *(None if origin is None else _origin(origin), _text(after), bool(waits), _amount(whole_seconds), bool(is_copy))
    ),
    Welcome: lambda origin, donor, plan, donates_to: Welcome(
        _origin(origin), None if donor is None else _number(donor), _plan(plan), tuple(map(_number, donates_to))
    ),
    Gradient: lambda step, about, seconds, samples, num_fetched, num_elements, _: Gradient(
        *(_number(step), _contribution(about), _amount(seconds), _amount(samples), _number(num_fetched)),
        *(_number(num_elements), None),
    ),
    Close: lambda step, attempt, weights, receivers, size, wire: Close(
        _number(step),
        _number(attempt),
        {_number(int(slot)): _amount(weight) for slot, weight in weights.items()},
        tuple(map(_number, receivers)),
        (_number(size[0]), _number(size[1])),
        _text(wire),
    ),
    Have: lambda step, attempt, lost: Have(_number(step), _number(attempt), None if lost is None else _number(lost)),
    Done: lambda before, after, sum, plan, donates_to, _, attempt: Done(
        *(_origin(before), _origin(after), _sum(sum), _plan(plan), tuple(map(_number, donates_to)), None),
        _number(attempt),
    ),
    Offer: lambda step, num_bytes: Offer(_number(step), _number(num_bytes)),
    Wake: Wake,
    Refused: lambda sentence: Refused(_text(sentence)),
    Beat: Beat,
    Dropped: Dropped,
    Lost: lambda term, step: Lost(_number(term), _number(step)),
    End: lambda donor: End(_number(donor)),
    Complete: Complete,
}
