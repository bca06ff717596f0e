"""Convert a table of numbers to a graph: an edge list, a mixing matrix or an adjacency matrix.

A table does not state its format. Without an explicit one, a table is accepted only if all its valid readings give the same edges.
"""

import math
from collections.abc import Mapping
from typing import Final

import numpy as np

from grapevine_topology.custom import from_rounds
from grapevine_topology.directed import DirectedSchedule, missing_path
from grapevine_topology.graph import TOLERANCE, Edge, Matrix, Topology, TopologyError, count_peers

EDGE_FORMATS: Final = ("edges", "directed-edges")
FORMATS: Final = (*EDGE_FORMATS, "mixing", "adjacency")
_SET_FORMAT: Final = "--topology-option format="
#: Weights that differ by less are equal, because a file may hold float32 values.
_PRECISION: Final = 1e-6
#: The largest error in a sum of weights that counts as rounding.
_MAX_ROUNDING: Final = 0.02


def is_matrix(table: Matrix) -> bool:
    """Return whether a table is a square matrix, and not an edge list."""
    # A small square table could be both, but a matrix has no entry above 1, and an edge list of three peers has one.
    return bool(table.shape[0] == table.shape[1] and not (_has_ids(table) and table[:, :2].max() > 1))


def _has_ids(table: Matrix) -> bool:
    return table.shape[1] in (2, 3) and bool((table[:, :2] == table[:, :2].round()).all())


def from_table(
    name: str, table: Matrix, format: str | None = None, *, needs_direction: bool = False
) -> Topology | DirectedSchedule:
    """Return the graph of a non-empty table. `format` is one of FORMATS. Raise TopologyError.

    With `needs_direction`, an asymmetric edge list needs a format even if it is valid only as an undirected graph.
    """
    if not (is_valid := np.isfinite(table) & (table > -TOLERANCE)).all():
        i, j = np.argwhere(~is_valid)[0]
        raise TopologyError(
            f"{name}: entry [{i}, {j}] is {table[i, j]:g}; ids and weights must be finite and at least 0"
        )
    height, width = table.shape
    is_list = format in EDGE_FORMATS if format else not is_matrix(table)
    if is_list and _has_ids(table):
        return _from_list(name, table, format, needs_direction=needs_direction)
    if not is_list and height == width:
        return _from_matrix(name, np.where(table > TOLERANCE, table, 0.0), format)
    raise TopologyError(
        f"{name}: can't read {height} rows of {width} numbers as {format or 'a graph'}; a matrix must be square, and each row of an "
        "edge list has two integer peer ids and an optional weight"
    )


def _from_list(name: str, table: Matrix, format: str | None, *, needs_direction: bool) -> Topology | DirectedSchedule:
    edges: dict[Edge, float] = {}
    for row in table.tolist():
        edge, weight = (int(row[0]), int(row[1])), row[2] if len(row) == 3 else 1.0
        if edges.setdefault(edge, weight) != weight:
            raise TopologyError(f"{name}: edge {list(edge)} has the weights {edges[edge]} and {weight}; list it once")
    num_peers = count_peers(name, edges)
    # networkx lists an undirected graph without any directed cycle, so such a file has only one valid reading.
    has_reverse = any(i != j and (j, i) in edges for i, j in edges)
    may_be_directed = needs_direction or has_reverse or not missing_path(num_peers, edges)
    if format is None and may_be_directed and not _is_symmetric(edges):
        raise TopologyError(
            f"{name}: the edges could be directed or undirected; add {_SET_FORMAT}directed-edges if the row `i j` means that only i "
            f"sends to j, or else {_SET_FORMAT}edges"
        )
    return _graph(name, num_peers, edges, is_directed=format == "directed-edges")


def _from_matrix(name: str, matrix: Matrix, format: str | None) -> Topology | DirectedSchedule:
    edges = {(i, j): float(matrix[i, j]) for i, j in np.argwhere(matrix).tolist()}
    is_directed = not _is_symmetric(edges)
    if format is None and set(edges.values()) == {1.0}:
        if is_directed:
            raise TopologyError(
                f"{name}: the direction of this adjacency matrix is ambiguous; add {_SET_FORMAT}adjacency if A[i, j] = 1 means that i "
                "sends to j, as in networkx; otherwise also transpose it"
            )
        format = "adjacency"
    if format != "adjacency":
        _check_columns(name, matrix)
        edges = {(i, i): 0.0 for i in range(len(matrix))} | {(j, i): weight for (i, j), weight in edges.items()}
    return _graph(name, len(matrix), edges, is_directed=is_directed)


def _check_columns(name: str, matrix: Matrix) -> None:
    for j, column in enumerate(matrix.T):
        if _sums_to_one(column):
            continue
        fix = f"normalize it, save more digits, or add {_SET_FORMAT}adjacency if it holds only edge weights"
        if all(map(_sums_to_one, matrix)):
            fix = "it is only row-stochastic, so transpose it if row i has the shares that peer i sends"
        raise TopologyError(f"{name}: column {j} of the mixing matrix sums to {column.sum():.6g}, not 1; {fix}")


def _sums_to_one(weights: Matrix) -> bool:
    """Return whether rounding to the decimals that the weights have explains the error of their sum, as in 3 * 0.333."""
    unit = next((10.0**-d for d in range(2, 6) if np.abs(weights.round(d) - weights).max() < TOLERANCE), _PRECISION)
    return bool(abs(weights.sum() - 1) <= min(int(np.count_nonzero(weights)) * unit / 2, _MAX_ROUNDING) + TOLERANCE)


def _is_symmetric(edges: Mapping[Edge, float]) -> bool:
    return all(abs(edges.get((j, i), math.inf) - weight) < _PRECISION for (i, j), weight in edges.items())


def _graph(name: str, num_peers: int, edges: Mapping[Edge, float], *, is_directed: bool) -> Topology | DirectedSchedule:
    """Build the graph of these edges, of which self-loops give the self-weights. If all weights are 1, it is unweighted."""
    links = {(i, j): weight for (i, j), weight in edges.items() if i != j}
    if not is_directed:
        for (i, j), weight in [*links.items()]:
            if i > j and abs(links.get((j, i), math.inf) - weight) < _PRECISION:
                del links[i, j]
    entries: list[tuple[float, ...]] = [*links]
    if set(edges.values()) != {1.0}:
        sent: list[list[float]] = [[] for _ in range(num_peers)]
        for edge, weight in links.items():
            if weight > 1 + _PRECISION:
                raise TopologyError(
                    f"{name}: edge {list(edge)} has the weight {weight:g}, but mixing weights are at most 1; normalize them, or save "
                    "the graph without weights, as networkx.write_edgelist(..., data=False) does"
                )
            for peer in edge[:1] if is_directed else edge:
                sent[peer].append(weight)
        kept = {i: weight for (i, j), weight in edges.items() if i == j}
        for peer, weight in kept.items():
            if not _sums_to_one(weights := np.array([weight, *sent[peer]])):
                raise TopologyError(
                    f"{name}: the self-weight and the outgoing weights of peer {peer} sum to {weights.sum():.6g}, not 1; normalize them"
                )
        # The self-weights absorb rounding errors, unless one of them is 0.
        total = max(map(math.fsum, sent)) if 0 in kept.values() and len(kept) == num_peers else 1.0
        entries = [(*edge, weight / total) for edge, weight in links.items()]
    graph = from_rounds(name, num_peers, [entries], is_directed=is_directed)
    assert isinstance(graph, Topology | DirectedSchedule)
    return graph
