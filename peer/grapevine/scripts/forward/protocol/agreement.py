"""Ensures that a forward pass is sharded on all peers or on none. With dropout or BatchNorm, the two modes give different results.

A new plan reaches each script at a different position. The first sharded pass of a call signature therefore waits for all peers that are up
to date, even those without a shard. From then on they all have the plan, and replicate such a pass only if the leader agrees. Peers that
are far behind read the result from the log.
"""

from collections import deque
from collections.abc import Collection, Mapping
from typing import Final

from grapevine.scripts.forward.protocol.messages import START, PeerStatus, Replicate, ShardingPlan, ShardReport

#: This many decisions to replicate are kept for peers that arrive later.
NUM_KEPT: Final = 64


class ShardingAgreement:
    """Decides on the leader whether a forward pass that some peers sharded must be replicated instead.

    In all methods, `received` has each peer's report for one position, and `statuses` covers all live peers.
    """

    def __init__(self) -> None:
        self._agreed_signatures: set[int] = set()  # the call signatures that all peers are known to shard
        self._decisions: deque[Replicate] = deque(maxlen=NUM_KEPT)

    def keep(self, signature_ids: Collection[int]) -> None:
        """Forget the agreements for all call signatures except these, which the new plan still shards."""
        self._agreed_signatures.intersection_update(signature_ids)

    def veto(self, received: Mapping[int, ShardReport], statuses: Mapping[int, PeerStatus]) -> Replicate | None:
        """Return a decision to replicate if a peer can't shard the forward pass or is already past it."""
        if (call := _forward_pass_report(received)) is None:
            return None
        for earlier in self._decisions:
            if earlier.position == call.position:
                return earlier
        obstacles = [each.obstacle for each in received.values() if not each.shard_sizes]
        if obstacles or any(each.position > call.position for each in _absent(received, statuses).values()):
            return self._remember(Replicate(call.position, max(obstacles, default="")))
        return None

    def awaited(self, received: Mapping[int, ShardReport], statuses: Mapping[int, PeerStatus]) -> set[int]:
        """Return the peers to wait for, because they may not have the plan for this forward pass yet."""
        if (call := _forward_pass_report(received)) is None or call.signature_id in self._agreed_signatures:
            return set()
        return {slot for slot, each in _absent(received, statuses).items() if each.is_near and each.position > START}

    def conclude(
        self, received: Mapping[int, ShardReport], statuses: Mapping[int, PeerStatus], plan: ShardingPlan
    ) -> Replicate | None:
        """Stop waiting. Return a decision to replicate if an absent peer may follow a newer plan that does not shard this pass."""
        if (call := _forward_pass_report(received)) is None:
            return None
        if call.signature_id in plan.throughputs:
            self._agreed_signatures.add(call.signature_id)
            return None
        return self._remember(Replicate(call.position)) if _absent(received, statuses) else None

    def _remember(self, decision: Replicate) -> Replicate:
        self._decisions.append(decision)
        return decision


def _forward_pass_report(received: Mapping[int, ShardReport]) -> ShardReport | None:
    """Return one of the reports if they are for a forward pass; None for an all-reduce or the start barrier."""
    first = next(iter(received.values()))
    return None if first.size or first.position == START else first


def _absent(received: Mapping[int, ShardReport], statuses: Mapping[int, PeerStatus]) -> dict[int, PeerStatus]:
    """Return the running peers with current weights that sent no report."""
    return {
        slot: each
        for slot, each in statuses.items()
        if slot not in received and each.is_up_to_date and not each.has_ended
    }
