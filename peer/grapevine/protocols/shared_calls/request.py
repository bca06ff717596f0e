"""The request of a script that its daemon works on."""

from __future__ import annotations

from enum import Enum, auto

from grapevine.protocols.shared_calls.messages import (
    Ask,
    Compute,
    Entry,
    Fact,
    GroupPlan,
    Heal,
    Position,
    Role,
    Shards,
    Whole,
)


class Wait(Enum):
    """The state of an open request: what its reply waits for."""

    NOTHING = auto()  # the script has a role in a sum, or must leave the cluster
    SUM = auto()  # the end of an all-reduce, which reads the vector of the script
    HOLD = auto()  # the end of a download or of a rest
    FACT = auto()  # the leader's decision about a fact
    RELEASE = auto()  # after the end of the script: that no other machine needs it
    TEAM = auto()  # a plan with rows for the machine that gets the saved state
    RESULT = auto()  # the leader's answer to the shards
    PROGRESS = auto()  # the entry or step that the script has asked for


class Request:
    """at: since when it waits. is_open: it has no reply yet. shards, fact: what the script has sent for the leader. compute: the leader's
    request for further shards, or for the whole call. heal: its request for the weights.
    sent_to: the leader that has the shards or the fact. role, group: as in `View`.
    needs_in_team: a machine with little memory that gets the state which this request has saved."""

    def __init__(self, ask: Ask, at: float, *, is_open: bool = True) -> None:
        self.ask = ask
        self.at = at
        self.is_open = is_open
        self.shards: Shards | None = None
        self.compute: Compute | Whole | None = None
        self.heal: Heal | None = None
        self.fact: Fact | None = None
        self.sent_to: int | None = None
        self.role: Role = ""
        self.group: GroupPlan | None = None
        self.has_rested = False
        self.needs_in_team: int | None = None

    @property
    def goal(self) -> Wait:
        """What the request waits for, unless the state of the machine overrides it."""
        if self.fact is not None:
            return Wait.FACT
        if self.ask.until == "end":
            return Wait.RELEASE
        if self.needs_in_team is not None:
            return Wait.TEAM
        return Wait.PROGRESS if self.shards is None else Wait.RESULT

    def waits_for(self, position: Position) -> bool:
        """Return whether the script has sent shards for this position, and has not gone on."""
        return self.is_open and self.shards is not None and self.shards.position == position

    def has_shards_of(self, slot: int, entry: Entry) -> bool:
        """Return whether the vector of the script contains exactly the shards that an entry expects from this machine."""
        own = {shard for shard, machine in entry.sources.items() if machine == slot}
        if not own:
            return True
        shards = self.shards if self.waits_for(entry.position) else None
        return shards is not None and (shards.name, shards.division, {*shards.shards}) == (
            entry.name,
            entry.division,
            own,
        )
