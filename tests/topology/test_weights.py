"""Tests edge weights in topology files and plug-in topologies."""

import json
import math
from pathlib import Path

import numpy as np
import pytest

from grapevine_topology import FixedSchedule, Topology, TopologyError, from_file, metropolis, spectral_gap
from grapevine_topology.custom import from_rounds


def read(folder: Path, content: object) -> Topology:
    path = folder / "graph.json"
    path.write_text(json.dumps(content))
    return from_file(path)


@pytest.mark.parametrize("content", [[[2, 1, 0.25], [0, 1, 0.75]], [[[2, 1, 0.25]], [[0, 1, 0.75]]]])
def test_the_weights_of_a_file_form_the_mixing_matrix(tmp_path: Path, content: object) -> None:
    graph = read(tmp_path, content)
    assert metropolis(graph).tolist() == [[0.25, 0.75, 0], [0.75, 0, 0.25], [0, 0.25, 0.75]]
    assert FixedSchedule(graph).plan(3, 1).weights == (0.75, 0.25)


def test_relabelling_keeps_the_spectrum(tmp_path: Path) -> None:
    graph = read(tmp_path, [[0, 1, 0.1], [1, 2, 0.2], [2, 3, 0.4]])
    for seed in range(5):
        assert spectral_gap(graph.relabelled(seed)) == pytest.approx(spectral_gap(graph))


def test_different_weights_have_different_digests(tmp_path: Path) -> None:
    assert len({FixedSchedule(read(tmp_path, [[0, 1, *weight]])).digest() for weight in ([], [0.1], [0.2])}) == 3


@pytest.mark.parametrize(
    ("content", "message"),
    [
        ([[0, 1, 0.5], [1, 2]], r"\[1, 2\] has no weight"),
        ([[0, 1, 0.5], [1, 0, 0.4]], "must be symmetric"),
        ([[0, 1, 0.6], [1, 2, 0.6]], "peer 1 sum to 1.2"),
        *(([[0, 1, weight]], "weight must be in") for weight in (0, -0.1, 2, math.nan, math.inf, 10**400)),
        *(([[0, 1, weight]], "not an edge") for weight in (True, "0.5", None)),
        ([[0, 0, 0.5], [0, 1, 0.5]], "leave out self-weights"),
        ([[i, (i + 1) % 4, 0.5] for i in range(4)], "no spectral gap"),
    ],
)
def test_an_invalid_mixing_matrix_is_explained(tmp_path: Path, content: object, message: str) -> None:
    with pytest.raises(TopologyError, match=message):
        read(tmp_path, content)


def test_a_plug_in_may_return_duplicates_and_numpy_values() -> None:
    assert from_rounds("mine", 3, [np.array([[2, 1], [0, 1], [1, 0]])]) == Topology("mine", 3, ((0, 1), (1, 2)))


@pytest.mark.parametrize(
    ("rounds", "message"),
    [
        ([None], "expected a list of edges"),
        ([[(0, 1), (1, 2)]] * 10_001, "return one period"),
        ([], "disconnected"),
        ([[(0, 1)], [(0, 1)]], "disconnected"),
        ([[(0, 1)], [(1, 3)]], "peers 0 .. 2"),
        ([[(0, 1)], [(0, 1, 0.7), (1, 2, 0.7)]], "round 1: the edge weights of peer 1"),
        ([[(0, 1, 1.0)], [(1, 2, 1.0)]], "no spectral gap"),
    ],
)
def test_invalid_rounds_are_explained(rounds: object, message: str) -> None:
    with pytest.raises(TopologyError, match=message):
        from_rounds("mine", 3, rounds)
