"""Decomposes a graph into matchings. A matching is a set of edges that have no peer in common, so all of them can be used at the
same time.

The algorithm gives each edge a colour, so that the edges of a peer have different colours. Each colour is then one matching. The algorithm
of Misra and Gries (1992, "A constructive proof of Vizing's theorem") needs at most max degree + 1 colours. The max degree is the largest
number of neighbours of any peer.
"""

import itertools

from grapevine_topology.graph import Edge, Matching, Topology


def decompose(topology: Topology) -> tuple[Matching, ...]:
    """Return the matchings of the user's file. If there are none, decompose the graph into matchings."""
    return topology.matchings if topology.matchings is not None else misra_gries(topology)


def misra_gries(topology: Topology) -> tuple[Matching, ...]:
    """Decompose a graph into few matchings, and return them, the largest first. The result depends only on the graph.

    The function first tries to use only max degree colours, with two orders of the edges. This works for every bipartite graph (König
    1916), for every complete graph with an even number of peers, and for most others."""
    coloring = _color_with_max_degree(topology)
    if coloring is None:
        coloring = _Coloring(topology.num_peers, topology.max_degree + 1)
        for edge in topology.edges:
            coloring.add(*edge)
    by_color: dict[int, list[Edge]] = {}
    for i, j in topology.edges:
        by_color.setdefault(coloring.colors[i][j], []).append((i, j))
    ordered = sorted(by_color.values(), key=lambda edges: (-len(edges), edges))
    return tuple(map(tuple, ordered))


def _color_with_max_degree(topology: Topology) -> _Coloring | None:
    """Try to colour all edges with max degree colours. Return None if this fails. The method only swaps colours along paths."""
    last = topology.num_peers - 1

    def tournament_round(edge: Edge) -> tuple[int, Edge]:
        """Sort by the rounds of a round-robin tournament. In this order, max degree colours suffice for complete graphs of even size."""
        i, j = edge
        return ((i + j) % last if j < last else 2 * i % last), edge

    for edges in (topology.edges, sorted(topology.edges, key=tournament_round)):
        coloring = _Coloring(topology.num_peers, topology.max_degree)
        if all(coloring.add_by_swap(*edge) for edge in edges):
            return coloring
    return None


class _Coloring:
    """An edge colouring that is built one edge at a time. All edges of a peer have different colours.

    Attributes:
        colors: colors[i][j] is the colour of the edge (i, j).
        _neighbor_by_color: _neighbor_by_color[i][c] is the neighbour to which peer i has an edge of colour c.
    """

    def __init__(self, num_peers: int, num_colors: int) -> None:
        self.colors: list[dict[int, int]] = [{} for _ in range(num_peers)]
        self._neighbor_by_color: list[dict[int, int]] = [{} for _ in range(num_peers)]
        self._num_colors = num_colors

    def add(self, u: int, v: int) -> None:
        """Give the edge (u, v) a colour, by the algorithm of Misra and Gries. Other edges may get another colour for this."""
        if self._add_by_common_color(u, v):
            return
        fan = self._maximal_fan(u, v)
        c, d = self._free_colors(u)[0], self._free_colors(fan[-1])[0]
        self._invert_path(u, c, d)
        end = next(
            k for k in range(len(fan)) if d not in self._neighbor_by_color[fan[k]] and self._is_fan(u, fan[: k + 1])
        )
        self._rotate(u, fan[: end + 1])
        self._set_color(u, fan[end], d)

    def add_by_swap(self, u: int, v: int) -> bool:
        """Try to give the edge (u, v) one of the current colours, and return whether this was possible. Other edges may swap their colours
        for this.

        c is a colour that no edge of u has, and d a colour that no edge of v has. The method swaps c and d along the path from u whose
        edges have these colours (Kempe 1879). Then d is free at both ends. If every such path ends at v, the method changes nothing.
        """
        if self._add_by_common_color(u, v):
            return True
        for c in self._free_colors(u):
            for d in self._free_colors(v):
                if self._path(u, c, d)[-1] != v:
                    self._invert_path(u, c, d)
                    self._set_color(u, v, d)
                    return True
        return False

    def _add_by_common_color(self, u: int, v: int) -> bool:
        common = next((c for c in self._free_colors(u) if c not in self._neighbor_by_color[v]), None)
        if common is not None:
            self._set_color(u, v, common)
        return common is not None

    def _free_colors(self, u: int) -> list[int]:
        return [c for c in range(self._num_colors) if c not in self._neighbor_by_color[u]]

    def _maximal_fan(self, u: int, v: int) -> list[int]:
        """Return a fan of u that begins with v and can't be longer. Its colours can then be shifted from edge to edge (`_rotate`).

        A fan is a list of neighbours [f_0 = v, f_1, ...] of u. The colour of the edge (u, f_{k+1}) is free at f_k: no edge of f_k has it.
        """
        fan, remaining = [v], dict.fromkeys(self.colors[u])
        while (
            next_peer := next((w for w in remaining if self.colors[u][w] not in self._neighbor_by_color[fan[-1]]), None)
        ) is not None:
            fan.append(next_peer)
            del remaining[next_peer]
        return fan

    def _is_fan(self, u: int, fan: list[int]) -> bool:
        return all(self.colors[u][fan[k + 1]] not in self._neighbor_by_color[fan[k]] for k in range(len(fan) - 1))

    def _invert_path(self, u: int, c: int, d: int) -> None:
        """Swap the colours c and d along the longest path from u whose edges have the colours d, c, d, ... Then no edge of u has the colour
        d. Before the call, no edge of u may have the colour c."""
        path = self._path(u, c, d)
        edges = list(itertools.pairwise(path))
        colors = [self.colors[a][b] for a, b in edges]
        for a, b in edges:
            self._remove_color(a, b)
        for (a, b), color in zip(edges, colors, strict=True):
            self._set_color(a, b, c if color == d else d)

    def _path(self, u: int, c: int, d: int) -> list[int]:
        """Return the peers along the longest path from u whose edges have the colours d, c, d, ... No edge of u may have the colour c."""
        path, color = [u], d
        while (next_peer := self._neighbor_by_color[path[-1]].get(color)) is not None:
            path.append(next_peer)
            color = c if color == d else d
        return path

    def _rotate(self, u: int, fan: list[int]) -> None:
        """Give the edge (u, f_k) the colour of the edge (u, f_{k+1}), for all peers of a fan. The last edge then has no colour."""
        colors = [self.colors[u][w] for w in fan[1:]]
        for w in fan[1:]:
            self._remove_color(u, w)
        for w, color in zip(fan, colors, strict=False):
            self._set_color(u, w, color)

    def _set_color(self, u: int, v: int, color: int) -> None:
        self.colors[u][v] = self.colors[v][u] = color
        self._neighbor_by_color[u][color], self._neighbor_by_color[v][color] = v, u

    def _remove_color(self, u: int, v: int) -> None:
        color = self.colors[u].pop(v)
        del self.colors[v][u], self._neighbor_by_color[u][color], self._neighbor_by_color[v][color]
