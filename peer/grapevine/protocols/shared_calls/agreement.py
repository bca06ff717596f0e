"""The leader's rules by which a call is divided on all machines or on none. With dropout or BatchNorm, the two ways have other results.

A plan reaches the scripts at different positions. So the first divided call of a kind waits for all machines that are in step, also for
those without rows. From then on they have the plan, and compute no such call whole unless the leader agrees. Machines that are far behind
find the call in the log."""

from __future__ import annotations

from collections import deque
from collections.abc import Collection, Mapping
from typing import Final

from grapevine.protocols.shared_calls.messages import START, Plan, Shards, Status, Whole

#: So many decisions for a whole call are kept for machines that arrive later.
NUM_KEPT: Final = 64


class Agreement:
    """The methods get what the machines have sent for one position, and the statuses of all live machines."""

    def __init__(self) -> None:
        self._kinds: set[int] = set()  # that all machines share
        self._whole: deque[Whole] = deque(maxlen=NUM_KEPT)

    def keep(self, kinds: Collection[int]) -> None:
        """Handle a plan that shares only these kinds."""
        self._kinds.intersection_update(kinds)

    def veto(self, received: Mapping[int, Shards], statuses: Mapping[int, Status]) -> Whole | None:
        """Return the decision for a whole call if a machine can't divide it, or has passed it."""
        if (call := _call(received)) is None:
            return None
        if (earlier := next((each for each in self._whole if each.position == call.position), None)) is not None:
            return earlier
        obstacles = [each.obstacle for each in received.values() if not each.division]
        if obstacles or any(each.position > call.position for each in _absent(received, statuses).values()):
            return self._decide(Whole(call.position, max(obstacles, default="")))
        return None

    def awaited(self, received: Mapping[int, Shards], statuses: Mapping[int, Status]) -> set[int]:
        """Return the machines that may not have the plan for this call yet."""
        if (call := _call(received)) is None or call.kind in self._kinds:
            return set()
        return {slot for slot, each in _absent(received, statuses).items() if each.is_near and each.position > START}

    def conclude(self, received: Mapping[int, Shards], statuses: Mapping[int, Status], plan: Plan) -> Whole | None:
        """End the wait. Return the decision for a whole call if an absent machine may follow a newer plan, which does not share it."""
        if (call := _call(received)) is None:
            return None
        if call.kind in plan.teams:
            self._kinds.add(call.kind)
            return None
        return self._decide(Whole(call.position)) if _absent(received, statuses) else None

    def _decide(self, whole: Whole) -> Whole:
        self._whole.append(whole)
        return whole


def _call(received: Mapping[int, Shards]) -> Shards | None:
    """Return one of the messages if they belong to a call, and not to a sum or the start."""
    first = next(iter(received.values()))
    return None if first.size or first.position == START else first


def _absent(received: Mapping[int, Shards], statuses: Mapping[int, Status]) -> dict[int, Status]:
    return {
        slot: each for slot, each in statuses.items() if slot not in received and each.is_exact and not each.has_ended
    }
