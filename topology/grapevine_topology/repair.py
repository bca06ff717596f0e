"""Local repair of a graph whose members change. Edges between members are never removed, so a change affects only the peers near it."""

from collections import Counter
from collections.abc import Collection, Iterable, Iterator, Sequence
from typing import Final

from grapevine_topology.graph import Edge, Topology
from grapevine_topology.randomness import stable_seed

#: The maximum number of cycles around one hole.
MAX_CYCLES: Final = 3


def extended(graph: Topology, num_peers: int) -> Topology:
    """Return the graph with further peers, up to `num_peers` in total.

    A complete graph stays complete, and a star stays a star. Otherwise peer j is attached to the peers j - 1 and j // 2. So a degree grows
    by at most 3, and the diameter only logarithmically.
    """
    if num_peers <= graph.num_peers:
        return graph
    edges = set(graph.edges)
    for j in range(graph.num_peers, num_peers):
        earlier = range(j) if graph.name == "complete" else (0,) if graph.name == "star" else (j - 1, j // 2)
        edges.update((i, j) for i in earlier)
    return Topology(graph.name, num_peers, tuple(sorted(edges)))


def repair_edges(graph: Topology, members: Collection[int]) -> set[Edge]:
    """Return edges that keep the members connected without the other peers. Some of them may be in the graph already.

    A hole is a connected set of missing peers. The members next to it form a cycle, in the order of their ids. Those that lost more than
    two edges to it form further cycles in random orders, so that an expander does not degenerate into a ring. No degree more than doubles.
    """
    edges: set[Edge] = set()
    for num_lost in _holes(graph, members):
        edges |= cycle(sorted(num_lost))
        for number in range(1, MAX_CYCLES):
            order = sorted((stable_seed(number, "repair", j), j) for j in num_lost if num_lost[j] > 2 * number)
            edges |= cycle([j for _, j in order])
    return edges


def _holes(graph: Topology, members: Collection[int]) -> Iterator[Counter[int]]:
    """Yield for each hole how many edges each member has into it."""
    missing = set(range(graph.num_peers)).difference(members)
    while missing:
        hole, num_lost = [missing.pop()], Counter[int]()
        while hole:
            for j in graph.neighbors(hole.pop()):
                if j in members:
                    num_lost[j] += 1
                elif j in missing:
                    missing.remove(j)
                    hole.append(j)
        yield num_lost


def cycle(peers: Sequence[int]) -> set[Edge]:
    """Return the edges of the cycle through these peers."""
    return {(min(i, j), max(i, j)) for i, j in zip(peers, (*peers[1:], *peers[:1]), strict=True) if i != j}


def bridges(working: Iterable[Edge], spare: Iterable[Edge]) -> frozenset[Edge]:
    """Return the first spare edges that connect the components of the working edges (Kruskal's algorithm)."""
    parent: dict[int, int] = {}

    def root(peer: int) -> int:
        while (above := parent.get(peer, peer)) != peer:
            parent[peer] = parent.get(above, above)
            peer = above
        return peer

    def connects(edge: Edge) -> bool:
        i, j = map(root, edge)
        parent[i] = j
        return i != j

    for edge in working:
        connects(edge)
    return frozenset(filter(connects, sorted(spare)))


def add_to_matchings(partners: list[dict[int, int]], edges: Iterable[Edge]) -> None:
    """Put each edge into the first matching in which both ends are free, or into a new one. A matching maps each peer to its partner."""
    for i, j in sorted(edges):
        matching = next((each for each in partners if i not in each and j not in each), None)
        if matching is None:
            partners.append(matching := {})
        matching[i], matching[j] = j, i
