"""Mixing matrices W [n, n]: W_ij is the weight of the vector of peer j when peer i averages its own vector with those of its neighbours."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from functools import cached_property

import numpy as np

from grapevine.topology.graph import Matrix, Topology, TopologyError


@dataclass(frozen=True, eq=False)
class MixingMatrix:
    """The weights with which n peers average their vectors, as a read-only copy. The constructor raises TopologyError unless the matrix [n,
    n] is symmetric and the sum of each row is 1."""

    weights: Matrix

    def __post_init__(self) -> None:
        weights = np.array(self.weights, dtype=np.float64)
        if weights.ndim != 2 or weights.shape[0] != weights.shape[1]:
            raise TopologyError(
                f"the mixing matrix has shape {list(weights.shape)}, but it must be square, with one row and one column per peer"
            )
        if not np.allclose(weights, weights.T, rtol=0, atol=1e-9):
            raise TopologyError("the mixing matrix is not symmetric; give both ends of each edge the same weight")
        if not np.allclose(weights.sum(1), 1, rtol=0, atol=1e-9):
            raise TopologyError(
                "the rows of the mixing matrix do not sum to 1; add the rest of each row to the diagonal"
            )
        weights.setflags(write=False)
        object.__setattr__(self, "weights", weights)

    def self_weight(self, peer: int) -> float:
        return float(self.weights[peer, peer])

    def row(self, peer: int) -> Mapping[int, float]:
        """Return the weight that a peer gives to each of its neighbours. Its own weight is left out."""
        return {int(j): float(self.weights[peer, j]) for j in np.flatnonzero(self.weights[peer]) if j != peer}

    @cached_property
    def second_eigenvalue(self) -> float:
        """max(|lambda_2|, |lambda_n|). One round of averaging multiplies the distance of the vectors from their mean by at most this."""
        eigenvalues = np.linalg.eigvalsh(self.weights)  # ascending; the last is 1, for the constant vector
        return float(max(abs(eigenvalues[0]), abs(eigenvalues[-2])))

    @property
    def spectral_gap(self) -> float:
        """How fast the peers' vectors become equal by averaging, from 0 (never) to 1 (after one round). This is 1 - second_eigenvalue."""
        return 1.0 - self.second_eigenvalue


def metropolis_row(topology: Topology, peer: int) -> Mapping[int, float]:
    """Return the weight that a peer i gives to each neighbour j when it averages vectors: W_ij = 1 / (1 + max(d_i, d_j)). d_i is the number
    of neighbours of peer i (Xiao & Boyd 2004; Lian et al. 2017, arXiv 1705.09056)."""
    degree = topology.degree(peer)
    return {j: 1.0 / (1 + max(degree, topology.degree(j))) for j in topology.neighbors(peer)}


def metropolis(topology: Topology) -> MixingMatrix:
    """Return the Metropolis-Hastings weights of all peers. They are not negative, and the sum of each row and column is 1."""
    weights = np.zeros((topology.num_peers, topology.num_peers))
    for i in range(topology.num_peers):
        for j, w in metropolis_row(topology, i).items():
            weights[i, j] = w
    np.fill_diagonal(weights, 1 - weights.sum(1))
    return MixingMatrix(weights)
