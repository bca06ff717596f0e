"""Routes a large all-reduce hierarchically.

The peers of each host first reduce their vectors locally. One of them, the node leader (`Route.gates`), then all-reduces the result with
the other hosts. With `--trusted-network`, all peers use one torch.distributed process group instead.

The cluster's leader chooses the route. `close` is its plan for the all-reduce: `close.owners` contribute a vector, and the other
participants only receive the result. Only a streamed all-reduce, which overlaps with the backward pass, can use torch.distributed.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Mapping

from grapevine.allreduce.decision import AllReducePlan
from grapevine.protocols.shared_calls.messages import GroupPlan, PeerStatus, Role, Route, ShardReport


def make_route(close: AllReducePlan, statuses: Mapping[int, PeerStatus], received: Mapping[int, ShardReport]) -> Route:
    """Return the route of an all-reduce. A host uses torch.distributed only if every member of its process group has a shard."""
    hosts = defaultdict[int, list[int]](list)
    for slot in (*close.weights, *close.receivers):
        hosts[statuses[slot].host].append(slot)
    gates: dict[int, int] = {}
    grouped: list[int] = []
    is_streamed = received[close.owners[0]].is_streamed
    for slots in hosts.values():
        owners = [slot for slot in slots if slot in close.owners]
        node_leader = min(owners or slots, key=lambda slot: (statuses[slot].is_secondary, slot))
        gates |= dict.fromkeys(slots, node_leader)
        if is_streamed and len(owners) > 1 and all(received[slot].group_size == len(owners) for slot in owners):
            grouped += owners
    # Only the gRPC path can quantize to int8, and deliver the result to peers without a shard.
    is_eligible = is_streamed and len(hosts) > 1 and close.wire != "int8" and len(gates) == len(close.owners)
    if is_eligible and (group := _plan_group(close, received)) is not None:
        return Route(gates, (), is_streamed, group)  # two concurrent NCCL groups can deadlock
    return Route(gates, tuple(grouped), is_streamed)


def group_obstacle(close: AllReducePlan, received: Mapping[int, ShardReport]) -> str:
    """Return why `--trusted-network` can't work for this all-reduce, or "" if it can or no peer uses the option."""
    offers = {slot: offer for slot in close.owners if (offer := received[slot].offer) is not None}
    others = {*close.owners} - offers.keys()
    if offers and others:
        return f"peer {min(others)} was started without it"
    devices = {offer.device for offer in offers.values()}
    return "the devices of the peers have no common backend" if len(devices) > 1 or "" in devices else ""


def _plan_group(close: AllReducePlan, received: Mapping[int, ShardReport]) -> GroupPlan | None:
    """Return the existing process group of exactly these peers, or else a new one. Return None if a peer can't join a group."""
    offers = {slot: offer for slot in close.owners if (offer := received[slot].offer) is not None}
    states = {offer.state for offer in offers.values()}
    if not offers or "unavailable" in states or group_obstacle(close, received):
        return None
    hosts = {slot: offer.host for slot, offer in offers.items()}
    number = offers[min(offers)].number
    if any((offer.number, offer.size) != (number, len(offers)) for offer in offers.values()):
        return GroupPlan(close.step, hosts)
    items = tuple(item for offer in offers.values() for item in offer.items)
    return GroupPlan(number, hosts, items, is_ready=states == {"ready"})


def is_valid(route: Route, close: AllReducePlan) -> bool:
    """Return whether every participant has a node leader, and the node leader of every contributor is itself a contributor."""
    gates = route.gates
    owners = close.owners
    if route.group is not None and not route.group.hosts.keys() == gates.keys() == {*owners}:
        return False
    has_node_leaders = gates.keys() == {*close.weights, *close.receivers} and all(
        gates.get(g) == g for g in gates.values()
    )
    return has_node_leaders and bool(owners) and {*route.grouped, *(gates[slot] for slot in owners)} <= {*owners}


def role_of(slot: int, route: Route, close: AllReducePlan) -> Role:
    """Return the role of a peer's script in an all-reduce."""
    if not (route.is_streamed and slot in close.owners):
        return ""
    if route.group is not None and route.group.is_ready:
        return "group"
    if slot not in route.grouped:
        return "vector"
    if len({*route.gates.values()}) == 1 and route.gates.keys() == {*route.grouped}:
        return "group"
    return "gate" if route.gates[slot] == slot else "member"


def senders_of(node_leader: int, route: Route, close: AllReducePlan) -> list[int]:
    """Return the peers whose vectors the node leader's daemon reduces."""
    return [
        slot
        for slot in close.owners
        if route.gates[slot] == node_leader and (slot == node_leader or slot not in route.grouped)
    ]


def between_node_leaders(route: Route, close: AllReducePlan) -> AllReducePlan:
    """Return the all-reduce restricted to the node leaders."""
    gates = sorted({*route.gates.values()})
    weights = {node_leader: 1.0 for node_leader in gates if node_leader in close.owners}
    return close._replace(
        weights=weights, receivers=tuple(node_leader for node_leader in gates if node_leader not in weights)
    )
