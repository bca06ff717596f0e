"""Keeps the graph of one peer in line with the live members. It needs no agreement, because all peers derive it from the same records.

A link of the original graph counts as working unless a record reports it as broken. Any other link counts only while a record lists it
(`Member.extra_links`). So reachability does not depend on the repaired graph, which in turn depends on reachability.

A lost peer may be alive, behind failed peers or a network partition. So two live peers at a time try to connect to it, which is called a
probe. If a probe's link is the only one between two parts of the graph, it becomes an edge, a bridge.

A firewall may let each host reach only the two next ids. So on the default graphs, a peer that can't connect to a neighbour also connects
to these two. Such a link is a detour. It is an edge while one of its ends has no link to a live neighbour.
"""

import math
from bisect import bisect
from collections.abc import Collection, Iterable, Sequence
from typing import Final, NamedTuple

from grapevine.members.records import MAX_BROKEN_LINKS, Members, State
from grapevine_topology import Edge
from grapevine_topology.healing import HealingSchedule, repaired
from grapevine_topology.repair import bridges, cycle

#: A lost peer stays in the graph for this long, so that a short interruption changes no edges.
GRACE_SECONDS: Final = 1.0
#: After this time, other peers take over a probe. A forwarded link can take 8 s to come up.
PROBE_SECONDS: Final = 10.0
#: The maximum number of probes of one peer at a time.
MAX_PROBES: Final = 4
#: A peer opens detours when it has had no link to a neighbour for this long.
DETOUR_SECONDS: Final = 3.0
#: The graphs that get detours.
WITH_DETOURS: Final = ("base", "random-regular")
#: Drivers collect changes of the records for this long before they update the graph.
BATCH_SECONDS: Final = 0.05


class _Absence(NamedTuple):
    """Since when a peer is missing, and the process and version of its record at that time."""

    since: float
    record: tuple[int, int] | None


def choose_probes(peer: int, live: Sequence[int], lost: Collection[int], turn: int) -> tuple[int, ...]:
    """Return the lost peers that `peer` probes. In turn 0, these are the nearest ids. Over time, each live peer tries each lost one.

    Args:
        live: The reachable peers in ascending order, including `peer`.
    """
    size, own = max((*live, *lost)) + 1, []
    for j in lost:
        after = bisect(live, j)
        if peer in (live[(after + turn) % len(live)], live[(after - 1 - turn) % len(live)]):
            own.append(j)
    own.sort(key=lambda j: (min((j - peer) % size, (peer - j) % size), j))
    first = MAX_PROBES * (turn % len(live) + turn // len(live))
    return tuple(sorted({own[(first + k) % len(own)] for k in range(min(MAX_PROBES, len(own)))}))


class Healer:
    """Updates a `HealingSchedule` from the membership records.

    Attributes:
        begins_incomplete: Whether this peer may begin to train without some of the initial peers. Otherwise it waits for them.
        due_at: When `update` must be called again at the latest.
    """

    def __init__(self, schedule: HealingSchedule, members: Members) -> None:
        self.schedule = schedule
        self.begins_incomplete = False
        self.due_at = math.inf
        self._members = members
        self._missing: dict[int, _Absence] = {}
        self._lost: set[int] = set()  # the missing peers that may be alive
        self._turn, self._turn_ends_at = 0, math.inf
        self._has_detours = not schedule.redraws and schedule.base.control_graph(0).name in WITH_DETOURS
        self._detours_at = math.inf

    def links_of(self, round: int, slot: int) -> Collection[int]:
        """Return the links of a peer that work, unless they are reported as broken."""
        member, links = self._members.get(slot), self.schedule.original_links(round, slot)
        # A new peer, or a new neighbour in a random graph, has not yet reported its missing links. It must not revive a lost peer.
        is_new = self.schedule.redraws or (member is not None and member.state < State.TRAINING)
        if is_new and self._missing and slot != self._members.slot:
            links = tuple(j for j in links if j not in self._missing or self._missing[j].record != self._record_of(j))
        return links if member is None else links + member.extra_links

    def set_links(self, linked: set[int]) -> tuple[int, ...]:
        """Note the links of this peer, and return those that its record must list. Those of random graphs change too often for that."""
        schedule = self.schedule
        if schedule.redraws:
            extra = (linked & {*schedule.probes, *schedule.backbone, *self._lost}) | (linked - schedule.members)
        else:
            extra = linked.difference(schedule.original_links(0, self._members.slot))
        schedule.extra_links = tuple(sorted(extra)[:MAX_BROKEN_LINKS])
        return schedule.extra_links

    def lost_neighbors(self, round: int) -> set[int]:
        return self._lost.intersection(self.schedule.original_links(round, self._members.slot))

    def plan_detours(self, connected: Collection[int], linked: Collection[int], now: float) -> None:
        """Update the detours. Call this after `update`. Before the training, a neighbour counts even if no path leads to it yet."""
        members, schedule, own = self._members, self.schedule, self._members.own
        if not self._has_detours or own.has_left:
            return
        is_training = own.state >= State.TRAINING
        peers = {own.slot, *(filter(self._stays, connected) if is_training else range(members.num_slots))}
        if all(j in linked or j not in peers for j in schedule.original_links(0, own.slot)):
            schedule.detours, self._detours_at = (), math.inf
            return
        self._detours_at = min(self._detours_at, now + DETOUR_SECONDS)
        if now < self._detours_at:
            self.due_at = min(self.due_at, self._detours_at)
        else:
            schedule.detours = tuple(sum(edge) - own.slot for edge in sorted(cycle(sorted(peers))) if own.slot in edge)

    def _stays(self, slot: int) -> bool:
        return not self._members.has_left(slot)

    def update(self, connected: Collection[int], round: int, now: float, *, has_rounds: bool) -> bool:
        """Update the graph and the probes. Return whether the graph has changed.

        Args:
            connected: The other peers that are reachable.
            has_rounds: Whether rounds are common. A finished peer then stays in the graph for the rounds in which it took part.
        """
        members, schedule, own = self._members, self.schedule, self._members.own
        self.due_at = math.inf
        if own.has_left:
            if own.state is State.FINISHED:  # it needs no edges, but a path to the others for the final model
                self._note_missing(members.held.keys() - {own.slot, *connected}, now)
                self._probe(sorted({own.slot, *connected}), now)
                self.due_at = self._turn_ends_at
            return False
        finished = set(filter(members.has_left, connected))
        ahead = {j for j in finished if has_rounds and members.takes_part(j, round)}
        live = {own.slot, *connected} - finished | ahead
        if own.state < State.TRAINING and not (self.begins_incomplete or self._has_begun()):
            return schedule.follow(schedule.members | live)
        self._note_missing(schedule.members.union(members.held, self._missing) - live, now)
        self._probe(sorted(live), now, finished)
        grace = 0.0 if own.state < State.TRAINING and self.begins_incomplete else GRACE_SECONDS
        kept = {j: end for j in schedule.members - live if now < (end := self._missing[j].since + grace)}
        depends_on_round = ahead or (
            schedule.redraws and any(each.member.broken_links for each in members.held.values())
        )
        self.due_at = min(self._turn_ends_at, now + GRACE_SECONDS if depends_on_round else math.inf, *kept.values())
        in_graph = frozenset(live.union(kept))
        return schedule.follow(in_graph, *self._bridges(in_graph, live))

    def _has_begun(self) -> bool:
        return any(each.member.state is State.TRAINING for each in self._members.held.values())

    def _record_of(self, slot: int) -> tuple[int, int] | None:
        member = self._members.get(slot)
        return None if member is None else (member.process, member.version)

    def _note_missing(self, missing: Iterable[int], now: float) -> None:
        before = self._missing
        self._missing = {j: _Absence(before[j].since if j in before else now, self._record_of(j)) for j in missing}

    def _probe(self, live: Sequence[int], now: float, finished: Collection[int] = ()) -> None:
        members = self._members
        before, self._lost = self._lost, {j for j in self._missing if self._may_need_link(j) and j not in finished}
        if self._lost - before:
            self._turn = 0
        elif now >= self._turn_ends_at:
            self._turn += 1
        else:
            return  # a successful probe also lasts until its turn ends, by which time the new edges have their links
        self.schedule.probes = choose_probes(members.slot, live, self._lost, self._turn)
        self._turn_ends_at = now + PROBE_SECONDS if self._lost else math.inf

    def _may_need_link(self, slot: int) -> bool:
        member = self._members.get(slot)
        return self._members.runs(slot) and (member is None or not member.has_left or member.loop.num_ended > 0)

    def _bridges(self, in_graph: frozenset[int], live: set[int]) -> tuple[frozenset[Edge], frozenset[Edge]]:
        """Return the links outside the repaired graph that become edges, and the broken edges that they replace.

        These links are the detours, and those without which the working links would not connect all live peers.
        """
        members, schedule = self._members, self.schedule
        listed = ((i, j) for i in live & members.held.keys() for j in members.held[i].member.extra_links if j in live)
        extra = {(min(pair), max(pair)) for pair in listed if not members.is_broken(*pair)}
        if schedule.redraws or not extra:
            return frozenset(), frozenset()
        links = repaired(schedule.base, in_graph).links
        if not (spare := {(i, j) for i, j in extra if j not in links(0, i)}):
            return frozenset(), frozenset()
        original = {(i, j) for i in live for j in schedule.original_links(0, i) if i < j and j in live}
        broken = {edge for edge in original if members.is_broken(*edge)}
        ends = {end for edge in broken for end in edge} if self._has_detours else set()
        detours = {edge for edge in spare & cycle(sorted(live)) if not ends.isdisjoint(edge)}
        return bridges([*(original - broken), *(extra - spare), *detours], spare) | detours, frozenset(
            broken if detours else ()
        )
