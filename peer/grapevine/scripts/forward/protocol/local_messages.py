"""The default engine's messages between a script and its daemon. They never leave their host and are never stored."""

from typing import Final, Literal, NamedTuple

from grapevine.scripts.forward.protocol.messages import (
    CallCost,
    Data,
    GroupPlan,
    Position,
    ShardingPlan,
    StateOffer,
    StepCost,
)
from grapevine.wire.encoding import Amount, Number


class ScriptTotals(NamedTuple):
    """A script's running totals, for the metrics and the web page.

    Attributes:
        steps: The number of optimizer steps.
        samples: The number of samples that it computed. Never decreases.
        seconds: Its compute time. Never decreases.
        loss: The loss of its last step, or NaN.
        gain: The speedup over a single machine.
        limit: The main bottleneck, as a key of `BOTTLENECKS`.
        reason: The explanation of that bottleneck for the user.
        recomputed: The number of samples that it recomputed for each other peer. Never decreases.
        problem: The problem to show to the user, or "".
        differs: Whether the problem is that this peer diverged from the others.
        milliseconds: The time spent in each of `TIME_PARTS`.
    """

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


class ScriptRequest(NamedTuple):
    """A script's request to its daemon. The daemon replies with a `DaemonReply`, unless the next request arrives first.

    Attributes:
        position: The script's position.
        until: What the reply waits for, besides the answers to any `ShardReport` or `SharedValue` in `data`. With "entry", the log must
            reach `position`, unless no peer got that far. With "step", another peer must take a later optimizer step. With "end", no peer
            may need this script any more.
        cached: The position of the last entry that the script already has.
        stepped: The position of its last optimizer step with current weights.
        is_up_to_date: Whether its weights are current.
        loaded: The position at which it last loaded a training state.
        costs: Its measurements for each call signature; None if unchanged.
        step: Its measurements of entire steps; None if unchanged.
        totals: Its running totals; None if unchanged.
        lacks_memory: Whether it ran out of memory in the current pass.
        vector: The path of a new shared buffer for large all-reduces, or "".
        is_bfloat16: Whether that buffer holds bfloat16.
        saved: The path of the state that the `StateOffer` in `data` describes.
        signature_id: The call signature of the pass at `position`, if the script is about to compute it.
        lead: The minimum number of training passes from `position` to the state to load, so that real batches precede that state.
        number: The sequence number, which the reply repeats.
        data: Encoded messages, packed by `join`: the `LogEntry` of each replicated pass, and any `ShardReport`,
            `StateOffer`, `SharedValue`, `FingerprintReport` or `Notice`.
    """

    position: Position
    until: Literal["", "entry", "step", "end"] = ""
    cached: Position = ()
    stepped: Position = ()
    is_up_to_date: bool = True
    loaded: Position = ()
    costs: dict[Number, CallCost] | None = None
    step: StepCost | None = None
    totals: ScriptTotals | None = None
    lacks_memory: bool = False
    vector: str = ""
    is_bfloat16: bool = False
    saved: str = ""
    signature_id: Number | None = None
    lead: Number = 0
    number: Number = 0
    data: Data = b""


#: A script's role in a streamed all-reduce:
#: - "vector": it writes to the buffer that it shares with its daemon, and reads the result from there.
#: - "group": it all-reduces with torch.distributed, within its host or the group of a `GroupPlan`. The daemon is not involved.
#: - "gate": it is the node leader. It reduces within its host, all-reduces through the daemon, and broadcasts the result.
#: - "member": it reduces within its host, and receives the node leader's broadcast.
#: - "": it does not stream.
Role = Literal["", "vector", "group", "gate", "member"]
FAILED: Final = -1


class StreamProgress(NamedTuple):
    """Reports how much of a streamed vector is ready: gradients if the script sends it, reduced values if the daemon does.

    Attributes:
        stop: The number of leading elements that are ready, or `FAILED` to abort the all-reduce. The daemon ends every stream with `FAILED`
            or the size of the vector.
    """

    stop: Number


class DaemonReply(NamedTuple):
    """The daemon's reply to its script. A donor is a running peer that can send its training state, now or later.

    Attributes:
        plan: The current sharding plan.
        frontier: The script now has all entries up to this position.
        head: How far the longest log of another peer reaches.
        stepped: The position of the latest optimizer step of another peer.
        num_peers: The number of live peers, including this one.
        may_skip: Whether a fast-forward is worthwhile.
        can_copy: Whether there is a donor.
        can_follow: Whether a donor is ahead of this peer, or is resuming from a checkpoint.
        can_compute: Whether there is a donor that is not out of memory.
        can_resume: Whether the script gets a checkpoint's state as soon as it fast-forwards.
        is_needed: Whether another peer may need this script's state.
        save_after: If set, the script must save its state at this position or later.
        has_vector: Whether the all-reduce result is in the shared buffer.
        role: The script's role in a streamed all-reduce that starts now.
        offer: Describes a state that was downloaded from a donor.
        state: The path of the state to load, or "".
        stop: Why the script must leave the cluster: the entries that it needs were lost ("forgotten"), or it is a secondary peer and all
            primaries finished ("needless").
        busy: The longest time that a peer worked between the last two collective operations; None if unknown.
        was_idle: Whether the peer was kept idle during this request.
        is_alone: Whether all other peers, if any, are idle and behind this one.
        round_trip: The round-trip time to the farthest host, in seconds.
        has_original_donor: Whether there is a donor that never loaded a state itself.
        group: The process group between hosts for the all-reduce that starts now.
        has_lease: Whether the script may send a `ShardReport` without a `ScriptRequest`. It counts as the next request, and the
            answer is only a `NewEntry` if the daemon has no other update.
        number: The sequence number of the request.
        data: Encoded messages, packed by `join`: the next entries, and any `ComputeShards`, `Replicate`,
            `BroadcastWeights`, `SharedValue` or `Notice`.
    """

    plan: ShardingPlan = ShardingPlan()
    frontier: Position = ()
    head: Position = ()
    stepped: Position = ()
    num_peers: Number = 1
    may_skip: bool = False
    can_copy: bool = False
    can_follow: bool = False
    can_compute: bool = False
    can_resume: bool = False
    is_needed: bool = False
    save_after: Position | None = None
    has_vector: bool = False
    role: Role = ""
    offer: StateOffer | None = None
    state: str = ""
    stop: Literal["", "forgotten", "needless"] = ""
    busy: Amount | None = None
    was_idle: bool = False
    is_alone: bool = False
    round_trip: Amount = 0.0
    has_original_donor: bool = False
    group: GroupPlan | None = None
    has_lease: bool = False
    number: Number = 0
    data: Data = b""


LocalMessage = ScriptRequest | DaemonReply | StreamProgress
