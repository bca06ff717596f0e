"""The daemon's state for a script request that it has not answered yet."""

from enum import Enum, auto

from grapevine.scripts.forward.protocol.local_messages import Role, ScriptRequest
from grapevine.scripts.forward.protocol.messages import (
    BroadcastWeights,
    ComputeShards,
    GroupPlan,
    LogEntry,
    Position,
    Replicate,
    ShardReport,
    SharedValue,
)


class WaitReason(Enum):
    """The state of an open request: what its reply waits for."""

    NOTHING = auto()  # the script has a role in a streamed all-reduce, or must leave the cluster
    SUM = auto()  # the end of an all-reduce, which reads the vector of the script
    HOLD = auto()  # the end of a state transfer or of an idle period
    FACT = auto()  # the leader's decision on a shared value
    RELEASE = auto()  # after the end of the script: that no other peer needs it
    TEAM = auto()  # a plan with a shard for the peer that receives the saved state
    RESULT = auto()  # the leader's answer to the shards
    PROGRESS = auto()  # the entry or step that the script has asked for


class OpenRequest:
    """A script's latest request, and the parts of the reply that are known so far.

    Attributes:
        ask: The script's message.
        at: When the wait began.
        is_open: Whether the request is still unanswered.
        is_brief: Whether the script sent only its report, as it may during a lease.
        shards: The script's report for the leader.
        compute: The leader's request to compute additional shards, or to replicate the pass.
        heal: The leader's request to broadcast the weights.
        fact: The shared value that the script proposed, and later the one that won.
        sent_to: The leader to which the report or the proposal was sent.
        role: The script's role in a streamed all-reduce.
        group: The process group between hosts for that all-reduce.
        was_idle: Whether the peer was kept idle during this request.
        low_memory_receiver: A peer that receives the state saved with this request, and is too low on memory to replicate a pass.
    """

    def __init__(self, ask: ScriptRequest, at: float, *, is_open: bool = True) -> None:
        self.ask = ask
        self.at = at
        self.is_open = is_open
        self.is_brief = False
        self.shards: ShardReport | None = None
        self.compute: ComputeShards | Replicate | None = None
        self.heal: BroadcastWeights | None = None
        self.fact: SharedValue | None = None
        self.sent_to: int | None = None
        self.role: Role = ""
        self.group: GroupPlan | None = None
        self.was_idle = False
        self.low_memory_receiver: int | None = None

    @property
    def goal(self) -> WaitReason:
        """What the request waits for, unless the state of the peer overrides it."""
        if self.fact is not None:
            return WaitReason.FACT
        if self.ask.until == "end":
            return WaitReason.RELEASE
        if self.low_memory_receiver is not None:
            return WaitReason.TEAM
        return WaitReason.PROGRESS if self.shards is None else WaitReason.RESULT

    def waits_for(self, position: Position) -> bool:
        """Return whether the script reported shards for this position, and is still waiting for the result."""
        return self.is_open and self.shards is not None and self.shards.position == position

    def has_shards_of(self, slot: int, entry: LogEntry) -> bool:
        """Return whether the vector of the script contains exactly the shards that an entry expects from this peer."""
        own = {shard for shard, peer in entry.sources.items() if peer == slot}
        if not own:
            return True
        report = self.shards
        if report is None or not self.waits_for(entry.position):
            return False
        return report.name == entry.name and report.shard_sizes == entry.shard_sizes and set(report.shards) == own
