"""The work that a `Member` asks its driver to do."""

from typing import NamedTuple

from grapevine.allreduce.decision import AllReducePlan
from grapevine.scripts.forward.protocol.local_messages import DaemonReply
from grapevine.scripts.forward.protocol.messages import NewEntry, Position, Route, SharedValue, StateOffer


class StartAllReduce(NamedTuple):
    """Action: the driver must all-reduce a large vector, and then call `Member.reduced`.

    Attributes:
        position: The position of the all-reduce.
        reduce_plan: Its participants and wire format.
        route: How the vectors move within and between hosts.
        can_take_part: If False, the driver must refuse the all-reduce, because the script moved on or the decision is a duplicate.
    """

    position: Position
    reduce_plan: AllReducePlan
    route: Route
    can_take_part: bool


class DownloadState(NamedTuple):
    """Action: the driver must download a donor's training state, and then call `Member.downloaded`."""

    donor: int
    num_bytes: int


class ReplyToScript(NamedTuple):
    """Action: the driver must reply to the script.

    Attributes:
        view: The reply.
        sum_at: If the driver has the all-reduce result for this position, it first writes it to the script's vector.
    """

    view: DaemonReply
    sum_at: Position | None


class StateSaved(NamedTuple):
    """Action: the driver can write a checkpoint, because the script saved its state after `Member.request_state`.

    Attributes:
        offer: Describes the state.
        frontier: The checkpoint needs the log up to this position.
        facts: The values that the peers agreed on.
    """

    offer: StateOffer
    frontier: Position
    facts: list[SharedValue]


#: The driver passes a `NewEntry` on to the script, in place of a reply.
Action = NewEntry | StartAllReduce | DownloadState | ReplyToScript | StateSaved
