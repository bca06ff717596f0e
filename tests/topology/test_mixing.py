"""Tests mixing matrices, which contain the weights with which peers average their models. Their eigenvalues must agree with formulas."""

import math

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from grapevine_topology import Topology, build, metropolis, metropolis_row, spectral_gap


@settings(max_examples=40, deadline=None)
@given(st.sampled_from(["ring", "star", "complete", "exponential", "erdos-renyi", "geometric"]), st.integers(3, 40))
def test_metropolis_weights_are_doubly_stochastic_and_only_on_edges(name: str, n: int) -> None:
    topology = build(name, n)
    matrix = metropolis(topology)
    np.testing.assert_allclose(matrix.sum(0), 1, atol=1e-9)
    np.testing.assert_allclose(matrix, matrix.T)
    for i in range(n):
        row = {int(j): matrix[i, j] for j in np.flatnonzero(matrix[i]) if j != i}
        assert tuple(row) == topology.neighbors(i)
        assert row == metropolis_row(topology, i)
    assert 0 < spectral_gap(topology) <= 1 + 1e-9
    assert (matrix >= -1e-12).all()


@pytest.mark.parametrize(("n", "eigenvalue"), [(8, 0.804738), (16, 0.949253), (32, 0.987190)])
def test_second_eigenvalue_of_rings(n: int, eigenvalue: float) -> None:
    second = 1 - spectral_gap(build("ring", n))
    assert second == pytest.approx(eigenvalue, abs=1e-6)
    assert second == pytest.approx(1 / 3 + 2 / 3 * math.cos(2 * math.pi / n))


def test_complete_graph_reaches_consensus_in_one_round() -> None:
    assert spectral_gap(build("complete", 9)) == pytest.approx(1)


def test_the_spectral_gap_includes_negative_eigenvalues() -> None:
    """The eigenvalues are 1 and 1 - 2 * 0.9."""
    assert spectral_gap(Topology("pair", 2, ((0, 1),), weights=(0.9,))) == pytest.approx(0.2)
