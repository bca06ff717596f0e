"""Tests topology files that numpy and networkx write, and the errors for ambiguous or invalid ones."""

import json
from functools import partial
from pathlib import Path
from typing import Any

import networkx as nx
import numpy as np
import pytest

from grapevine.assembly.parts import BAD_INPUT, make_schedule
from grapevine.options.config import validated
from grapevine.options.methods import METHODS
from grapevine.options.topology_file import static_graph
from grapevine_topology import Topology, metropolis
from grapevine_topology.graph import Matrix

PATH = np.array([[2, 1, 0], [1, 1, 1], [0, 1, 2]]) / 3
PUSH = np.array([[2, 0, 3], [2, 3, 0], [2, 3, 3]]) / 6
EDGE_WRITERS: list[Any] = [
    nx.write_edgelist,
    nx.write_weighted_edgelist,
    partial(nx.write_edgelist, delimiter=","),
    partial(nx.write_weighted_edgelist, delimiter="\t"),
]


@pytest.fixture
def file(tmp_path: Path) -> Path:
    return tmp_path / "graph"


def mixing(file: Path, format: str = "") -> Matrix:
    graph = static_graph(validated({"topology": str(file), "topology_options": format and f"format={format}"}), None)
    return metropolis(graph) if isinstance(graph, Topology) else graph.product()


@pytest.mark.parametrize("matrix", [PATH, PUSH, np.full((2, 2), 0.5), (1 - np.eye(4)) / 3, np.full((7, 7), 1 / 7)])
def test_matrices_of_numpy(file: Path, matrix: Matrix) -> None:
    for array in (matrix, np.asfortranarray(matrix, np.float32)):
        np.save(file, array)
        np.testing.assert_allclose(mixing(file.with_suffix(".npy")), matrix, atol=1e-6)
        file.write_text(json.dumps(array.tolist()))
        np.testing.assert_allclose(mixing(file), matrix, atol=1e-6)
        for fmt, delimiter, error in (("%.18e", " ", 1e-6), ("%g", ",", 1e-5), ("%8.3f", "\t", 2e-3)):
            np.savetxt(file, array, fmt, delimiter, header="W")
            np.testing.assert_allclose(mixing(file), matrix, atol=error)


@pytest.mark.parametrize("write", EDGE_WRITERS)
def test_weighted_edges_of_networkx(file: Path, write: Any) -> None:
    edges: Any = [(2, 1, {"weight": np.float64(0.25), "note": "a, {b} # c"}), (1, 0, {"weight": 0.5})]
    write(nx.from_edgelist(edges), file)
    assert mixing(file)[1].tolist() == [0.5, 0.25, 0.25]
    write(nx.from_numpy_array(PATH), file)
    np.testing.assert_allclose(mixing(file), PATH)
    write(nx.from_numpy_array(PUSH.T, create_using=nx.DiGraph), file)
    np.testing.assert_allclose(mixing(file, "directed-edges"), PUSH)
    with pytest.raises(BAD_INPUT, match="could be directed or undirected"):
        mixing(file)


@pytest.mark.slow
def test_no_small_undirected_graph_is_ambiguous(file: Path) -> None:
    for graph in filter(nx.is_connected, map(nx.graph_atlas, range(3, 53))):
        expected = metropolis(Topology("", len(graph), tuple(sorted(graph.edges))))
        adjacency = nx.to_numpy_array(graph)
        for form in (nx.from_edgelist([*graph.edges][::-1]), graph.to_directed(), nx.from_numpy_array(adjacency)):
            for data in (True, False):
                nx.write_edgelist(form, file, data=data)
                assert np.array_equal(mixing(file), expected)
        for array in (adjacency, np.array(graph.edges)):
            np.savetxt(file, array)
            assert np.array_equal(mixing(file), expected)


@pytest.mark.parametrize(
    ("text", "format"),
    [
        (",0,1,2\n0,.333,0,.5\n1,.333,.5,0\n2,.333,.5,.5", ""),
        ("Weights\n;c;a;b\na;0,5;0,333;0\nb;0;0,333;0,5\nc;0,5;0,333;0,5", ""),
        ("peer,a,b,c,note\na,.333,0,.5,x\nb,.333,.5,0,y\nc,.333,.5,.5,z", ""),
        (",target,source\n0,1,0\n1,2,0\n2,2,1\n3,0,2", "directed-edges"),
        ("0 1  # uplink\r\n0 2\r\n1 2\r\n2 0", "directed-edges"),
        ("[[0, 1], [0, 2], [1, 2], [2, 0]]", "directed-edges"),
        ("0 1 1\n0 0 1\n1 0 0", "adjacency"),
        ("3\n0 1\n0 2\n1 2\n2 0", "directed-edges"),
    ],
)
def test_labels_and_explicit_formats(file: Path, text: str, format: str) -> None:
    for encoding in ("utf-8", "utf-8-sig"):
        file.write_text(text, encoding)
        np.testing.assert_allclose(mixing(file, format), PUSH, atol=1e-3)


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("0 1\n1 2\n2 0", "format=directed-edges"),
        ("0 1 0\n0 0 1\n1 0 0", "direction of this adjacency matrix"),
        (".5 .5\n.2 .8", "only row-stochastic"),
        (".5 .4\n.4 .5", "sums to 0.9"),
        ("1.5 -.5\n-.5 1.5", "at least 0"),
        (".5 nan\n.5 .5", "must be finite"),
        ("1 .5\n0 .5", "not strongly connected"),
        ("1 0\n0 1", "disconnected"),
        ("0 0 .1\n0 1 .2\n1 2 .2", "peer 0 sum to 0.3"),
        ("0 1 .1\n0 1 .2", "list it once"),
        ("0 1 {'weight': 4}\n1 2 {'weight': 5}", "data=False"),
        ("4\n0 1\n1 2", "line 1 has 1"),
        ("1 2\n2 3", "no edge has peer 0"),
        ("0 1 {}\n1 2 {'weight': 0.5}", "line 2: 3 numbers"),
        ("0 1 {'weight': 1/4}", "line 1: expected a weight"),
        ("a b\nb c", "found no numbers"),
        ("source,target,latency\n0,1,.1", "unexpected column 'latency'"),
        ("\0\1\2", "not a text file"),
        pytest.param(f"0,1\n1,{'x' * 200_000}", "line 2 has a cell of more than", id="long cell"),
    ],
)
def test_an_ambiguous_or_invalid_file_is_explained(file: Path, text: str, message: str) -> None:
    file.write_text(text)
    with pytest.raises(BAD_INPUT, match=message):
        mixing(file)


@pytest.mark.parametrize("array", [PATH.astype(object), PATH.astype(complex), PATH[None]])
def test_only_plain_matrices_are_loaded(file: Path, array: Matrix) -> None:
    np.save(file, array)
    with pytest.raises(BAD_INPUT, match=r"expected a .* array"):
        mixing(file.with_suffix(".npy"))


@pytest.mark.parametrize("algorithm", METHODS)
def test_built_in_algorithms_refuse_a_directed_graph(file: Path, algorithm: str) -> None:
    np.savetxt(file, PUSH)
    with pytest.raises(BAD_INPUT, match=f"is directed, but {algorithm} needs symmetric mixing"):
        make_schedule(validated({"algorithm": algorithm, "topology": str(file), "peers": 3}))


@pytest.mark.parametrize("text", ["0 1\n1 2", "[[0, 1], [1, 2], [2, 0]]"])
def test_gradient_push_does_not_guess_that_edges_are_undirected(file: Path, text: str) -> None:
    file.write_text(text)
    options = {"algorithm": "examples.gradient_push:GradientPush", "topology": str(file), "peers": 3}
    with pytest.raises(BAD_INPUT, match="could be directed or undirected"):
        make_schedule(validated(options))
    make_schedule(validated(options | {"topology_options": "format=edges"}))
    make_schedule(validated(options | {"algorithm": "dpsgd"}))


def test_a_missing_file_is_not_taken_for_a_misspelled_topology() -> None:
    with pytest.raises(BAD_INPUT, match="No such file"):
        mixing(Path("missing.txt"))
