"""Tests mixing matrices, which contain the weights with which peers average their models. Their eigenvalues must agree with formulas."""

from __future__ import annotations

import math

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from grapevine_topology import MixingMatrix, TopologyError, build, metropolis, metropolis_row


@settings(max_examples=40, deadline=None)
@given(st.sampled_from(["ring", "star", "complete", "exponential", "erdos-renyi", "geometric"]), st.integers(3, 40))
def test_metropolis_weights_are_doubly_stochastic_and_only_on_edges(name: str, n: int) -> None:
    topology = build(name, n)
    matrix = metropolis(topology)
    np.testing.assert_allclose(matrix.weights.sum(0), 1, atol=1e-9)
    np.testing.assert_allclose(matrix.weights, matrix.weights.T)
    for i in range(n):
        assert tuple(matrix.row(i)) == topology.neighbors(i)
        assert matrix.self_weight(i) + sum(matrix.row(i).values()) == pytest.approx(1)
    assert 0 < matrix.spectral_gap <= 1 + 1e-9
    assert (matrix.weights >= -1e-12).all()


@pytest.mark.parametrize(("n", "eigenvalue"), [(8, 0.804738), (16, 0.949253), (32, 0.987190)])
def test_second_eigenvalue_of_rings(n: int, eigenvalue: float) -> None:
    matrix = metropolis(build("ring", n))
    assert matrix.second_eigenvalue == pytest.approx(eigenvalue, abs=1e-6)
    assert matrix.second_eigenvalue == pytest.approx(1 / 3 + 2 / 3 * math.cos(2 * math.pi / n))


def test_complete_graph_reaches_consensus_in_one_round() -> None:
    assert metropolis(build("complete", 9)).spectral_gap == pytest.approx(1)


def test_second_eigenvalue_includes_negative_eigenvalues() -> None:
    assert MixingMatrix(np.array([[-0.5, 1.5], [1.5, -0.5]])).second_eigenvalue == pytest.approx(2)
    assert MixingMatrix(np.array([[0.0, 1.0], [1.0, 0.0]])).spectral_gap == pytest.approx(0)


@pytest.mark.parametrize(
    ("weights", "message"),
    [
        ([[0.5, 0.5], [0.4, 0.6]], "symmetric"),
        ([[0.5, 0.5 + 1e-7], [0.5 + 1e-7, 0.5]], "sum to 1"),
        ([[0.5, float("nan")], [0.5, 0.5]], "symmetric"),
        ([[0.5, 0.5]], "square"),
        ([1.0], "square"),
    ],
)
def test_invalid_mixing_matrix_is_rejected(weights: list[object], message: str) -> None:
    with pytest.raises(TopologyError, match=message):
        MixingMatrix(np.array(weights))


def test_mixing_matrix_is_a_read_only_copy() -> None:
    original = np.full((2, 2), 0.5)
    matrix = MixingMatrix(original)
    original[0, 0] = 7
    assert matrix.self_weight(0) == 0.5
    with pytest.raises(ValueError, match="read-only"):
        matrix.weights[0, 0] = 7


def test_metropolis_row_equals_the_row_of_the_matrix() -> None:
    topology = build("geometric", 30, seed=3)
    matrix = metropolis(topology)
    assert all(metropolis_row(topology, i) == matrix.row(i) for i in range(30))
