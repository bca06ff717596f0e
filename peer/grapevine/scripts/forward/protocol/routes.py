"""Routes a large all-reduce hierarchically.

The peers of each host first reduce their vectors locally. One of them, the node leader (`Route.node_leaders`), then all-reduces the
result with the other hosts. With `--trusted-network`, all peers use one torch.distributed process group instead.

The cluster's leader chooses the route. The peers in `reduce_plan.owners` contribute a vector, and the other
participants only receive the result. Only a streamed all-reduce, which overlaps with the backward pass, can use torch.distributed.
"""

from collections import defaultdict
from collections.abc import Mapping

from grapevine.allreduce.decision import AllReducePlan
from grapevine.scripts.forward.protocol.local_messages import Role
from grapevine.scripts.forward.protocol.messages import GroupPlan, PeerStatus, Route, ShardReport


def make_route(
    reduce_plan: AllReducePlan, statuses: Mapping[int, PeerStatus], received: Mapping[int, ShardReport]
) -> Route:
    """Return the route of an all-reduce. A host uses torch.distributed only if every member of its process group has a shard."""
    hosts = defaultdict[int, list[int]](list)
    for slot in (*reduce_plan.weights, *reduce_plan.receivers):
        hosts[statuses[slot].host].append(slot)
    node_leaders: dict[int, int] = {}
    grouped: list[int] = []
    is_streamed = received[reduce_plan.owners[0]].is_streamed
    for slots in hosts.values():
        owners = [slot for slot in slots if slot in reduce_plan.owners]
        node_leader = min(owners or slots, key=lambda slot: (statuses[slot].is_secondary, slot))
        node_leaders |= dict.fromkeys(slots, node_leader)
        if is_streamed and len(owners) > 1 and all(received[slot].group_size == len(owners) for slot in owners):
            grouped += owners
    # Only the gRPC path can quantize to int8, and deliver the result to peers without a shard.
    is_eligible = (
        is_streamed and len(hosts) > 1 and reduce_plan.wire != "int8" and len(node_leaders) == len(reduce_plan.owners)
    )
    if is_eligible and (group := _plan_group(reduce_plan, received)) is not None:
        return Route(node_leaders, (), is_streamed, group)  # two concurrent NCCL groups can deadlock
    return Route(node_leaders, tuple(grouped), is_streamed)


def group_obstacle(reduce_plan: AllReducePlan, received: Mapping[int, ShardReport]) -> str:
    """Return why `--trusted-network` can't work for this all-reduce, or "" if it can or no peer uses the option."""
    offers = {slot: offer for slot in reduce_plan.owners if (offer := received[slot].offer) is not None}
    others = {*reduce_plan.owners} - offers.keys()
    if offers and others:
        return f"peer {min(others)} was started without it"
    devices = {offer.device for offer in offers.values()}
    return "the devices of the peers have no common backend" if len(devices) > 1 or "" in devices else ""


def _plan_group(reduce_plan: AllReducePlan, received: Mapping[int, ShardReport]) -> GroupPlan | None:
    """Return the existing process group of exactly these peers, or else a new one. Return None if a peer can't join a group."""
    offers = {slot: offer for slot in reduce_plan.owners if (offer := received[slot].offer) is not None}
    states = {offer.state for offer in offers.values()}
    if not offers or "unavailable" in states or group_obstacle(reduce_plan, received):
        return None
    hosts = {slot: offer.host for slot, offer in offers.items()}
    number = offers[min(offers)].number
    if any((offer.number, offer.size) != (number, len(offers)) for offer in offers.values()):
        return GroupPlan(reduce_plan.step, hosts)
    items = tuple(item for offer in offers.values() for item in offer.items)
    return GroupPlan(number, hosts, items, is_ready=states == {"ready"})


def is_valid(route: Route, reduce_plan: AllReducePlan) -> bool:
    """Return whether every participant has a node leader, and the node leader of every contributor is itself a contributor."""
    node_leaders = route.node_leaders
    owners = reduce_plan.owners
    if route.group is not None and not route.group.hosts.keys() == node_leaders.keys() == {*owners}:
        return False
    has_node_leaders = node_leaders.keys() == {*reduce_plan.weights, *reduce_plan.receivers} and all(
        node_leaders.get(g) == g for g in node_leaders.values()
    )
    return has_node_leaders and bool(owners) and {*route.grouped, *(node_leaders[slot] for slot in owners)} <= {*owners}


def role_of(slot: int, route: Route, reduce_plan: AllReducePlan) -> Role:
    """Return the role of a peer's script in an all-reduce."""
    if not (route.is_streamed and slot in reduce_plan.owners):
        return ""
    if route.group is not None and route.group.is_ready:
        return "group"
    if slot not in route.grouped:
        return "vector"
    if len({*route.node_leaders.values()}) == 1 and route.node_leaders.keys() == {*route.grouped}:
        return "group"
    return "gate" if route.node_leaders[slot] == slot else "member"


def senders_of(node_leader: int, route: Route, reduce_plan: AllReducePlan) -> list[int]:
    """Return the peers whose vectors the node leader's daemon reduces."""
    return [
        slot
        for slot in reduce_plan.owners
        if route.node_leaders[slot] == node_leader and (slot == node_leader or slot not in route.grouped)
    ]


def between_node_leaders(route: Route, reduce_plan: AllReducePlan) -> AllReducePlan:
    """Return the all-reduce restricted to the node leaders."""
    node_leaders = sorted({*route.node_leaders.values()})
    weights = {node_leader: 1.0 for node_leader in node_leaders if node_leader in reduce_plan.owners}
    return reduce_plan._replace(
        weights=weights, receivers=tuple(node_leader for node_leader in node_leaders if node_leader not in weights)
    )
