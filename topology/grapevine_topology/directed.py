"""Directed graphs with column-stochastic mixing matrices, as push-sum needs them.

The edge (i, j, w) means that peer i sends the share w of its vector to peer j, so W[j, i] = w. A peer keeps the rest. Only vectors have a
direction: the connection of an edge carries control messages both ways.
"""

import math
from collections import Counter
from collections.abc import Collection, Sequence
from dataclasses import dataclass
from functools import cached_property

import numpy as np

from grapevine_topology.graph import TOLERANCE, Edge, Matrix, Topology, TopologyError, WeightedEdge, component
from grapevine_topology.schedule import OnOneGraph, RoundPlan, digest_of


@dataclass(frozen=True)
class DirectedSchedule(OnOneGraph):
    """A schedule that repeats a sequence of directed graphs. A static graph has one round.

    Raises:
        TopologyError: Unless each peer keeps a share in each round, and the union of the rounds is strongly connected.
    """

    name: str
    num_peers: int
    rounds: tuple[tuple[WeightedEdge, ...], ...]

    def __post_init__(self) -> None:
        self.control_graph(0)  # checks the peer ids
        if pair := missing_path(self.num_peers, {(i, j) for edges in self.rounds for i, j, _ in edges}):
            raise TopologyError(
                f"{self.name}: the directed graph is not strongly connected; add a path from peer {pair[0]} to peer {pair[1]}"
            )
        for number, edges in enumerate(self.rounds):
            where = self.name if len(self.rounds) == 1 else f"{self.name}, round {number}"
            sent = [0.0] * self.num_peers
            for i, j, weight in edges:
                if not 0 < weight < 1:
                    raise TopologyError(f"{where}: edge {i} -> {j} has the weight {weight}; it must be in (0, 1)")
                sent[i] += weight
            if (most := max(sent)) > 1 - TOLERANCE:
                raise TopologyError(
                    f"{where}: the outgoing weights of peer {sent.index(most)} sum to {most:.10g}, but each peer must keep a share; "
                    "lower them to a sum below 1"
                )

    @cached_property
    def topology(self) -> Topology:
        edges = {(min(i, j), max(i, j)) for edges in self.rounds for i, j, _ in edges}
        return Topology(self.name, self.num_peers, tuple(sorted(edges)))

    @cached_property
    def _shares(self) -> list[dict[Edge, float]]:
        return [{(i, j): weight for i, j, weight in edges} for edges in self.rounds]

    def plan(self, round: int, peer: int) -> RoundPlan:
        shares = self._shares[round % len(self.rounds)]
        neighbors = tuple(j for j in self.topology.neighbors(peer) if (j, peer) in shares or (peer, j) in shares)
        row = tuple(shares.get((j, peer), 0.0) for j in neighbors)
        column = tuple(shares.get((peer, j), 0.0) for j in neighbors)
        return RoundPlan(round, peer, neighbors, row, 1 - math.fsum(column), out_weights=column)

    def digest(self) -> str:
        return digest_of("directed", self.num_peers, self.rounds)

    def product(self) -> Matrix:
        """Return the product [n, n] of the mixing matrices of one period."""
        product = np.eye(self.num_peers)
        for edges in self.rounds:
            before = product.copy()
            for i, j, weight in edges:
                product[i] -= weight * before[i]
                product[j] += weight * before[i]
        return product


def with_shares(edges: Sequence[Edge], weights: Sequence[float] | None) -> tuple[WeightedEdge, ...]:
    """Attach the weights to directed edges. By default, a peer splits its vector equally among itself and its out-neighbours."""
    if weights is None:
        out_degree = Counter(i for i, _ in edges)
        weights = [1 / (1 + out_degree[i]) for i, _ in edges]
    return tuple((i, j, weight) for (i, j), weight in zip(edges, weights, strict=True))


def missing_path(num_peers: int, edges: Collection[Edge]) -> Edge | None:
    """Return two peers without a directed path from the first to the second, or None if the graph is strongly connected."""
    for source in (0, 1):
        successors: list[list[int]] = [[] for _ in range(num_peers)]
        for edge in edges:
            successors[edge[source]].append(edge[1 - source])
        if missing := set(range(num_peers)) - component(0, range(num_peers), successors.__getitem__):
            return (min(missing), 0) if source else (0, min(missing))
    return None
