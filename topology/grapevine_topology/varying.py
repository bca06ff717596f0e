"""Topologies whose edges change from round to round. Each peer has few neighbours in a round, and other ones in the next round.

    base      Base-(k+1) graph (base_graph.py): after a few rounds, all peers have the exact mean. This works for any number of peers, with
              at most k neighbours in a round. With k = 1 and 2^t peers it is the one-peer exponential graph (Ying et al. 2021, arXiv
              2110.13363).
    equidyn   OU-EquiDyn: at most one neighbour in a round. The consensus rate is independent of the number of peers (Song et al. 2022,
              arXiv 2210.07881).

Peers forward control messages over the edges of all rounds. Connections to all neighbours in these rounds stay open.
"""

import math
from collections.abc import Mapping
from dataclasses import dataclass
from functools import cached_property, lru_cache
from typing import Protocol

from grapevine_topology.base_graph import base_graph
from grapevine_topology.graph import Matching, Topology, TopologyError, build, check_num_peers, check_size
from grapevine_topology.randomness import stable_seed, stable_uniform
from grapevine_topology.schedule import OnOneGraph, RoundPlan, Schedule, digest_of, make_plan, partners_in


class VaryingSchedule(Schedule, Protocol):
    """A schedule for a topology whose edges change from round to round."""

    @property
    def name(self) -> str: ...

    @property
    def period(self) -> int | None:
        """The number of rounds after which all peers have the exact mean, and the sequence repeats. None if they only approach it."""

    @property
    def contraction(self) -> float | None:
        """The factor by which a round shrinks the expected mean squared distance of the peers' vectors from their mean, in the worst case.
        None for schedules that reach the exact mean (`period`)."""


def build_varying(name: str, num_peers: int, *, seed: int = 0, k: int | None = None) -> VaryingSchedule:
    """Build the schedule of a time-varying topology.

    Args:
        name: One of VARYING.
        k: The value of `--base-k`. None means 1.

    Raises:
        TopologyError: If `k` or the number of peers is invalid for this topology.
    """
    if k is not None and name != "base":
        raise TopologyError(f"--base-k: {name} does not have this option; it is for --topology base")
    check_num_peers(name, num_peers)
    check_size(name, num_peers, base_k=k)
    if name == "base":
        graphs = base_graph(num_peers, 1 if k is None else k)
        rounds = tuple(tuple((i, j, w) for (i, j), w in sorted(weights.items())) for weights in graphs)
        return PeriodicSchedule(name, num_peers, rounds)
    return EquiDynSchedule(num_peers, seed)


@dataclass(frozen=True)
class PeriodicSchedule(OnOneGraph):
    """A schedule that repeats a sequence of graphs. In round k, the edges are rounds[k mod len(rounds)], as (i, j, weight)."""

    name: str
    num_peers: int
    rounds: tuple[tuple[tuple[int, int, float], ...], ...]
    contraction = None

    @property
    def period(self) -> int:
        return len(self.rounds)

    @cached_property
    def topology(self) -> Topology:
        edges = {(i, j) for weights in self.rounds for i, j, _ in weights}
        return Topology(self.name, self.num_peers, tuple(sorted(edges)))

    @cached_property
    def _plans(self) -> list[list[RoundPlan]]:
        """The plans of all peers for all rounds of the sequence. The first index is the round, the second one the peer."""
        plans = []
        for weights in self.rounds:
            rows: list[dict[int, float]] = [{} for _ in range(self.num_peers)]
            for i, j, w in weights:
                rows[i][j] = rows[j][i] = w
            plans.append([make_plan(0, peer, row) for peer, row in enumerate(rows)])
        return plans

    def plan(self, round: int, peer: int) -> RoundPlan:
        return self._plans[round % len(self.rounds)][peer]._replace(round=round)

    def digest(self) -> str:
        return digest_of("periodic", self.num_peers, self.rounds)


@dataclass(frozen=True)
class EquiDynSchedule(OnOneGraph):
    """A schedule in which each peer exchanges with at most one other peer in a round: OU-EquiDyn with eta = 1/2 (Song, Li, Jin, Shi, Yan,
    Yin, Yuan 2022, arXiv 2210.07881).

    The pairs of a round follow from two random numbers: a shift u from a fixed set, the basis, and a starting peer s. From s on, each peer
    i is paired with i + u mod n if both are still free. The mixing weight of a pair is eta (n - 1) / n. Therefore

        E ||W x - mean||^2 <= (1 - 4/3 eta (1 - eta) (1 - rho)) ||x - mean||^2

    where rho is the second eigenvalue of the mean of the basis' matrices (`basis_rho`). For a constant rho, O(log n) shifts are enough for
    any n. This class uses 2 ceil(log2 n) shifts, the best of 16 random sets. If there are not more than this, it uses all n - 1 shifts, and
    rho is 0. `contraction` is the exact factor, not this bound.
    """

    num_peers: int
    seed: int = 0
    name = "equidyn"
    period = None

    @cached_property
    def basis(self) -> tuple[int, ...]:
        """The shifts from which one is drawn for each round, in ascending order. Together, they connect all peers."""
        n = self.num_peers
        size = 2 * math.ceil(math.log2(n))
        if size >= n - 1:
            return tuple(range(1, n))
        draws = [_draw_basis(self.seed, n, size, attempt) for attempt in range(16)]
        return min(draws, key=lambda basis: round(basis_rho(n, basis), 6))

    @property
    def weight(self) -> float:
        return 0.5 * (self.num_peers - 1) / self.num_peers

    @cached_property
    def contraction(self) -> float:
        """The largest eigenvalue of E W'W without the mean: 1 - 4 w (1 - w) min_f mean_u (m_u / n) (1 - cos(2 pi f u / n)). m_u is the
        number of pairs in a round with shift u. All starting peers are equally likely, so E W'W is a circulant matrix."""
        n, w = self.num_peers, self.weight
        share = {u: len(pairs_of_shift(n, u, 0)) / n for u in self.basis}
        slowest = min(
            sum(m * (1 - math.cos(2 * math.pi * f * u / n)) for u, m in share.items()) for f in range(1, n // 2 + 1)
        )
        return 1 - 4 * w * (1 - w) * slowest / len(self.basis)

    @cached_property
    def topology(self) -> Topology:
        n = self.num_peers
        edges = {(min(i, j), max(i, j)) for i in range(n) for u in self.basis if (j := (i + u) % n) != i}
        return Topology(self.name, n, tuple(sorted(edges)))

    def plan(self, round: int, peer: int) -> RoundPlan:
        partner = _equidyn_round(self.num_peers, self.basis, self.seed, round).get(peer)
        return make_plan(round, peer, {} if partner is None else {partner: self.weight})

    def digest(self) -> str:
        return digest_of("equidyn", self.num_peers, self.basis, self.seed)


def basis_rho(n: int, basis: tuple[int, ...]) -> float:
    """Return the second eigenvalue of the mean of the shifts' matrices: 1 / n + (n - 1) / n max_f mean_u cos(2 pi f u / n).

    The matrix of a shift has (n - 1) / n on the shift, in both directions, and 1 / n on the diagonal. The result is 0 for all n - 1 shifts,
    and 1 for shifts that do not connect all peers."""
    cosines = (sum(math.cos(2 * math.pi * f * u / n) for u in basis) for f in range(1, n // 2 + 1))
    return (1 + (n - 1) * max(cosines) / len(basis)) / n


def _draw_basis(seed: int, n: int, size: int, attempt: int) -> tuple[int, ...]:
    """Return `size` different random numbers from 1 .. n - 1, in ascending order."""
    shifts = sorted(range(1, n), key=lambda u: stable_seed(seed, "equidyn basis", attempt, u))
    return tuple(sorted(shifts[:size]))


@lru_cache(maxsize=64)  # a simulator calls this for each of its peers
def _equidyn_round(n: int, basis: tuple[int, ...], seed: int, round: int) -> Mapping[int, int]:
    """Return the partner of each peer in a round."""
    u = basis[int(stable_uniform(seed, "equidyn shift", round) * len(basis))]
    return partners_in(pairs_of_shift(n, u, int(stable_uniform(seed, "equidyn start", round) * n)))


def pairs_of_shift(n: int, u: int, start: int) -> Matching:
    """Return the pairs (i, i + u mod n), chosen greedily from the peer `start` on, so that each peer has at most one partner."""
    free, pairs = [True] * n, []
    for i in (*range(start, n), *range(start)):
        j = (i + u) % n
        if free[i] and free[j]:
            free[i] = free[j] = False
            pairs.append((min(i, j), max(i, j)))
    return tuple(sorted(pairs))


@dataclass(frozen=True)
class RandomPairsSchedule(OnOneGraph):
    """A schedule in which the peers exchange vectors in random pairs, with new pairs in each round. All pairs are equally likely. With an
    odd number of peers, one has no partner."""

    num_peers: int
    seed: int = 0

    @cached_property
    def topology(self) -> Topology:
        return build("complete", self.num_peers)

    def plan(self, round: int, peer: int) -> RoundPlan:
        partner = _random_pairs(self.num_peers, self.seed, round).get(peer)
        return make_plan(round, peer, {} if partner is None else {partner: 0.5})

    def digest(self) -> str:
        return digest_of("random pairs", self.num_peers, self.seed)


@lru_cache(maxsize=64)  # a simulator calls this for each of its peers
def _random_pairs(n: int, seed: int, round: int) -> Mapping[int, int]:
    """Divide n peers into random pairs for a round, and return the partner of each peer."""
    order = sorted(range(n), key=lambda i: stable_seed(seed, "pairs", round, i))
    return partners_in(zip(order[::2], order[1::2], strict=False))
