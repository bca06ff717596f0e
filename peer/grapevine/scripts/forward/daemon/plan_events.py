"""Reports changes of the leader and of the sharding plan in the daemon's log and traces."""

import logging
from collections.abc import Mapping
from typing import TYPE_CHECKING

from grapevine.members.script_status import BOTTLENECKS
from grapevine.scripts.forward.protocol.messages import CallCost, ShardingPlan
from grapevine.system.logs import event

if TYPE_CHECKING:
    from grapevine.monitoring.spans import PeerSpans

log = logging.getLogger("grapevine.peer")


class PlanEvents:
    """Emits a log event, and a span if tracing is on, when a peer gets a new leader or plan."""

    def __init__(self, slot: int, spans: PeerSpans | None) -> None:
        self._slot = slot
        self._spans = spans
        self._leader: int | None = None
        self._plan = ShardingPlan()
        self._obstacles: set[str] = set()  # the bottlenecks reported since the shards last changed

    def report_leader(self, leader: int, step: int) -> None:
        """Report the leader if it changed."""
        if leader != self._leader:
            self._leader = leader
            fields = {"member": self._slot, "leader": leader, "round": step}
            log.info(
                "peer %d, step %d: peer %d is the leader", self._slot, step, leader, extra=event("leader", **fields)
            )
            if self._spans is not None:
                self._spans.change("leader", fields)

    def report_plan(self, plan: ShardingPlan, costs: Mapping[int, CallCost], step: int) -> None:
        """Report the plan if its shards changed, or if it has a bottleneck that was not reported yet."""
        before, self._plan = self._plan, plan
        if plan is before:
            return
        obstacles: set[str] = {*plan.obstacles.values()}
        if plan.throughputs != before.throughputs:
            self._obstacles = obstacles
        elif obstacles - self._obstacles:
            self._obstacles |= obstacles
        else:
            return
        text = _describe(plan, costs)
        fields: dict[str, int | str] = {"member": self._slot, "plan": text, "round": step}
        log.info("peer %d, step %d: new plan: %s", self._slot, step, text, extra=event("plan", **fields))
        if self._spans is not None:
            self._spans.change("plan", fields)


def _describe(plan: ShardingPlan, costs: Mapping[int, CallCost]) -> str:
    """Describe how each call signature is sharded, or why it is replicated."""
    modes = dict.fromkeys(costs, "replicated (still being timed, or peers are not ready)")
    modes |= {
        signature_id: f"replicated ({BOTTLENECKS[obstacle]})" for signature_id, obstacle in plan.obstacles.items()
    }
    for signature_id, team in plan.throughputs.items():
        modes[signature_id] = ", ".join(f"peer {slot} {team[slot] / sum(team.values()):.0%}" for slot in sorted(team))
    return (
        "; ".join(
            f"{_describe_signature(costs.get(signature_id))}: {modes[signature_id]}" for signature_id in sorted(modes)
        )
        or "all forward passes are replicated"
    )


def _describe_signature(cost: CallCost | None) -> str:
    """Describe a call signature by its module, batch size and measured times."""
    if cost is None:
        return "other forward passes"
    times = {"replicated": cost.replicated_seconds, "sharded": cost.sharded_seconds}
    measured = "".join(f", {1000 * seconds:.0f} ms {mode}" for mode, seconds in times.items() if seconds)
    passes = "training passes" if cost.gradient_bytes else "forward passes"
    return f"{cost.label}, {passes} of {cost.rows} samples{measured}"
