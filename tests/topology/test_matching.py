"""Tests how a graph is divided into matchings. In a matching, each peer has at most one edge. So all exchanges of a matching can run at the
same time."""

import networkx as nx
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from grapevine_topology import Matching, Topology, build, decompose, misra_gries
from grapevine_topology.matching import _Coloring


def assert_valid_matchings(topology: Topology, matchings: tuple[Matching, ...]) -> None:
    """Check that each edge is in exactly one matching, and that no peer has two edges in a matching.

    There may be at most one matching more than the largest number of neighbours of a peer."""
    assert sorted(edge for matching in matchings for edge in matching) == list(topology.edges)
    for matching in matchings:
        ends = [peer for edge in matching for peer in edge]
        assert len(ends) == len(set(ends))
    assert len(matchings) <= topology.max_degree + 1


@pytest.mark.slow
@settings(max_examples=30, deadline=None)
@given(st.integers(2, 200), st.floats(0.01, 1.0), st.integers(0, 10**6))
def test_matchings_of_random_graphs(n: int, p: float, seed: int) -> None:
    p = min(p, 3000 / n**2 + 0.02)
    graph = nx.gnp_random_graph(n, p, seed=seed)
    edges = {*graph.edges, *((i, i + 1) for i in range(n - 1))}
    topology = Topology("random", n, tuple(sorted(edges)))
    assert_valid_matchings(topology, misra_gries(topology))


@pytest.mark.slow
@settings(max_examples=60, deadline=None)
@given(st.integers(4, 9), st.data())
def test_misra_gries_on_small_dense_graphs(n: int, data: st.DataObject) -> None:
    path = [(i, i + 1) for i in range(n - 1)]
    extra_edges = data.draw(
        st.sets(st.tuples(st.integers(0, n - 1), st.integers(0, n - 1)).filter(lambda e: e[0] < e[1]))
    )
    topology = Topology("small", n, tuple(sorted({*path, *extra_edges})))
    assert_valid_matchings(topology, misra_gries(topology))
    coloring = _Coloring(n, topology.max_degree + 1)
    for edge in topology.edges:
        coloring.add(*edge)
    for i in range(n):
        assert sorted(coloring.colors[i]) == list(topology.neighbors(i))
        assert len(set(coloring.colors[i].values())) == topology.degree(i)


@pytest.mark.parametrize(
    ("name", "n", "max_matchings"),
    [
        *(("ring", 8, 2), ("ring", 9, 3), ("star", 9, 8), ("complete", 8, 7), ("complete", 9, 9), ("complete", 64, 63)),
        *(("torus", 16, 4), ("torus", 64, 4), ("exponential", 16, 7), ("ring", 2, 1)),
    ],
)
def test_number_of_matchings_of_standard_topologies(name: str, n: int, max_matchings: int) -> None:
    matchings = misra_gries(build(name, n))
    assert_valid_matchings(build(name, n), matchings)
    assert len(matchings) <= max_matchings


def test_decompose_returns_fixed_matchings() -> None:
    fixed = (((0, 1),), ((1, 2),), ((2, 3),))
    assert decompose(Topology("path", 4, ((0, 1), (1, 2), (2, 3)), fixed)) == fixed


@settings(max_examples=40, deadline=None)
@given(st.integers(1, 30), st.integers(1, 30), st.floats(0.05, 1.0), st.integers(0, 10**6))
def test_bipartite_graphs_have_max_degree_matchings(a: int, b: int, p: float, seed: int) -> None:
    graph = nx.bipartite.random_graph(a, b, p, seed=seed)
    connecting_edges = {(i, a) for i in range(a)} | {(0, a + j) for j in range(b)}
    topology = Topology("bipartite", a + b, tuple(sorted({*graph.edges, *connecting_edges})))
    matchings = misra_gries(topology)
    assert_valid_matchings(topology, matchings)
    assert len(matchings) == topology.max_degree


def test_graphs_that_need_one_more_matching() -> None:
    """Usually, a graph needs as many matchings as the largest number of neighbours of a peer. Complete graphs with an odd number of peers
    and the Petersen graph need one more. The algorithm of Misra and Gries must find exactly this number."""
    for graph in (nx.complete_graph(7), nx.petersen_graph()):
        topology = Topology("class 2", len(graph), tuple(sorted((min(e), max(e)) for e in graph.edges)))
        matchings = misra_gries(topology)
        assert_valid_matchings(topology, matchings)
        assert len(matchings) == topology.max_degree + 1
