"""Schedules: they determine which peers exchange vectors in each round, and with what weight they average them.

A schedule depends only on its options, the seed and the round. So all peers compute the same schedule, on every platform, without messages.
"""

import hashlib
import json
from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass, field
from functools import cached_property, lru_cache
from typing import TYPE_CHECKING, NamedTuple, Protocol, runtime_checkable

import numpy as np

from grapevine_topology.graph import RANDOM_TOPOLOGIES, Edge, Matrix, Topology, TopologyError, build
from grapevine_topology.matcha import MatchaPlan, Solutions, solve
from grapevine_topology.randomness import stable_seed, stable_uniform
from grapevine_topology.turns import in_turn


def metropolis_row(topology: Topology, peer: int) -> Mapping[int, float]:
    """Return the weight that a peer i gives to each neighbour j when it averages vectors: W_ij = 1 / (1 + max(d_i, d_j)). d_i is the number
    of neighbours of peer i (Xiao & Boyd 2004; Lian et al. 2017, arXiv 1705.09056). Explicit edge weights take precedence."""
    return {j: topology.weight(peer, j) for j in topology.neighbors(peer)}


def metropolis(topology: Topology) -> Matrix:
    """Return the doubly stochastic mixing matrix of a graph: from its edge weights, or else with Metropolis-Hastings weights."""
    weights = np.zeros((topology.num_peers, topology.num_peers))
    for i in range(topology.num_peers):
        for j, w in metropolis_row(topology, i).items():
            weights[i, j] = w
    np.fill_diagonal(weights, 1 - weights.sum(1))
    return weights


def spectral_gap(topology: Topology) -> float:
    """Return how fast averaging makes the peers' vectors equal, from 0 (never) to 1 (after one round): 1 - max(|lambda_2|, |lambda_n|)."""
    eigenvalues = np.linalg.eigvalsh(metropolis(topology))  # ascending; the last is 1, for the constant vector
    return 1.0 - float(max(abs(eigenvalues[0]), abs(eigenvalues[-2])))


class RoundPlan(NamedTuple):
    """The neighbours and mixing weights of one peer in one round: its row of the mixing matrix W.

    Attributes:
        round: The round, counted from 0.
        peer: The id of this peer.
        neighbors: The peers to exchange with, in either direction and in ascending order. May be empty.
        weights: The mixing weight of each neighbour, in the same order.
        self_weight: The weight of this peer's own vector. It sums to 1 with `weights`, or on a directed graph with `out_weights`.
        active_matchings: For MATCHA, the matchings that are active in this round.
        alternatives: For asynchronous algorithms, the neighbours to try in turn if the chosen one is unavailable.
        requesters: For asynchronous algorithms, the neighbours that may choose this peer at any time.
        out_weights: On a directed graph, the share that each neighbour gets from this peer: its column of W. Otherwise None.
    """

    round: int
    peer: int
    neighbors: tuple[int, ...]
    weights: tuple[float, ...]
    self_weight: float
    active_matchings: tuple[int, ...] = ()
    alternatives: tuple[int, ...] = ()
    requesters: tuple[int, ...] = ()
    out_weights: tuple[float, ...] | None = None

    @property
    def in_neighbors(self) -> dict[int, float]:
        """The peers j that send to this peer i, each with W[i, j]."""
        return {j: weight for j, weight in zip(self.neighbors, self.weights, strict=True) if weight}

    @property
    def out_neighbors(self) -> dict[int, float]:
        """The peers j to which this peer i sends, each with W[j, i]. On an undirected graph, they equal `in_neighbors`."""
        return {j: weight for j, weight in zip(self.neighbors, self.out_weights or self.weights, strict=True) if weight}

    def lazy(self) -> RoundPlan:
        """Return the plan for the lazy mixing matrix (I + W) / 2, which has no negative eigenvalues."""
        return self._replace(
            weights=tuple(each / 2 for each in self.weights),
            self_weight=(1 + self.self_weight) / 2,
            out_weights=self.out_weights and tuple(each / 2 for each in self.out_weights),
        )


@runtime_checkable
class Schedule(Protocol):
    """The mixing matrices of all rounds. `Algorithm.make_schedule` derives a schedule from the topology.

    Every peer computes the schedule on its own, so it must be deterministic. It must also be symmetric: if j is a neighbour of i in a
    round, then i is a neighbour of j with the same weight. For a time-varying or directed graph, subclass `Topology` instead.

    Example:
        An algorithm that samples matchings like MATCHA::

            from grapevine.algorithms import GossipAlgorithm, adapt_then_combine
            from grapevine.topology import MatchaSchedule

            class Sampled(GossipAlgorithm):
                uses_edge_weights = False

                @classmethod
                def make_schedule(cls, options):
                    return MatchaSchedule(options.topology, budget=0.25, seed=options.seed)

                def round(self, plan):
                    return adapt_then_combine(self, plan)
    """

    @property
    def num_peers(self) -> int: ...

    def plan(self, round: int, peer: int) -> RoundPlan:
        """Return one row of a round's mixing matrix.

        Args:
            round: The round, counted from 0.
            peer: The id of the peer.

        Returns:
            The neighbours of the peer in this round, and their weights.
        """

    def control_graph(self, round: int) -> Topology:
        """Return the graph over which peers forward control messages.

        Args:
            round: The round, counted from 0.

        Returns:
            A graph that contains the edges of all exchanges of this round.
        """

    def links(self, round: int, peer: int) -> tuple[int, ...]:
        """Return the connections that a peer must keep open.

        Args:
            round: The round, counted from 0.
            peer: The id of the peer.

        Returns:
            The ids of the peers to which it needs a connection in this round.
        """

    def digest(self) -> str:
        """Return a hash of the whole schedule, which two peers compare when they connect."""


def digest_of(*facts: object) -> str:
    """Return a hash of these values, with 64 bits in hexadecimal form. The values must be serializable as JSON."""
    return hashlib.sha256(json.dumps(facts).encode()).hexdigest()[:16]


def make_plan(round: int, peer: int, weights: Mapping[int, float], active: tuple[int, ...] = ()) -> RoundPlan:
    """Return the plan of a peer whose neighbours have these weights. Its own weight is 1 minus their sum."""
    neighbors = tuple(sorted(weights))
    values = tuple(weights[j] for j in neighbors)
    return RoundPlan(round, peer, neighbors, values, 1.0 - sum(values), active)


def partners_in(pairs: Iterable[Edge]) -> dict[int, int]:
    """Return the partner of each peer in a matching."""
    return {i: j for pair in pairs for i, j in (pair, pair[::-1])}


def metropolis_in(matchings: Collection[Mapping[int, int]], peer: int) -> dict[int, float]:
    """Return the Metropolis weights of a peer's neighbours in the union of these matchings, which map each peer to its partner."""
    partners = [matching[peer] for matching in matchings if peer in matching]
    return {j: 1 / (1 + max(len(partners), sum(j in matching for matching in matchings))) for j in partners}


class OnOneGraph:
    """The base class of schedules whose peers keep the links of `topology`, which has the edges of all rounds."""

    if TYPE_CHECKING:  # a dataclass would take the property for the default of its field

        @property
        def topology(self) -> Topology: ...

    def control_graph(self, round: int) -> Topology:
        return self.topology

    def links(self, round: int, peer: int) -> tuple[int, ...]:
        return self.topology.neighbors(peer)


@dataclass(frozen=True)
class FixedSchedule(OnOneGraph):
    """A schedule in which the peers have the same neighbours in every round, with the mixing weights of the topology."""

    topology: Topology

    @cached_property
    def _first_plans(self) -> dict[int, RoundPlan]:
        """The plans that were requested so far, by peer. A peer needs only its own, so the whole mixing matrix is never computed."""
        return {}

    @property
    def num_peers(self) -> int:
        return self.topology.num_peers

    def plan(self, round: int, peer: int) -> RoundPlan:
        first = self._first_plans.get(peer)
        if first is None:
            first = self._first_plans[peer] = make_plan(0, peer, metropolis_row(self.topology, peer))
        return RoundPlan(round, peer, first.neighbors, first.weights, first.self_weight)

    def digest(self) -> str:
        return digest_of("fixed", self.topology.digest())


class RingSchedule(FixedSchedule):
    """A schedule in which the peers form a ring, and each has connections to the two nearest peers on each side. So if a peer is lost, its
    two neighbours in the ring can become neighbours at once."""

    def links(self, round: int, peer: int) -> tuple[int, ...]:
        return tuple(sorted({(peer + step) % self.num_peers for step in (-2, -1, 1, 2)} - {peer}))


@dataclass(frozen=True)
class RandomGraphSchedule:
    """A schedule that connects the peers by a new random graph every `every` rounds, with Metropolis weights. Peers open the connections of
    the next graph while they still use the current one."""

    name: str
    num_peers: int
    every: int
    seed: int
    degree: int | None = None
    probability: float | None = None
    radius: float | None = None

    def __post_init__(self) -> None:
        if self.every < 1:
            raise TopologyError(f"--random-graph-every: {self.every} is not a number of rounds; use 1 or more")
        if self.name not in RANDOM_TOPOLOGIES:
            raise TopologyError(
                f"--random-graph-every: {self.name} is the same graph every time; use --topology {', '.join(sorted(RANDOM_TOPOLOGIES))}"
            )

    def graph(self, number: int) -> Topology:
        """Return the random graph with this number, counted from 0."""
        return _random_graph(self, number)

    def plan(self, round: int, peer: int) -> RoundPlan:
        return make_plan(round, peer, metropolis_row(self.control_graph(round), peer))

    def control_graph(self, round: int) -> Topology:
        return self.graph(round // self.every)

    def links(self, round: int, peer: int) -> tuple[int, ...]:
        number = round // self.every
        return tuple(sorted({*self.graph(number).neighbors(peer), *self.graph(number + 1).neighbors(peer)}))

    def digest(self) -> str:
        options = (self.degree, self.probability, self.radius, self.seed)
        return digest_of("random", self.name, self.num_peers, self.every, *options, self.graph(0).digest())


@lru_cache(maxsize=8)
def _random_graph(schedule: RandomGraphSchedule, number: int) -> Topology:
    return build(
        schedule.name,
        schedule.num_peers,
        seed=stable_seed(schedule.seed, "random graph", number),
        degree=schedule.degree,
        probability=schedule.probability,
        radius=schedule.radius,
    )


@dataclass(frozen=True)
class MatchaSchedule(OnOneGraph):
    """The schedule of MATCHA (matcha.py). The constructor raises TopologyError for an invalid budget.

    By default, each matching is drawn independently in each round, as in the paper. With B_j(k) = 1 if matching j is active in round k,
    and 0 otherwise, the mixing matrix is W(k) = I - alpha sum_j B_j(k) L_j.

    Attributes:
        takes_turns: If True, the matchings take turns at the same frequencies (turns.py), and a round has the Metropolis weights of its
            active edges. `--algorithm matcha` does this by default.
    """

    topology: Topology
    budget: float
    seed: int = 0
    takes_turns: bool = field(default=False, kw_only=True)

    def __post_init__(self) -> None:
        _ = self.solution

    @cached_property
    def solution(self) -> MatchaPlan:
        return solve(self.topology, self.budget)

    @cached_property
    def _partner(self) -> list[dict[int, int]]:
        return list(map(partners_in, self.solution.matchings))

    def active(self, round: int) -> tuple[int, ...]:
        """Return the indices of the matchings that are active in this round."""
        return (in_turn if self.takes_turns else drawn)(self.solution.activation_probabilities, self.seed, round)

    @property
    def num_peers(self) -> int:
        return self.topology.num_peers

    def plan(self, round: int, peer: int) -> RoundPlan:
        active = self.active(round)
        if self.takes_turns:
            return make_plan(round, peer, metropolis_in([self._partner[j] for j in active], peer), active)
        partners = [self._partner[j][peer] for j in active if peer in self._partner[j]]
        return make_plan(round, peer, dict.fromkeys(partners, self.solution.alpha), active)

    def digest(self) -> str:
        solution = self.solution
        facts = (self.topology.digest(), solution.matchings, solution.activation_probabilities)
        if self.takes_turns:
            return digest_of("matcha in turns", *facts, self.seed)
        return digest_of("matcha", *facts, solution.alpha, self.seed)


@dataclass(frozen=True)
class AlternatingSchedule:
    """Uses several schedules in turn: with R schedules, round k follows the one with the number k mod R. Connections to the neighbours in
    all of them stay open."""

    schedules: tuple[Schedule, ...]

    @property
    def num_peers(self) -> int:
        return self.schedules[0].num_peers

    def plan(self, round: int, peer: int) -> RoundPlan:
        return self.schedules[round % len(self.schedules)].plan(round, peer)

    def control_graph(self, round: int) -> Topology:
        return self.schedules[round % len(self.schedules)].control_graph(round)

    @cached_property
    def _links(self) -> dict[int, tuple[int, ...]]:
        return {}

    def links(self, round: int, peer: int) -> tuple[int, ...]:
        links = self._links.get(peer)
        if links is None:
            linked = {j for schedule in self.schedules for j in schedule.links(0, peer)}
            links = self._links[peer] = tuple(sorted(linked))
        return links

    def digest(self) -> str:
        return digest_of("alternating", [schedule.digest() for schedule in self.schedules])


def solutions(schedule: Schedule) -> Solutions:
    """Return what a schedule has computed for MATCHA, so that another process can use it (`reuse_solutions`)."""
    return {schedule.topology.digest(): schedule.solution} if isinstance(schedule, MatchaSchedule) else {}


@lru_cache(maxsize=64)  # a simulator calls this for each of its peers
def drawn(probabilities: tuple[float, ...], seed: int, round: int) -> tuple[int, ...]:
    """Return the indices of the matchings that are active in a round, if each is drawn independently."""
    return tuple(j for j, p in enumerate(probabilities) if stable_uniform(seed, "matcha", round, j) < p)


@dataclass(frozen=True)
class PairSchedule(OnOneGraph):
    """A schedule for algorithms without common rounds: after each batch, a peer averages its vector with one random neighbour.

    In its own round k, peer i chooses a random neighbour of higher id. Peers without such a neighbour choose nobody, and are only chosen by
    others. So a peer waits only for peers of higher id, and peers can never wait for each other in a circle (a deadlock).
    """

    topology: Topology
    seed: int

    @property
    def num_peers(self) -> int:
        return self.topology.num_peers

    def plan(self, round: int, peer: int) -> RoundPlan:
        return self.choose(round, peer, self.topology.neighbors(peer))

    def choose(self, round: int, peer: int, neighbors: tuple[int, ...]) -> RoundPlan:
        """Return the plan of a peer that has these neighbours."""
        lower, higher = tuple(j for j in neighbors if j < peer), [j for j in neighbors if j > peer]
        if not higher:
            return RoundPlan(round, peer, (), (), 1.0, requesters=lower)
        chosen = higher.pop(int(stable_uniform(self.seed, "pair", peer, round) * len(higher)))
        higher.sort(key=lambda j: stable_uniform(self.seed, "instead", peer, round, j))
        return RoundPlan(round, peer, (chosen,), (0.5,), 0.5, alternatives=tuple(higher), requesters=lower)

    def digest(self) -> str:
        return digest_of("pairs", self.topology.digest(), self.seed)
