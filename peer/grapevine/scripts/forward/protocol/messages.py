"""The default engine's messages between peers, which proto/grapevine/v1/shared_calls.proto also declares.

local_messages.py has those between a script and its daemon, and encoding.py serializes both kinds.
"""

from collections.abc import Iterable
from itertools import chain
from struct import Struct
from typing import Annotated, Final, Literal, NamedTuple

from pydantic import AfterValidator, PlainValidator

from grapevine.allreduce.decision import AllReducePlan
from grapevine.scripts.forward.protocol.fingerprints import Fingerprint
from grapevine.wire.encoding import Amount, Number

#: A script's logical clock: (training passes so far, other passes and steps since the last one), followed by the indices of nested passes
#: and all-reduces. Positions sort in program order. An evaluation on only one peer does not shift the position of the next training pass.
#: For example, (7, 0) is the seventh training pass, (7, 0, 1) its first nested pass, and (7, 1) the next event that does not train.
Position = tuple[Number, ...]
#: The barrier before the first training pass, where the peers wait for each other and compare fingerprints.
START: Final[Position] = (1,)
#: The number of samples in each shard, in batch order. A shard's id is that of the peer that owns it.
ShardSizes = dict[Number, Number]
Data = Annotated[bytes, PlainValidator(lambda _: b"")]

#: Vectors up to this size are reduced by the leader and logged. Larger ones are all-reduced directly between the peers.
SMALL_BYTES: Final = 1 << 17
#: Larger gradients are streamed: their all-reduce overlaps with the backward pass.
STREAMED_BYTES: Final = 1 << 19
#: The prefix of the entry name of every gradient all-reduce.
GRADIENTS: Final = "gradients"
_LENGTH: Final = Struct("<I")


class LogEntry(NamedTuple):
    """An entry of the log: the outputs of a forward pass, or the result of an all-reduce.

    Attributes:
        position: Where in the script the operation occurs.
        name: Identifies the operation and the shapes of its inputs.
        fingerprint: Lets a peer check that it runs the same operation.
        shard_sizes: The shard sizes; empty for a replicated pass.
        sources: The peer that computed each shard.
        is_all_reduce: Whether the operation is an all-reduce.
        seconds: The duration of a replicated pass.
        gap: The seconds since the previous entry.
        data: The shards' outputs, packed by `join`, or the reduced float32 vector. Empty if the vector is too large for the log.
    """

    position: Position
    name: str
    fingerprint: Fingerprint | None = None
    shard_sizes: ShardSizes = {}  # noqa: RUF012
    sources: dict[Number, Number] = {}  # noqa: RUF012
    is_all_reduce: bool = False
    seconds: Amount = 0.0
    gap: Amount = 0.0
    data: Data = b""


#: The keys and hexadecimal values of a `torch.distributed.Store`.
StoreItems = tuple[tuple[str, Annotated[str, AfterValidator(lambda text: bytes.fromhex(text).hex())]], ...]


class GroupOffer(NamedTuple):
    """To the leader: the state of a peer's process group between hosts, with `--trusted-network`.

    Attributes:
        device: The peer's device type; empty if torch.distributed has no backend for it.
        host: Its host name or IP address.
        state: How far the rendezvous is.
        number: The id of its process group; 0 if it has none.
        size: The world size of that group; 0 if it has none.
        items: Its contribution to the rendezvous store.
    """

    device: str
    host: str
    state: Literal["unavailable", "connecting", "ready"] = "connecting"
    number: Number = 0
    size: Number = 0
    items: StoreItems = ()


class GroupPlan(NamedTuple):
    """From the leader: the process group to use between hosts.

    Attributes:
        number: The group's id. A new id replaces the previous group.
        hosts: The host name or IP address of each member.
        items: The rendezvous items of all members.
        is_ready: Whether this all-reduce uses the group.
    """

    number: Number
    hosts: dict[Number, str]
    items: StoreItems = ()
    is_ready: bool = False


class ShardReport(NamedTuple):
    """To the leader: one peer's contribution to a forward pass or an all-reduce.

    Attributes:
        position: The position of the entry.
        name: The name of the entry.
        fingerprint: The sender's fingerprint.
        signature_id: The id of the call signature.
        shard_sizes: The sizes of all shards. For a forward pass, empty means that the sender can't shard it.
        shards: The shards that the sender computed. For an all-reduce, its vector is their sum.
        size: The number of elements to all-reduce; 0 for a forward pass.
        may_quantize: Whether the vector may be quantized to int8.
        is_finite: Whether all values are finite.
        seconds: The sender's compute time.
        serial: The serial number of the last large all-reduce that the sender saw.
        is_streamed: Whether the vector is still being computed. If a peer is then missing, the leader cancels the all-reduce, and the
            scripts retry it without streaming.
        num_exact: How many elements at the end of the vector must not be quantized.
        is_bfloat16: Whether the vector is bfloat16.
        group_size: How many processes on its host the sender can reach with torch.distributed.
        are_factors: Whether the vector holds the low-rank factors of `--compress`.
        obstacle: Why the sender can't shard any pass with this call signature.
        busy: The seconds since the sender's last collective operation ended.
        offer: With `--trusted-network`, the state of the sender's process group.
        is_copy: Whether the receiver is not the leader, but another node leader of a `Lease`.
        data: The shards' outputs, or a small float32 vector.
    """

    position: Position
    name: str
    fingerprint: Fingerprint
    signature_id: Number = 0
    shard_sizes: ShardSizes = {}  # noqa: RUF012
    shards: tuple[Number, ...] = ()
    size: Number = 0
    may_quantize: bool = False
    is_finite: bool = True
    seconds: Amount = 0.0
    serial: Number = 0
    is_streamed: bool = False
    num_exact: Number = 0
    is_bfloat16: bool = False
    group_size: Number = 0
    are_factors: bool = False
    obstacle: str = ""
    busy: Amount = 0.0
    offer: GroupOffer | None = None
    is_copy: bool = False
    data: Data = b""


class ComputeShards(NamedTuple):
    """From the leader: compute these shards, and reply with a new `ShardReport` message."""

    position: Position
    shard_sizes: ShardSizes
    shards: tuple[Number, ...]


class Replicate(NamedTuple):
    """The leader's reply to `ShardReport` if every peer must compute the full batch.

    Attributes:
        position: The position of the forward pass.
        obstacle: Why a peer can't shard any pass with this call signature; empty if only this pass is affected.
    """

    position: Position
    obstacle: str = ""


class BroadcastWeights(NamedTuple):
    """From the leader: broadcast the weights after this step, because a peer diverged at this position."""

    position: Position


class FingerprintReport(NamedTuple):
    """To all peers: the fingerprint of a step's first forward pass, which the sender replicated."""

    position: Position
    fingerprint: Fingerprint


class Route(NamedTuple):
    """How the vectors of a large all-reduce move within and between hosts.

    Attributes:
        node_leaders: Each participant's node leader, which communicates with the other hosts on its behalf.
        grouped: The peers that reduce with torch.distributed within their hosts.
        is_streamed: Whether the all-reduce overlaps with the backward pass.
        group: The process group between hosts, if any.
    """

    node_leaders: dict[Number, Number]
    grouped: tuple[Number, ...] = ()
    is_streamed: bool = False
    group: GroupPlan | None = None


class NewEntry(NamedTuple):
    """From the leader, or from a node leader during a `Lease`: a newly committed log entry.

    Attributes:
        reduce_plan: The participants and the wire format, if the entry needs a large all-reduce.
        route: The route of that all-reduce.
        data: The encoded `LogEntry`.
        busy: The maximum of `ShardReport.busy`; None if a peer was late or missed the previous entry.
    """

    reduce_plan: AllReducePlan | None
    route: Route | None
    data: Data
    busy: Amount | None = None


class Lease(NamedTuple):
    """From the leader: each host commits the next entries by itself, as long as the reports of all peers match (lease.py).

    Attributes:
        start: The lease covers the entries after this position, which also identifies it.
        node_leaders: For each peer, the peer that commits the entries of its host.
    """

    start: Position
    node_leaders: dict[Number, Number]


class LeaseEnd(NamedTuple):
    """The sender no longer uses a lease.

    Attributes:
        start: Identifies the lease.
        data: The last `LogEntry` that the sender committed under it, if any. Other peers forward a node leader's entry.
    """

    start: Position
    data: Data = b""


#: The bottleneck that keeps sharding from being faster. shared_calls.proto explains each value.
Obstacle = Literal["short", "results", "gradients", "rows", "slower", "waiting", "codec", "again", "late"]


class CallCost(NamedTuple):
    """A peer's measurements for one call signature, which is a module with similar inputs. 0 means unknown.

    Attributes:
        rows: The batch size.
        min_rows: The minimum number of samples in a shard.
        rate: The throughput of the forward pass, in input elements per second.
        replicated_seconds: The duration of a replicated forward and backward pass.
        sharded_seconds: The duration of a sharded forward and backward pass, including communication.
        num_exchanges: Collective operations per pass.
        result_bytes: Output bytes per pass.
        gradient_bytes: Gradient bytes per pass.
        max_rows: How many samples fit on the device; 0 if it never ran out of memory.
        num_iterations: The number of iterations: steps with this call signature, or forward passes in an evaluation.
        num_sharded: How many of these iterations were sharded.
        obstacle: The bottleneck of the sharded iterations.
        label: The name of the module.
        is_in_step: Whether it is a training pass, or occurs in most steps.
    """

    rows: Number
    min_rows: Number
    rate: Amount
    replicated_seconds: Amount
    sharded_seconds: Amount = 0.0
    num_exchanges: Amount = 0.0
    result_bytes: Amount = 0.0
    gradient_bytes: Amount = 0.0
    max_rows: Number = 0
    num_iterations: Number = 0
    num_sharded: Number = 0
    obstacle: Obstacle = "short"
    label: str = ""
    is_in_step: bool = False


class StepCost(NamedTuple):
    """A peer's measurements of entire training steps.

    Attributes:
        replicated_seconds: The duration of a step without sharding; 0 if it is unknown.
        sharded_seconds: The same with sharding.
        num_steps: The number of steps.
        num_sharded: How many of them were sharded.
        credit: The remaining overhead budget, in seconds, for steps that measure whether sharding is faster.
        evaluation: The fraction of the time spent in shardable forward passes outside the steps.
    """

    replicated_seconds: Amount = 0.0
    sharded_seconds: Amount = 0.0
    num_steps: Number = 0
    num_sharded: Number = 0
    credit: Amount = 0.0
    evaluation: Amount = 0.0


class ShardingPlan(NamedTuple):
    """From the leader: which forward passes are sharded, and across which peers.

    Attributes:
        throughputs: For each sharded call signature, the throughput of each participating peer. Shard sizes are proportional to it.
        obstacles: Why the other call signatures are not worth sharding.
        is_worth_sharding: Whether any pass would be sharded if no peer were behind.
    """

    throughputs: dict[Number, dict[Number, Amount]] = {}  # noqa: RUF012
    obstacles: dict[Number, Obstacle] = {}  # noqa: RUF012
    is_worth_sharding: bool = True


class PeerStatus(NamedTuple):
    """A peer's state, which also serves as its heartbeat. statuses.py decides who receives it.

    Attributes:
        position: The position of its script.
        frontier: Its log is complete up to this position.
        stepped: The position of its last optimizer step with current weights.
        is_up_to_date: Whether its weights are current. They are stale during a fast-forward.
        loaded: The position at which it last loaded a training state.
        is_secondary: Whether it is an additional peer of its host, whose output is hidden.
        has_ended: Whether its script finished, and only waits until no peer needs it.
        has_left: Whether it left the cluster.
        lag: How many seconds it is behind.
        is_near: Whether the lag is short enough for the others to wait.
        is_copying: Whether it is fetching a training state.
        blocks_others: Whether the others must wait until it has loaded that state and caught up.
        released: The finished peers that it no longer needs.
        delay: The round-trip time to its leader, in seconds.
        host: An id that all peers of one daemon share.
        lacks_memory: Whether it ran out of memory, and waits for another peer to compute the current pass.
        is_resuming: Whether it is fast-forwarding to a checkpoint, and so will have current weights.
        is_idle: Whether its daemon keeps its script idle, so that no peer waits for it.
        leader: The peer that it follows; -1 if that peer may have failed.
        steady: From a leader: the followers that it confirms to be live and up to date.
        costs: Its measurements for each call signature.
        step: Its measurements of entire steps.
    """

    position: Position = ()
    frontier: Position = ()
    stepped: Position = ()
    is_up_to_date: bool = True
    loaded: Position = ()
    is_secondary: bool = False
    has_ended: bool = False
    has_left: bool = False
    lag: Amount = 0.0
    is_near: bool = True
    is_copying: bool = False
    blocks_others: bool = False
    released: tuple[Number, ...] = ()
    delay: Amount = 0.0
    host: Number = 0
    lacks_memory: bool = False
    is_resuming: bool = False
    is_idle: bool = False
    leader: Number = -1
    steady: tuple[Number, ...] = ()
    costs: dict[Number, CallCost] = {}  # noqa: RUF012
    step: StepCost = StepCost()

    @property
    def is_steady(self) -> bool:
        """Whether the peer is up to date and training normally, so that it only needs its leader's status."""
        is_special = self.has_ended or self.has_left or self.is_copying or self.blocks_others or self.lacks_memory
        return (
            self.position > START
            and self.is_up_to_date
            and self.is_near
            and not (is_special or self.is_resuming or self.is_idle)
        )


class FetchEntries(NamedTuple):
    """The request for the entries after this position."""

    after: Position


class FetchedEntries(NamedTuple):
    """The reply to `FetchEntries`.

    Attributes:
        frontier: The reply has all requested entries up to this position.
        is_lost: Whether the sender's log no longer has the first of them.
        data: The encoded entries, packed by `join`.
    """

    frontier: Position
    is_lost: bool
    data: Data


class StateRequest(NamedTuple):
    """The request for the state of the training at this position or later."""

    after: Position


class StateOffer(NamedTuple):
    """The reply to `StateRequest`: a training state is ready for download.

    Attributes:
        position: Where the state was saved.
        num_bytes: Its size; 0 if the peer can't provide a state.
        is_final: Whether it was saved at the end of the script.
        seconds: How long saving took.
        steps: The number of optimizer steps that it includes.
        sources: For a checkpoint, the digests of the script's files, as JSON.
    """

    position: Position
    num_bytes: Number
    is_final: bool = False
    seconds: Amount = 0.0
    steps: Number = 0
    sources: str = "{}"


class SharedValue(NamedTuple):
    """A value that all peers must agree on, such as the order of a directory listing. The first one to reach the leader wins.

    Attributes:
        key: Identifies the value.
        is_decided: True for the leader's decision, False for a proposal.
        data: The value.
    """

    key: Number
    is_decided: bool
    data: Data


class ProbeRequest(NamedTuple):
    """From the leader: reply with a `Probe`. A large one measures bandwidth, and an empty one latency."""

    is_large: bool


class Probe(NamedTuple):
    """A message that the leader times to measure a link.

    Attributes:
        num_left: How many more messages of this probe follow.
        waited: The total seconds that the sender's daemon has waited for a CPU core.
        data: Padding.
    """

    num_left: Number
    waited: Amount
    data: Data


class Notice(NamedTuple):
    """A message for each peer to print."""

    text: str


_Exchanging = LogEntry | ShardReport | ComputeShards | NewEntry | ShardingPlan | PeerStatus | Lease | LeaseEnd
_Copying = FetchEntries | FetchedEntries | StateRequest | StateOffer
PeerMessage = (
    _Exchanging
    | _Copying
    | SharedValue
    | ProbeRequest
    | Probe
    | Notice
    | Replicate
    | BroadcastWeights
    | FingerprintReport
)


def join(parts: Iterable[bytes]) -> bytes:
    """Pack byte strings into one, each prefixed with its length."""
    parts = [*parts]
    return b"".join(chain(*zip(map(_LENGTH.pack, map(len, parts)), parts, strict=True)))


def split(data: bytes) -> list[bytes]:
    """Unpack the result of `join`. Raises ValueError if it is truncated."""
    parts = []
    start, size = 0, len(data)
    while start < size:
        end = start + 4 + int.from_bytes(data[start : start + 4], "little")
        if end > size:
            raise ValueError("invalid message")
        parts.append(data[start + 4 : end])
        start = end
    return parts
