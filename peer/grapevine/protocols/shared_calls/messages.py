"""The messages of shared calls: between machines, and between a script and its daemon.

A message is a header, followed by the bytes of its field `data`. Between peers and in the log, the header is protobuf, as declared in
proto/grapevine/v1/shared_calls.proto. A `LocalMessage` never leaves its host and is never stored, so its header is JSON."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Annotated, Final, Literal, NamedTuple, TypeAlias

from grapevine.allreduce.decision import Close
from grapevine.protocols.shared_calls.fingerprints import Fingerprint
from grapevine.wire.encoding import Amount, Encoding, Number
from grapevine.wire.protobuf import ProtobufEncoding

#: Where a script is: (training calls so far, other calls and steps since the last one), then the numbers of inner calls and of sums.
#: Positions are ordered like the events. An evaluation that only one machine makes does not shift the next training call.
Position: TypeAlias = tuple[Number, ...]
#: Before the first training call, the machines wait for each other and compare their fingerprints.
START: Final[Position] = (1,)
#: The rows that each machine computes, in the order of the batch. A shard has the number of the machine that owns it.
Division: TypeAlias = dict[Number, Number]
Data: TypeAlias = Annotated[bytes, lambda _: b""]

#: Vectors of at most so many bytes travel to the leader, and are logged. Larger ones are all-reduced directly between the machines.
SMALL_BYTES: Final = 1 << 17
#: Gradients with more bytes are streamed: their all-reduce begins before the backward pass has ended.
STREAMED_BYTES: Final = 1 << 19
#: The name of each sum of gradients begins with this word.
GRADIENTS: Final = "gradients"
#: The first byte of these messages and a length of a header of `sharing` are never equal, so both can use one connection.
PREFIX: Final = b"\xff\xff\xff\xff"


class Entry(NamedTuple):
    """An entry of the log: the results of a call, or a sum of vectors.

    name: identifies the call and the shapes of its inputs. division: empty if one machine has computed the call whole. sources: the
    machine that has computed each shard. seconds: how long a whole call has taken. gap: the time since the entry before.
    data: the results of the shards (`join`), or the sum as float32; empty if that was too large for the log."""

    position: Position
    name: str
    fingerprint: Fingerprint | None = None
    division: Division = {}  # noqa: RUF012
    sources: dict[Number, Number] = {}  # noqa: RUF012
    is_sum: bool = False
    seconds: Amount = 0.0
    gap: Amount = 0.0
    data: Data = b""


#: The keys and hexadecimal values of a `torch.distributed.Store`.
StoreItems: TypeAlias = tuple[tuple[str, Annotated[str, lambda text: bytes.fromhex(text).hex()]], ...]


class GroupOffer(NamedTuple):
    """The state of a process with `--trusted-network`, for the leader.

    device: the type of its device; empty if torch.distributed has no backend for it. host: its name or IP address.
    number, size: of its process group; 0 if it has none. items: its part of the rendezvous."""

    device: str
    host: str
    state: Literal["unavailable", "connecting", "ready"] = "connecting"
    number: Number = 0
    size: Number = 0
    items: StoreItems = ()


class GroupPlan(NamedTuple):
    """The process group between hosts, from the leader. A new number replaces the previous group.

    hosts, items: those of all members' offers. is_ready: whether this all-reduce uses the group."""

    number: Number
    hosts: dict[Number, str]
    items: StoreItems = ()
    is_ready: bool = False


class Shards(NamedTuple):
    """What one machine has computed for an entry. To the leader.

    kind: as in `Cost`. shards: those that `data` contains; they are added up if this is a sum. size: the number of elements of a sum; 0:
    no sum. may_round: whether a sum may travel with 8 bits. seconds: how long the machine has computed. serial: as in `Close.step`.

    is_streamed: the vector is not complete yet. If a machine is missing, nobody computes its shard, and the entry has no sum.
    num_exact: as in `Close.size`. is_half: whether the vector has bfloat16. group_size: how many processes of its host the script can reach
    with torch.distributed. A call without a division is a veto: this machine can't divide it. obstacle: as in `Whole`.
    are_factors: whether it is a sum of `--compress`. busy: the seconds since the last exchange of this machine has ended."""

    position: Position
    name: str
    fingerprint: Fingerprint
    kind: Number = 0
    division: Division = {}  # noqa: RUF012
    shards: tuple[Number, ...] = ()
    size: Number = 0
    may_round: bool = False
    is_finite: bool = True
    seconds: Amount = 0.0
    serial: Number = 0
    is_streamed: bool = False
    num_exact: Number = 0
    is_half: bool = False
    group_size: Number = 0
    are_factors: bool = False
    obstacle: str = ""
    busy: Amount = 0.0
    offer: GroupOffer | None = None
    data: Data = b""


class Compute(NamedTuple):
    """The request of the leader to compute these shards, and to send them in new `Shards`."""

    position: Position
    division: Division
    shards: tuple[Number, ...]


class Whole(NamedTuple):
    """The reply of the leader to `Shards`: each machine computes this call whole. obstacle: why a machine refuses its whole kind."""

    position: Position
    obstacle: str = ""


class Heal(NamedTuple):
    """The request of the leader to broadcast the weights after this step, because a machine has differed at this position."""

    position: Position


class Mark(NamedTuple):
    """The fingerprint of the first call of a step, which the sender has computed whole. To all machines."""

    position: Position
    fingerprint: Fingerprint


class Route(NamedTuple):
    """gates: for each process in a large sum, the one that exchanges vectors with other hosts for it. grouped: the processes that add up
    with torch.distributed on their hosts. is_streamed: as in `Shards`. group: the one between hosts."""

    gates: dict[Number, Number]
    grouped: tuple[Number, ...] = ()
    is_streamed: bool = False
    group: GroupPlan | None = None


class Result(NamedTuple):
    """A new entry, from the leader. close, route: how the machines all-reduce a large vector for it. data: the encoded `Entry`.
    busy: the largest of `Shards.busy`; None if a machine was late, or absent from the exchange before."""

    close: Close | None
    route: Route | None
    data: Data
    busy: Amount | None = None


Obstacle: TypeAlias = Literal["short", "results", "gradients", "rows", "slower", "waiting", "codec", "again", "late"]


class Cost(NamedTuple):
    """What a machine has measured of one kind of call, which is a module with similar inputs. A measurement of 0 is unknown.

    rows, min_rows: of a call, and of a shard. rate: elements of the inputs per second in the forward pass. whole_seconds, shared_seconds:
    of a call, with its backward pass and its exchanges. num_exchanges, result_bytes, gradient_bytes: for each call.
    max_rows: for how many rows its device has memory; 0: it has not run out of memory. num_laps, num_shared: the steps with such calls,
    or the calls of an evaluation, and the shared ones among them. obstacle: what has cost these the most time."""

    rows: Number
    min_rows: Number
    rate: Amount
    whole_seconds: Amount
    shared_seconds: Amount = 0.0
    num_exchanges: Amount = 0.0
    result_bytes: Amount = 0.0
    gradient_bytes: Amount = 0.0
    max_rows: Number = 0
    num_laps: Number = 0
    num_shared: Number = 0
    obstacle: Obstacle = "short"
    label: str = ""  # of its module
    is_in_step: bool = False  # whether it is a training call, or most steps have it


class StepCost(NamedTuple):
    """What a peer has measured of whole steps.

    Attributes:
        replicated_seconds: The duration of a step without sharding; 0 if it is unknown.
        sharded_seconds: The same with sharding.
        credit: How many seconds experiments with sharding may still lose.
        evaluation: The fraction of the time that goes to shardable calls outside the steps.
    """

    replicated_seconds: Amount = 0.0
    sharded_seconds: Amount = 0.0
    num_steps: Number = 0
    num_sharded: Number = 0
    credit: Amount = 0.0
    evaluation: Amount = 0.0


class Plan(NamedTuple):
    """Which calls are shared, from the leader.

    teams: for each kind of call that is shared, the work per second of its machines. obstacles: why other kinds are not worth sharing.
    is_worth: whether any call would be shared if no machine were behind."""

    teams: dict[Number, dict[Number, Amount]] = {}  # noqa: RUF012
    obstacles: dict[Number, Obstacle] = {}  # noqa: RUF012
    is_worth: bool = True


class Status(NamedTuple):
    """The state of a machine, and its sign of life. statuses.py decides who gets it.

    position: of its script. frontier: its log is complete up to here. stepped: the position of its last optimizer step with the right
    weights. is_exact: whether its script has the right weights. loaded: where it has last copied them. is_secondary: whether this
    is a further
    process of a machine, whose output nobody sees. has_ended: its script waits until nobody needs it. has_left: it is gone.
    lag: by how many seconds it is behind. is_near: whether the others can wait so long.
    is_copying: it fetches a state. holds: the others must wait until it has caught up after that. released: machines that have ended, and
    that this one does not need any more. delay: the round trip to its leader. host: the same number for the processes of one daemon.
    lacks_memory: its script waits until another machine has computed the present call. is_resuming: it fast-forwards to a checkpoint, so it
    will have the right weights. leader: the machine that it follows; -1: that one may be lost. steady: from a leader, the machines for
    which it vouches. is_resting: its daemon holds its script, so nobody waits for it."""

    position: Position = ()
    frontier: Position = ()
    stepped: Position = ()
    is_exact: bool = True
    loaded: Position = ()
    is_secondary: bool = False
    has_ended: bool = False
    has_left: bool = False
    lag: Amount = 0.0
    is_near: bool = True
    is_copying: bool = False
    holds: bool = False
    released: tuple[Number, ...] = ()
    delay: Amount = 0.0
    host: Number = 0
    lacks_memory: bool = False
    is_resuming: bool = False
    is_resting: bool = False
    leader: Number = -1
    steady: tuple[Number, ...] = ()
    costs: dict[Number, Cost] = {}  # noqa: RUF012
    step: StepCost = StepCost()

    @property
    def is_steady(self) -> bool:
        """Whether the machine trains in step with the others, and needs only its leader."""
        is_special = self.has_ended or self.has_left or self.is_copying or self.holds or self.lacks_memory
        return (
            self.position > START
            and self.is_exact
            and self.is_near
            and not (is_special or self.is_resuming or self.is_resting)
        )


class Fetch(NamedTuple):
    """The request for the entries after this position."""

    after: Position


class Entries(NamedTuple):
    """The reply to `Fetch`: all entries up to `frontier`. is_lost: the log has forgotten the first of them."""

    frontier: Position
    is_lost: bool
    data: Data


class NeedState(NamedTuple):
    """The request for the state of the training at this position or later."""

    after: Position


class Offer(NamedTuple):
    """The reply to `NeedState`: the state at this position can be fetched. num_bytes: 0 if the machine can't send a state.
    is_final: it was saved at the end of the script. seconds: how long that took. steps: how many it contains.
    sources: for a checkpoint, the digests of the script's files, as JSON."""

    position: Position
    num_bytes: Number
    is_final: bool = False
    seconds: Amount = 0.0
    steps: Number = 0
    sources: str = "{}"


class Fact(NamedTuple):
    """Something that must be equal on all machines, such as the order of a folder. The first value that reaches the leader counts.

    is_decided: whether it comes from the leader."""

    key: Number
    is_decided: bool
    data: Data


class Measure(NamedTuple):
    """The request of the leader for a `Probe`."""

    is_large: bool


class Probe(NamedTuple):
    """Useless bytes, with which the leader measures a link. num_left: how many more follow. waited: as in `Peers`."""

    num_left: Number
    waited: Amount
    data: Data


class Notice(NamedTuple):
    """A sentence for the terminal of each machine."""

    sentence: str


# between a script and its daemon


class Totals(NamedTuple):
    """What a script has computed so far, for the metrics and the page. loss: of its last step, or NaN. differs: whether `problem` is
    that it differs from the others. The other fields: as in `ScriptStatus`. samples, seconds and recomputed never fall.
    milliseconds: of each of `TIME_PARTS`."""

    steps: Number = 0
    samples: Amount = 0.0
    seconds: Amount = 0.0
    loss: float = float("nan")
    gain: Amount = 1.0
    limit: str = ""
    reason: str = ""
    recomputed: dict[Number, Number] = {}  # noqa: RUF012
    problem: str = ""
    differs: bool = False
    milliseconds: tuple[Number, ...] = ()


class Ask(NamedTuple):
    """The request of a script. The daemon replies with a `View` of the same number, unless the next request comes first.

    until: what the reply waits for. "": nothing. "entry": the log has reached `position`, or no machine has. "step": another machine has
    made a later optimizer step. "end": no machine needs this script any more. The reply also waits for the answers to `Shards` and `Fact`.
    cached: the last entry that the script has. vector: the file of the vector for a large sum. is_half: whether that has bfloat16.
    saved: the file of the state in `Offer`. data: encoded messages (`join`): the `Entry` of each call that it has computed whole, and
    `Shards`, `Offer`, `Fact`, `Mark` or `Notice`. kind: of the call at `position`, if the script is about to compute it.
    costs, step, totals: None if they have not changed. lead: the state that ends a fast-forward must be this many training calls ahead."""

    position: Position
    until: Literal["", "entry", "step", "end"] = ""
    cached: Position = ()
    stepped: Position = ()
    is_exact: bool = True
    loaded: Position = ()
    costs: dict[Number, Cost] | None = None
    step: StepCost | None = None
    totals: Totals | None = None
    lacks_memory: bool = False
    vector: str = ""
    is_half: bool = False
    saved: str = ""
    kind: Number | None = None
    lead: Number = 0
    number: Number = 0
    data: Data = b""


#: What a script does in a streamed sum. "vector": it fills its vector, and gets the sum there. "group": it adds up with the other processes
#: of its host or of a `GroupPlan`, and needs no daemon. "gate": it does both, and broadcasts the sum to the processes with the role
#: "member". "": nothing.
Role: TypeAlias = Literal["", "vector", "group", "gate", "member"]
FAILED: Final = -1


class Progress(NamedTuple):
    """The elements of a streamed vector before `stop` are complete: from the script its gradients, and from the daemon their sum.

    FAILED gives the sum up. The daemon ends each stream with that or with the size of the vector."""

    stop: Number


class View(NamedTuple):
    """The reply of the daemon.

    frontier: the script has received all entries up to here. head: how far the foremost other machine is. stepped: the last optimizer
    step of another machine. may_skip: whether a fast-forward would pay. can_copy: whether a machine can send its state later.
    can_compute: whether one has the right weights, and does not lack memory.
    can_resume: whether the script gets the state of a checkpoint as soon as it fast-forwards.
    is_needed: whether a machine may need the state of this one. save_after: one needs it at this position or later.
    has_vector: the sum is in the vector. role: in a sum that begins now. offer, state: a state of another machine, and its file. stop: why
    this script can't stay in the cluster. data: encoded messages: each next `Entry`, and `Compute`, `Whole`, `Heal`, `Fact` or
    `Notice`. busy: as in the last `Result`."""

    plan: Plan = Plan()
    frontier: Position = ()
    head: Position = ()
    stepped: Position = ()
    num_machines: Number = 1
    may_skip: bool = False
    can_copy: bool = False
    can_follow: bool = False  # whether such a machine is ahead of this one
    can_compute: bool = False
    can_resume: bool = False
    is_needed: bool = False
    save_after: Position | None = None
    has_vector: bool = False
    role: Role = ""
    offer: Offer | None = None
    state: str = ""
    stop: Literal["", "forgotten", "needless"] = ""
    busy: Amount | None = None
    has_rested: bool = False  # during this request
    is_alone: bool = False  # whether all other peers, if any, are idle and behind this one
    round_trip: Amount = 0.0  # seconds to the farthest host and back
    has_original_donor: bool = False  # whether a peer that has never loaded a state can send its own
    group: GroupPlan | None = None  # as in `Route`, for the sum of `role`
    number: Number = 0
    data: Data = b""


_Exchanging: TypeAlias = Entry | Shards | Compute | Result | Plan | Status
_Copying: TypeAlias = Fetch | Entries | NeedState | Offer
PeerMessage: TypeAlias = _Exchanging | _Copying | Fact | Measure | Probe | Notice | Whole | Heal | Mark
LocalMessage: TypeAlias = Ask | View | Progress
Message: TypeAlias = PeerMessage | LocalMessage
_HEADERS: Final = ProtobufEncoding[PeerMessage]("grapevine.v1.shared_calls.Envelope", PeerMessage, payload="data")
_LOCAL_HEADERS: Final = Encoding[LocalMessage](LocalMessage)
_LOCAL_PREFIX: Final = b"JSON"


def encode(message: Message) -> bytes:
    if isinstance(message, LocalMessage):
        prefix, header = _LOCAL_PREFIX, _LOCAL_HEADERS.encode(message)
    else:
        prefix, header = PREFIX, _HEADERS.encode(message)
    return b"".join((prefix, len(header).to_bytes(4, "little"), header, getattr(message, "data", b"")))


def decode(data: bytes) -> Message:
    """Return the message that these bytes encode. Raises ValueError if they are invalid."""
    prefix, end = data[:4], 8 + int.from_bytes(data[4:8], "little")
    if prefix not in (PREFIX, _LOCAL_PREFIX) or end > len(data):
        raise ValueError("invalid message")
    if prefix == _LOCAL_PREFIX:
        local = _LOCAL_HEADERS.decode(data[8:end])
        return local if isinstance(local, Progress) else local._replace(data=data[end:])
    message = _HEADERS.decode(data[8:end], data[end:])
    if isinstance(message, Entry) and not (message.position and _is_divided(message.division, message.sources)):
        raise ValueError("invalid message")
    return message


def _is_divided(division: Division, sources: Mapping[int, int]) -> bool:
    return division.keys() == sources.keys() and all(rows > 0 for rows in division.values())


def join(parts: Iterable[bytes]) -> bytes:
    """Return several byte strings as one."""
    return b"".join(each for part in parts for each in (len(part).to_bytes(4, "little"), part))


def split(data: bytes) -> list[bytes]:
    """Return the byte strings that `join` has got. Raises ValueError."""
    parts, start = [], 0
    while start < len(data):
        end = start + 4 + int.from_bytes(data[start : start + 4], "little")
        if end > len(data):
            raise ValueError("invalid message")
        parts.append(data[start + 4 : end])
        start = end
    return parts
