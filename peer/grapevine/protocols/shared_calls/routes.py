"""The way of a large all-reduce. It is hierarchical: the processes of one host add up their vectors first, and only one of them, the gate,
exchanges the sum with the other hosts. With `--trusted-network`, all processes use one group of torch.distributed instead."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Mapping

from grapevine.allreduce.decision import Close
from grapevine.protocols.shared_calls.messages import GroupPlan, Role, Route, Shards, Status


def make_route(close: Close, statuses: Mapping[int, Status], received: Mapping[int, Shards]) -> Route:
    """Return the route for a decision of the leader. A host uses torch.distributed only if each process of its group has rows."""
    hosts = defaultdict[int, list[int]](list)
    for slot in (*close.weights, *close.receivers):
        hosts[statuses[slot].host].append(slot)
    gates: dict[int, int] = {}
    grouped: list[int] = []
    is_streamed = received[close.owners[0]].is_streamed
    for slots in hosts.values():
        owners = [slot for slot in slots if slot in close.owners]
        gates |= dict.fromkeys(slots, min(owners or slots, key=lambda slot: (statuses[slot].is_secondary, slot)))
        if is_streamed and len(owners) > 1 and all(received[slot].group_size == len(owners) for slot in owners):
            grouped += owners
    # Only gRPC can round to 8 bits, and deliver the sum to processes without rows.
    is_eligible = is_streamed and len(hosts) > 1 and close.wire != "int8" and len(gates) == len(close.owners)
    if is_eligible and (group := _plan_group(close, received)) is not None:
        return Route(gates, (), is_streamed, group)  # two groups of NCCL that work at once can deadlock
    return Route(gates, tuple(grouped), is_streamed)


def group_obstacle(close: Close, received: Mapping[int, Shards]) -> str:
    """Return why `--trusted-network` can't work among the processes of a sum, or "" if it can or none has the option."""
    offers = {slot: offer for slot in close.owners if (offer := received[slot].offer) is not None}
    if offers and (others := {*close.owners} - offers.keys()):
        return f"peer {min(others)} was started without it"
    devices = {offer.device for offer in offers.values()}
    return "the devices of the peers have no common backend" if len(devices) > 1 or "" in devices else ""


def _plan_group(close: Close, received: Mapping[int, Shards]) -> GroupPlan | None:
    """Return the group that exactly these processes have, or else a new one. None: one of them can't join a group."""
    offers = {slot: offer for slot in close.owners if (offer := received[slot].offer) is not None}
    states = {offer.state for offer in offers.values()}
    if not offers or "unavailable" in states or group_obstacle(close, received):
        return None
    hosts, number = {slot: offer.host for slot, offer in offers.items()}, offers[min(offers)].number
    if any((offer.number, offer.size) != (number, len(offers)) for offer in offers.values()):
        return GroupPlan(close.step, hosts)
    items = tuple(item for offer in offers.values() for item in offer.items)
    return GroupPlan(number, hosts, items, is_ready=states == {"ready"})


def is_valid(route: Route, close: Close) -> bool:
    """Return whether each process of a sum has a gate, which has rows if any of its processes has some."""
    gates, owners = route.gates, close.owners
    if route.group is not None and not route.group.hosts.keys() == gates.keys() == {*owners}:
        return False
    has_gates = gates.keys() == {*close.weights, *close.receivers} and all(gates.get(g) == g for g in gates.values())
    return has_gates and bool(owners) and {*route.grouped, *(gates[slot] for slot in owners)} <= {*owners}


def role_of(slot: int, route: Route, close: Close) -> Role:
    """Return what the script of a process does in a sum."""
    if not (route.is_streamed and slot in close.owners):
        return ""
    if route.group is not None and route.group.is_ready:
        return "group"
    if slot not in route.grouped:
        return "vector"
    if len({*route.gates.values()}) == 1 and route.gates.keys() == {*route.grouped}:
        return "group"
    return "gate" if route.gates[slot] == slot else "member"


def senders_of(gate: int, route: Route, close: Close) -> list[int]:
    """Return the processes whose vectors the daemon of a gate adds up."""
    return [slot for slot in close.owners if route.gates[slot] == gate and (slot == gate or slot not in route.grouped)]


def between_gates(route: Route, close: Close) -> Close:
    """Return the all-reduce among the hosts."""
    gates = sorted({*route.gates.values()})
    weights = {gate: 1.0 for gate in gates if gate in close.owners}
    return close._replace(weights=weights, receivers=tuple(gate for gate in gates if gate not in weights))
