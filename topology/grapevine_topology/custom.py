"""Validate the edges that a plug-in topology returns, and convert them to a graph or a periodic schedule."""

from collections import Counter
from collections.abc import Iterable
from itertools import islice

from grapevine_topology.directed import DirectedSchedule, with_shares
from grapevine_topology.graph import Edge, Topology, TopologyError, WeightedEdge, check_mixing, edge_weights, parse_edge
from grapevine_topology.varying import PeriodicSchedule

#: The longest period of a time-varying topology. Without a limit, an endless generator would exhaust the memory.
MAX_ROUNDS = 10_000


def from_rounds(
    name: str, num_peers: int, rounds: object, *, is_directed: bool = False
) -> Topology | PeriodicSchedule | DirectedSchedule:
    """Return a static graph for one round of undirected edges, or else a schedule that repeats the rounds.

    Args:
        name: The name of the topology.
        num_peers: The number of peers.
        rounds: The result of `Topology.make_rounds`.
        is_directed: Whether the edge (i, j) leads only from i to j.

    Raises:
        TopologyError: If an edge or a mixing matrix is invalid, or the edges of all rounds together do not connect all peers.
    """
    graphs = [
        _parse_round(name, entries, is_directed=is_directed)
        for entries in islice(_iterable(name, rounds, "rounds"), MAX_ROUNDS + 1)
    ]
    if len(graphs) > MAX_ROUNDS:
        raise TopologyError(
            f"{name}: make_rounds returned more than {MAX_ROUNDS:,} rounds; return one period, which the run repeats"
        )
    if is_directed:
        return DirectedSchedule(name, num_peers, tuple(with_shares(*graph) for graph in graphs))
    if len(graphs) == 1:
        edges, weights = graphs[0]
        return Topology(name, num_peers, edges, weights=weights)
    schedule = PeriodicSchedule(name, num_peers, tuple(_weighted(*graph) for graph in graphs))
    schedule.control_graph(0)  # checks the peer ids and the connectivity
    check_mixing(name, num_peers, schedule.rounds)
    return schedule


def _iterable(name: str, value: object, content: str) -> Iterable[object]:
    if not isinstance(value, Iterable):
        raise TopologyError(f"{name}: expected a list of {content}, not {value!r}")
    return value


def _parse_round(name: str, entries: object, *, is_directed: bool) -> tuple[tuple[Edge, ...], tuple[float, ...] | None]:
    """Return the sorted edges without duplicates, and their weights if they have any."""
    parsed = [parse_edge(name, entry, is_directed=is_directed) for entry in _iterable(name, entries, "edges")]
    return tuple(sorted({edge for edge, _ in parsed})), edge_weights(name, parsed)


def _weighted(edges: tuple[Edge, ...], weights: tuple[float, ...] | None) -> tuple[WeightedEdge, ...]:
    """Attach the weights to the edges. The default is the Metropolis weights of this round's graph."""
    if weights is None:
        degree = Counter(peer for edge in edges for peer in edge)
        weights = tuple(1 / (1 + max(degree[i], degree[j])) for i, j in edges)
    return tuple((i, j, weight) for (i, j), weight in zip(edges, weights, strict=True))
