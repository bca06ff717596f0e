"""Schedules that follow the live members of a run. With exactly the initial members, they are the original schedules.

Each peer derives its schedule from its own view of the members. With equal views, the mixing matrix is symmetric and doubly stochastic.
While views differ, it stays so if each edge gets the smaller of the weights that its two ends have planned, which may be zero.
"""

from collections.abc import Iterable, Mapping
from functools import cached_property, lru_cache

from grapevine_topology.graph import Edge, Topology
from grapevine_topology.repair import add_to_matchings, cycle, extended, repair_edges
from grapevine_topology.schedule import (
    AlternatingSchedule,
    FixedSchedule,
    MatchaSchedule,
    PairSchedule,
    RandomGraphSchedule,
    RoundPlan,
    Schedule,
    drawn,
    make_plan,
    metropolis_in,
    partners_in,
)
from grapevine_topology.turns import in_turn
from grapevine_topology.varying import EquiDynSchedule, PeriodicSchedule


class _Repaired:
    """A schedule on a repaired graph, with Metropolis weights. The control graph and the links keep their edges to missing peers."""

    def __init__(
        self, base: Schedule, members: frozenset[int], bridges: frozenset[Edge], broken: frozenset[Edge]
    ) -> None:
        self.num_peers = max(base.num_peers, max(members) + 1)
        self._base, self._members, self._bridges, self._broken = base, members, bridges, broken

    @cached_property
    def _graph(self) -> Topology:
        graph = extended(self._base.control_graph(0), self.num_peers)
        edges = repair_edges(graph, self._members).union(graph.edges, self._bridges)
        return Topology(graph.name, self.num_peers, tuple(sorted(edges)))

    def _new_edges(self) -> Iterable[Edge]:
        return filter(self._members.issuperset, set(self._graph.edges).difference(self._base.control_graph(0).edges))

    def _works(self, peer: int, neighbor: int) -> bool:
        return neighbor in self._members and (min(peer, neighbor), max(peer, neighbor)) not in self._broken

    def _partners(self, peer: int) -> tuple[int, ...]:
        return tuple(j for j in self._graph.neighbors(peer) if self._works(peer, j))

    def plan(self, round: int, peer: int) -> RoundPlan:
        partners = self._partners(peer)
        return make_plan(round, peer, {j: 1 / (1 + max(len(partners), len(self._partners(j)))) for j in partners})

    def control_graph(self, round: int) -> Topology:
        return self._graph

    def links(self, round: int, peer: int) -> tuple[int, ...]:
        original = self._base.links(round, peer) if peer < self._base.num_peers else ()
        return tuple(sorted({*original, *self._graph.neighbors(peer)}))

    def digest(self) -> str:
        return self._base.digest()


class _RepairedMatcha(_Repaired):
    """MATCHA on a repaired graph, without a new optimization, which takes O(n^3).

    New edges take free places in the matchings. Each probability moves halfway to the budget, because a matching that was hardly needed
    may now hold the graph together. With independent draws, the old alpha can be too large for the new degrees, so the round's
    Metropolis weights limit it.
    """

    _base: MatchaSchedule

    @cached_property
    def _matchings(self) -> list[dict[int, int]]:
        partners = [partners_in(filter(self._members.issuperset, each)) for each in self._base.solution.matchings]
        add_to_matchings(partners, self._new_edges())
        return partners

    @cached_property
    def _probabilities(self) -> tuple[float, ...]:
        """Those of the original matchings. A new matching has the budget."""
        return tuple((p + self._base.budget) / 2 for p in self._base.solution.activation_probabilities)

    def _active(self, round: int) -> tuple[int, ...]:
        base, new = self._base, range(len(self._probabilities), len(self._matchings))
        if not base.takes_turns:
            return drawn(self._probabilities + (base.budget,) * len(new), base.seed, round)
        # Each new matching has turns of its own. So peers whose views need different numbers of matchings agree on the common ones.
        added = (index for index in new if in_turn((base.budget,), base.seed, round + index))
        return (*in_turn(self._probabilities, base.seed, round), *added)

    def plan(self, round: int, peer: int) -> RoundPlan:
        active = self._active(round)
        weights = metropolis_in([self._matchings[index] for index in active], peer)
        if not self._base.takes_turns:
            weights = {j: min(self._base.solution.alpha, weight) for j, weight in weights.items()}
        return make_plan(round, peer, weights, active)


class _RepairedVarying(_Repaired):
    """A time-varying topology with one matching of new edges in each round. Such an edge takes half of its ends' smaller self-weight."""

    @cached_property
    def _matchings(self) -> list[dict[int, int]]:
        partners: list[dict[int, int]] = [{}]
        add_to_matchings(partners, self._new_edges())
        return partners

    def _original_weights(self, round: int, peer: int) -> dict[int, float]:
        if peer >= self._base.num_peers:
            return {}
        plan = self._base.plan(round, peer)
        return {j: weight for j, weight in zip(plan.neighbors, plan.weights, strict=True) if self._works(peer, j)}

    def plan(self, round: int, peer: int) -> RoundPlan:
        weights = self._original_weights(round, peer)
        if (j := self._matchings[round % len(self._matchings)].get(peer)) is not None:
            weights[j] = (1 - max(sum(weights.values()), sum(self._original_weights(round, j).values()))) / 2
        return make_plan(round, peer, weights)


class _RepairedPairs(_Repaired):
    _base: PairSchedule

    def plan(self, round: int, peer: int) -> RoundPlan:
        return self._base.choose(round, peer, self._partners(peer))


class _RepairedRandom(_Repaired):
    """Repairs each random graph separately."""

    _base: RandomGraphSchedule

    def _of(self, round: int) -> Schedule:
        return repaired(FixedSchedule(self._base.control_graph(round)), self._members, self._bridges)

    def plan(self, round: int, peer: int) -> RoundPlan:
        return self._of(round).plan(round, peer)

    def control_graph(self, round: int) -> Topology:
        return self._of(round).control_graph(round)

    def links(self, round: int, peer: int) -> tuple[int, ...]:
        return tuple(sorted({j for k in (round, round + self._base.every) for j in self._of(k).links(k, peer)}))


_REPAIRS: Mapping[type, type[_Repaired]] = {
    MatchaSchedule: _RepairedMatcha,
    PeriodicSchedule: _RepairedVarying,
    EquiDynSchedule: _RepairedVarying,
    PairSchedule: _RepairedPairs,
    RandomGraphSchedule: _RepairedRandom,
}


def repaired(
    base: Schedule,
    members: frozenset[int],
    bridges: frozenset[Edge] = frozenset(),
    broken: frozenset[Edge] = frozenset(),
) -> Schedule:
    """Return a built-in schedule for other members than its initial ones.

    Args:
        base: The original schedule.
        members: The ids of the live peers. They may exceed those of `base`.
        bridges: Further edges between members.
        broken: Edges that the bridges replace. The other edges of their ends get their weight.
    """
    if not bridges and len(members) == max(members) + 1 == base.num_peers:
        return base
    if isinstance(base, AlternatingSchedule):
        return AlternatingSchedule(tuple(repaired(each, members, bridges, broken) for each in base.schedules))
    return _cached_repair(base, members, bridges, broken)  # type: ignore[arg-type]  # built-in schedules are hashable


@lru_cache(maxsize=32)  # a simulator calls this for each of its peers
def _cached_repair(
    base: Schedule, members: frozenset[int], bridges: frozenset[Edge], broken: frozenset[Edge]
) -> Schedule:
    return _REPAIRS.get(type(base), _Repaired)(base, members, bridges, broken)


@lru_cache(maxsize=1)  # simulated peers share this set
def _first_members(num_peers: int) -> frozenset[int]:
    return frozenset(range(num_peers))


class HealingSchedule:
    """The schedule of one peer, which changes with its view of the members.

    Attributes:
        current: The schedule for the current members.
        redraws: Whether the links change from round to round.
        partners: The peers with which this peer exchanges in any round, as long as the members stay the same.
        probes: Lost peers to which this peer tries to connect.
        detours: This peer's neighbours in the ring of ids, while it can't connect to one of its own neighbours.
        requested: Further peers to which the algorithm of this peer needs a link.
        extra_links: The peers to which this peer has a link outside the original schedule.
        backbone: If links are redrawn and the members have changed: this peer's neighbours in a permanent ring of all members.
    """

    def __init__(self, base: Schedule, peer: int) -> None:
        self.base = self.current = base
        self.num_peers = base.num_peers
        self.redraws = isinstance(base, RandomGraphSchedule)
        self.members = _first_members(base.num_peers)
        self.probes: tuple[int, ...] = ()
        self.detours: tuple[int, ...] = ()
        self.requested: frozenset[int] = frozenset()
        self.extra_links: tuple[int, ...] = ()
        self.backbone: tuple[int, ...] = ()
        self._peer = peer
        self._bridges = self._broken = frozenset[Edge]()
        if peer not in self.members:
            self.follow(self.members | {peer})
        self.partners = self._find_partners()

    def follow(
        self, members: frozenset[int], bridges: frozenset[Edge] = frozenset(), broken: frozenset[Edge] = frozenset()
    ) -> bool:
        """Use the arguments of `repaired` from now on. The members must include this peer. Return whether this is a change."""
        if (members, bridges, broken) == (self.members, self._bridges, self._broken):
            return False
        self.members, self._bridges, self._broken = members, bridges, broken
        self.current = repaired(self.base, members, bridges, broken)
        ring = cycle(sorted(members)) if self.redraws and self.current != self.base else ()
        self.backbone = tuple(sum(edge) - self._peer for edge in ring if self._peer in edge)
        self.partners = self._find_partners()
        return True

    def _find_partners(self) -> frozenset[int]:
        return self.members if self.redraws else self.members.intersection(self.current.links(0, self._peer))

    def original_links(self, round: int, peer: int) -> tuple[int, ...]:
        """Return the links that a peer keeps, or tries to restore, in every view."""
        return self.base.links(round, peer) if peer < self.num_peers else ()

    def plan(self, round: int, peer: int) -> RoundPlan:
        plan = self.current.plan(round, peer)
        if isinstance(self.base, PairSchedule) and (self.extra_links or self.current is not self.base):
            # A peer with another view would wait for its answer until the deadline.
            linked = {*self.links(round, peer), *self.extra_links}
            return plan._replace(requesters=tuple(sorted(j for j in linked if j < peer)))
        return plan

    def control_graph(self, round: int) -> Topology:
        return self.current.control_graph(round)

    def links(self, round: int, peer: int) -> tuple[int, ...]:
        links = self.current.links(round, peer) if peer < self.current.num_peers else ()
        if peer == self._peer and (self.requested or self.probes or self.detours or self.backbone):
            return tuple(sorted({*links, *self.requested, *self.probes, *self.detours, *self.backbone}))
        return links

    def digest(self) -> str:
        return self.base.digest()
