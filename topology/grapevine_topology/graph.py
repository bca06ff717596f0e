"""Topologies: connected, undirected graphs that determine which of the peers 0 .. n-1 are neighbours.

Random graphs are the same on every platform and with every library version. They use only `random()` of Python's generator, because Python
guarantees the sequence of this method alone, and only arithmetic that IEEE 754 defines exactly."""

import hashlib
import itertools
import json
import math
import os
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass
from functools import cached_property
from pathlib import Path
from random import Random
from typing import ClassVar, Final

import numpy as np
from numpy.typing import NDArray

from grapevine_topology.randomness import stable_seed, stable_uniform
from grapevine_topology.suggestion import suggest

Edge = tuple[int, int]
WeightedEdge = tuple[int, int, float]
Matching = tuple[Edge, ...]
Matrix = NDArray[np.float64]
MAX_ATTEMPTS = 200
MAX_EDGES = 1_000_000
#: The rounding error that is accepted in a mixing matrix.
TOLERANCE: Final = 1e-9


class TopologyError(ValueError):
    """A topology or a schedule is invalid. The message says what is wrong and how to fix it."""


def check_num_peers(name: str, num_peers: int, at_least: int = 2) -> None:
    if num_peers < at_least:
        peers = "1 peer is" if num_peers == 1 else f"{num_peers} peers are"
        raise TopologyError(f"{name}: {peers} too few; this topology needs at least {at_least}")


def check_size(
    name: str,
    n: int,
    *,
    degree: int | None = None,
    probability: float | None = None,
    radius: float | None = None,
    base_k: int | None = None,
) -> None:
    """Raise TopologyError if a built-in graph of `n` peers would have more than about MAX_EDGES edges."""
    degrees = {"complete": n, "random-regular": degree, "base": base_k}
    shares = {"erdos-renyi": probability, "geometric": math.pi * min(radius or 0, 1) ** 2}
    if n * min(degrees.get(name) or n * (shares.get(name) or 0), n - 1) / 2 > MAX_EDGES:
        raise TopologyError(
            f"{name}: a graph has at most {MAX_EDGES:,} edges; use fewer than {n} peers, or a sparser --topology"
        )


@dataclass(frozen=True)
class Topology:
    """A connected, undirected communication graph, and the base class of plug-in topologies.

    For ``--topology module:Class``, subclass it and override `make_edges` or `make_rounds`. Grapevine builds the graph from the result.

    Args:
        name: The name in messages.
        num_peers: The number of peers. A single peer has no edges.
        edges: Sorted pairs ``(i, j)`` with ``i < j``.
        matchings: A decomposition of the edges into matchings for MATCHA. By default, Grapevine computes one.
        weights: The mixing weight of each edge, or None for Metropolis weights. A peer's self-weight is 1 minus its edge weights.

    Raises:
        TopologyError: If the graph is invalid or disconnected, or its mixing matrix is not doubly stochastic or has no spectral gap.

    Example:
        A path with the weight 0.4 on every edge::

            from grapevine.topology import Topology

            class Path(Topology):
                @classmethod
                def make_edges(cls, num_peers, seed):
                    return [(i, i + 1, 0.4) for i in range(num_peers - 1)]
    """

    name: str
    num_peers: int
    edges: tuple[Edge, ...]
    matchings: tuple[Matching, ...] | None = None
    weights: tuple[float, ...] | None = None

    #: Whether the edge ``(i, j)`` of a plug-in means that only i sends to j. Its weight is the share that i sends, by default an equal one.
    directed: ClassVar[bool] = False

    @classmethod
    def make_edges(cls, num_peers: int, seed: int) -> Iterable[Edge | WeightedEdge]:
        """Return the edges of a static plug-in topology. The result must be the same on every host.

        Args:
            num_peers: The number of peers. Their ids start at 0.
            seed: The value of ``--seed``. Derive all random choices from it.

        Returns:
            Edges in any order: either all ``(i, j)``, for Metropolis weights, or all ``(i, j, weight)``. Duplicates count once.

        Raises:
            TopologyError: If the topology does not exist for this number of peers.
        """
        raise TopologyError(
            f"--topology: {cls.__name__} must implement the classmethod make_edges(num_peers, seed) or make_rounds"
        )

    @classmethod
    def make_rounds(cls, num_peers: int, seed: int) -> Iterable[Iterable[Edge | WeightedEdge]]:
        """Return the edges of each round. Override this instead of `make_edges` for a time-varying plug-in topology.

        Args:
            num_peers: The number of peers. Their ids start at 0.
            seed: The value of ``--seed``. Derive all random choices from it.

        Returns:
            At most 10,000 edge lists, which the run repeats. Only their union must be connected.

        Raises:
            TopologyError: If the topology does not exist for this number of peers.
        """
        return [cls.make_edges(num_peers, seed)]

    def __post_init__(self) -> None:
        check_num_peers(self.name, self.num_peers, at_least=1)
        for i, j in self.edges:
            if not 0 <= i < j < self.num_peers:
                raise TopologyError(
                    f"{self.name}: edge [{i}, {j}] is not a pair i < j of peers 0 .. {self.num_peers - 1}"
                )
        for previous, current in itertools.pairwise(self.edges):
            if previous == current:
                raise TopologyError(f"{self.name}: edge {list(current)} is there twice; remove one of them")
            if previous > current:
                raise TopologyError(f"{self.name}: edge {list(current)} comes after {list(previous)}; sort the edges")
        self._check_connected()
        if self.matchings is not None:
            self._check_matchings(self.matchings)
        if self.weights is not None:
            if len(self.weights) != len(self.edges):
                raise TopologyError(
                    f"{self.name}: {len(self.weights)} weights for {len(self.edges)} edges; give one per edge"
                )
            check_mixing(self.name, self.num_peers, [[(i, j, weight) for (i, j), weight in self._weight_of.items()]])

    @cached_property
    def _weight_of(self) -> dict[Edge, float]:
        return {} if self.weights is None else dict(zip(self.edges, self.weights, strict=True))

    def weight(self, i: int, j: int) -> float:
        """Return the mixing weight of the edge between two neighbours: the given one, or else the Metropolis weight."""
        if self.weights is None:
            return 1.0 / (1 + max(self.degree(i), self.degree(j)))
        return self._weight_of[_sorted(i, j)]

    def _check_connected(self) -> None:
        if len(self.edges) < self.num_peers - 1:  # before any allocation of size n, because ids may be huge
            raise TopologyError(
                f"{self.name}: the graph is disconnected, {len(self.edges)} edges can't connect {self.num_peers} peers; number the"
                " peers from 0 without gaps and add edges between the parts"
            )
        reached = component(0, range(self.num_peers), self.neighbors)
        if num_unreachable := self.num_peers - len(reached):
            unreachable = next(peer for peer in range(self.num_peers) if peer not in reached)
            raise TopologyError(
                f"{self.name}: the graph is disconnected, {num_unreachable} of {self.num_peers} peers (peer {unreachable} among them)"
                " can't be reached from peer 0; add an edge between the parts"
            )

    def _check_matchings(self, matchings: tuple[Matching, ...]) -> None:
        for index, matching in enumerate(matchings):
            if not matching:
                raise TopologyError(f"{self.name}: matching {index} is empty; remove it")
            seen: set[int] = set()
            for edge in matching:
                if repeated := seen.intersection(edge):
                    raise TopologyError(
                        f"{self.name}: matching {index} has peer {min(repeated)} twice; a matching is a set of disjoint edges"
                    )
                seen.update(edge)
        if sorted(itertools.chain.from_iterable(matchings)) != list(self.edges):
            raise TopologyError(
                f"{self.name}: the matchings do not have exactly the graph's edges; put each edge into one matching"
            )

    @cached_property
    def _neighbors(self) -> tuple[tuple[int, ...], ...]:
        return tuple(tuple(sorted(row)) for row in _adjacency(self.num_peers, self.edges))

    def neighbors(self, peer: int) -> tuple[int, ...]:
        """Return the neighbours of a peer, in ascending order."""
        return self._neighbors[peer]

    def degree(self, peer: int) -> int:
        return len(self._neighbors[peer])

    @property
    def max_degree(self) -> int:
        return max(map(len, self._neighbors))

    def laplacian(self) -> Matrix:
        """Return the Laplacian matrix [n, n]: the numbers of neighbours on the diagonal, minus the adjacency matrix."""
        return laplacian(self.num_peers, self.edges)

    def relabelled(self, seed: int) -> Topology:
        """Return the same graph and matchings, but with the peers at other, random places in it."""
        ids = sorted(range(self.num_peers), key=lambda peer: stable_uniform(seed, "relabelled", peer))

        def moved(edges: Iterable[Edge]) -> tuple[Edge, ...]:
            return tuple(sorted(_sorted(ids[i], ids[j]) for i, j in edges))

        matchings = None if self.matchings is None else tuple(map(moved, self.matchings))
        weights = edge_weights(self.name, [(_sorted(ids[i], ids[j]), w) for (i, j), w in self._weight_of.items()])
        return Topology(self.name, self.num_peers, moved(self.edges), matchings, weights)

    def digest(self) -> str:
        """Return a hash of the graph, including its matchings and weights."""
        facts: list[object] = [self.num_peers, self.edges, self.matchings]
        if self.weights is not None:
            facts.append(self.weights)
        return hashlib.sha256(json.dumps(facts).encode()).hexdigest()[:16]


def _adjacency(num_peers: int, edges: Iterable[Edge]) -> list[list[int]]:
    lists: list[list[int]] = [[] for _ in range(num_peers)]
    for i, j in edges:
        lists[i].append(j)
        lists[j].append(i)
    return lists


def component(peer: int, peers: Collection[int], neighbors: Callable[[int], Iterable[int]]) -> set[int]:
    """Return the connected component of `peer` in the subgraph of `peers`."""
    reached, found = {peer}, [peer]
    while found and len(reached) < len(peers):
        new = {j for j in neighbors(found.pop()) if j in peers} - reached
        reached |= new
        found += new
    return reached


def laplacian(num_peers: int, edges: Iterable[Edge]) -> Matrix:
    matrix = np.zeros((num_peers, num_peers))
    for i, j in edges:
        matrix[i, j] -= 1
        matrix[j, i] -= 1
        matrix[i, i] += 1
        matrix[j, j] += 1
    return matrix


@dataclass(frozen=True)
class RandomOptions:
    """The options of random graphs. None: a default with which the graph is very likely connected."""

    seed: int = 0
    degree: int | None = None
    probability: float | None = None
    radius: float | None = None


Constructor = Callable[[int, RandomOptions], Iterable[Edge]]


def _ring(n: int, _: RandomOptions) -> Iterable[Edge]:
    return {_sorted(i, (i + 1) % n) for i in range(n)}


def _torus(n: int, _: RandomOptions) -> Iterable[Edge]:
    """Return the edges of a grid of a x b peers that is closed in both directions. a is the divisor of n that is nearest to sqrt(n), but
    not above it."""
    rows = max((a for a in range(2, math.isqrt(n) + 1) if n % a == 0), default=0)
    if rows == 0:
        raise TopologyError(
            f"torus: {n} peers do not fill a grid of at least 2 x 2; use another number, for example {4 * max(1, round(n / 4))},"
            " or --topology ring"
        )
    columns = n // rows
    edges = set()
    for r in range(rows):
        for c in range(columns):
            edges.add(_sorted(r * columns + c, r * columns + (c + 1) % columns))
            edges.add(_sorted(r * columns + c, (r + 1) % rows * columns + c))
    return edges


def _complete(n: int, _: RandomOptions) -> Iterable[Edge]:
    return itertools.combinations(range(n), 2)


def _star(n: int, _: RandomOptions) -> Iterable[Edge]:
    return ((0, j) for j in range(1, n))


def star(topology: Topology, center: int, algorithm: str) -> Topology:
    """Return the star graph around `center`, the parameter server of `algorithm`.

    Raises:
        TopologyError: If `center` is not a peer, or the user's `topology` is neither named "star" nor has the edges of this star.
    """
    n = topology.num_peers
    if not 0 <= center < n:
        raise TopologyError(f"--head: there is no peer {center} among {n}; ids go from 0 to {n - 1}")
    expected = Topology("star", n, tuple(sorted(_sorted(center, j) for j in range(n) if j != center)))
    if topology.name != "star" and topology.edges != expected.edges:
        raise TopologyError(
            f"{algorithm} has a parameter server, peer {center}, and workers exchange vectors only with it: use --topology star, "
            f"not {topology.name}"
        )
    return expected


def _exponential(n: int, _: RandomOptions) -> Iterable[Edge]:
    """Return the edges of a graph in which each peer i is connected with the peers i + 1, i + 2, i + 4, i + 8, ... mod n (Ying et al. 2021,
    arXiv 2110.13363)."""
    hops = [2**t for t in range(max(1, math.ceil(math.log2(n))))]
    return {_sorted(i, (i + hop) % n) for i in range(n) for hop in hops if hop % n}


def _random_regular(n: int, options: RandomOptions) -> Iterable[Edge]:
    degree = options.degree
    if degree is None:
        degree = min(4, n - 1)
        degree -= (n * degree) % 2
    if not 1 <= degree < n:
        raise TopologyError(f"random-regular: --degree {degree} must be between 1 and {n - 1} for {n} peers")
    if n * degree % 2:
        raise TopologyError(
            f"random-regular: {n} peers can't all have degree {degree}, because the product is odd; use --degree {degree + 1}"
        )
    if degree == 1 and n > 2:
        raise TopologyError(
            f"random-regular: with --degree 1 the graph of {n} peers is never connected; use at least 2"
        )
    return _draw_connected(n, options.seed, lambda draw: _pair_open_ends(n, degree, draw), "raise --degree")


def _pair_open_ends(num_peers: int, degree: int, draw: Random) -> set[Edge] | None:
    """Return the edges of a random graph in which every peer has `degree` neighbours, or None if this attempt failed.

    All such graphs are almost equally likely. Each peer has as many open ends as its degree, and the function pairs open ends at random. If
    a pair would connect a peer with itself or repeat an edge, its two ends are paired again (Steger & Wormald 1999).
    """
    edges: set[Edge] = set()
    open_ends = [peer for peer in range(num_peers) for _ in range(degree)]
    while open_ends:
        for last in range(len(open_ends) - 1, 0, -1):  # the shuffle of Fisher & Yates
            other = int(draw.random() * (last + 1))
            open_ends[last], open_ends[other] = open_ends[other], open_ends[last]
        conflicting: list[int] = []
        for i, j in zip(open_ends[::2], open_ends[1::2], strict=True):
            edge = _sorted(i, j)
            if i == j or edge in edges:
                conflicting += edge
            else:
                edges.add(edge)
        if len(conflicting) == len(open_ends) and edges.issuperset(itertools.combinations(sorted(set(conflicting)), 2)):
            return None  # no other edge is possible
        open_ends = conflicting
    return edges


def _erdos_renyi(n: int, options: RandomOptions) -> Iterable[Edge]:
    """Connect each pair of peers with the same probability (Gilbert 1959). The default is 2 ln(n) / n, twice the threshold above which such
    graphs are usually connected."""
    p = options.probability if options.probability is not None else min(1.0, 2 * math.log(n) / n)
    if not 0 < p <= 1:
        raise TopologyError(f"erdos-renyi: --probability {p:g} is outside (0, 1]; 1 is the complete graph")

    def edges(draw: Random) -> set[Edge]:
        return {edge for edge in _complete(n, options) if draw.random() < p}

    return _draw_connected(n, options.seed, edges, "raise --probability")


def _geometric(n: int, options: RandomOptions) -> Iterable[Edge]:
    """Give each peer a random point in the unit square, and connect two peers if their distance is at most the radius (Gilbert 1961). The
    default is above the threshold from which on such graphs are usually connected."""
    radius = options.radius if options.radius is not None else math.sqrt(2 * math.log(n) / (math.pi * n)) + 0.05
    if not radius > 0:
        raise TopologyError(f"geometric: --radius {radius:g} must be above 0; from 1.42 on it is the complete graph")

    def edges(draw: Random) -> set[Edge]:
        points = [(draw.random(), draw.random()) for _ in range(n)]
        offsets = (((i, j), points[j][0] - points[i][0], points[j][1] - points[i][1]) for i, j in _complete(n, options))
        return {edge for edge, x, y in offsets if x * x + y * y <= radius * radius}

    return _draw_connected(n, options.seed, edges, "raise --radius")


def _draw_connected(n: int, seed: int, draw: Callable[[Random], set[Edge] | None], hint: str) -> Iterable[Edge]:
    """Draw random graphs until one is connected, and return its edges.

    Args:
        hint: The advice in the error message if all attempts fail.
    """
    for attempt in range(MAX_ATTEMPTS):
        edges = draw(Random(stable_seed(seed, "graph", attempt)))
        if edges is not None and len(component(0, range(n), _adjacency(n, edges).__getitem__)) == n:
            return edges
    raise TopologyError(f"none of {MAX_ATTEMPTS} random graphs of {n} peers was connected; {hint}")


def _sorted(i: int, j: int) -> Edge:
    return (i, j) if i < j else (j, i)


TOPOLOGIES: Mapping[str, Constructor] = {
    "ring": _ring,
    "torus": _torus,
    "complete": _complete,
    "star": _star,
    "exponential": _exponential,
    "random-regular": _random_regular,
    "erdos-renyi": _erdos_renyi,
    "geometric": _geometric,
}
RANDOM_TOPOLOGIES = frozenset({"random-regular", "erdos-renyi", "geometric"})
#: The other possible values of `--topology`. The edges of these topologies change from round to round (varying.py).
VARYING: Final = ("base", "equidyn")


def build(
    name: str,
    num_peers: int | None,
    *,
    seed: int = 0,
    degree: int | None = None,
    probability: float | None = None,
    radius: float | None = None,
) -> Topology:
    """Build a static topology by name, or read one from a JSON file.

    Args:
        name: The name of a built-in topology, or the path of a file.
        num_peers: The number of peers. It may be None only for a file.

    Raises:
        TopologyError: If the name is unknown, or the options or the file are invalid.
    """
    if name in TOPOLOGIES:
        if num_peers is None:
            raise TopologyError(f"{name}: the number of peers is missing; set it with --peers")
        if num_peers < 2:
            return Topology(name, num_peers, ())
        check_size(name, num_peers, degree=degree, probability=probability, radius=radius)
        options = RandomOptions(seed, degree, probability, radius)
        return Topology(name, num_peers, tuple(sorted(TOPOLOGIES[name](num_peers, options))))
    if (
        name.endswith((".json", ".txt", ".csv", ".npy", ".edgelist"))
        or "/" in name
        or os.sep in name
        or Path(name).is_file()
    ):
        return from_file(Path(name), num_peers)
    hint = suggest(name, (*TOPOLOGIES, *VARYING))
    raise TopologyError(f"--topology: unknown topology {name!r}; {hint} (or give an existing file, or module:Class)")


def from_file(path: Path, num_peers: int | None = None) -> Topology:
    """Read a topology from a JSON file.

    Args:
        path: A file with a list of edges, or a list of matchings, which are lists of edges. An edge is [i, j] or [i, j, weight].
        num_peers: The expected number of peers, or None for any number.

    Raises:
        TopologyError: If the file, its graph or its mixing matrix is invalid.
    """
    try:
        content = json.loads(path.read_bytes())  # finds out the encoding, also with a byte-order mark
    except OSError as error:
        raise TopologyError(f"{path}: {error.strerror}; give a file with edges or a mixing matrix") from None
    except (ValueError, RecursionError) as error:
        raise TopologyError(f"{path}: not valid JSON: {error}; give a list of edges [i, j]") from None
    if not isinstance(content, list) or not content:
        raise TopologyError(f"{path}: expected a JSON list of edges [i, j], or a list of such lists")
    has_matchings = all(map(_is_list_of_edges, content))
    parsed = [[parse_edge(str(path), entry) for entry in group] for group in (content if has_matchings else [content])]
    weights = edge_weights(str(path), list(itertools.chain.from_iterable(parsed)))
    groups = [[edge for edge, _ in group] for group in parsed]
    edges = sorted(itertools.chain.from_iterable(groups))
    num_found = count_peers(str(path), edges)
    if num_peers is not None and num_peers != num_found:
        raise TopologyError(f"{path}: the file has {num_found} peers, not {num_peers}; use --peers {num_found}")
    matchings = tuple(tuple(sorted(group)) for group in groups) if has_matchings else None
    return Topology(path.stem, num_found, tuple(edges), matchings, weights)


def count_peers(source: str, edges: Iterable[Edge]) -> int:
    """Return the number of peers in these edges. Raise TopologyError unless their ids count from 0 without gaps."""
    ids = sorted(set(itertools.chain.from_iterable(edges)))
    missing = next((expected for expected, found in enumerate(ids) if expected != found), None)
    if missing is not None:
        raise TopologyError(
            f"{source}: the {len(ids)} peers must have the numbers 0 to {len(ids) - 1}, but no edge has peer {missing}"
        )
    return len(ids)


def _is_list_of_edges(entry: object) -> bool:
    return isinstance(entry, list) and all(isinstance(edge, list) for edge in entry)


def parse_edge(source: str, entry: object, *, is_directed: bool = False) -> tuple[Edge, float | None]:
    """Return the pair, sorted if it is undirected, and the weight of an entry [i, j] or [i, j, weight]. Raise TopologyError."""
    if isinstance(entry, list | tuple | np.ndarray):
        entry = [value.item() if isinstance(value, np.generic) else value for value in entry]
    advice = "write the numbers of two different peers, as in [0, 1], or with a weight, as in [0, 1, 0.25]"
    if isinstance(entry, list) and not any(isinstance(value, bool) for value in entry):
        match entry:
            case [int(i), int(j)] if i != j and min(i, j) >= 0:
                return (i, j) if is_directed else _sorted(i, j), None
            case [int(i), int(j), int() | float() as weight] if min(i, j) >= 0:
                if i != j:
                    return (i, j) if is_directed else _sorted(i, j), weight
                advice = "leave out self-weights, because each peer gets 1 minus the sum of its edge weights"
    text = json.dumps(entry, default=repr)
    shown = text if len(text) <= 40 else f"{text[:37]}..."
    raise TopologyError(f"{source}: {shown} is not an edge [i, j]; {advice}")


def edge_weights(source: str, entries: Sequence[tuple[Edge, float | None]]) -> tuple[float, ...] | None:
    """Return the weights of parsed edges in sorted order of the edges, or None if no edge has one. Raise TopologyError."""
    if all(weight is None for _, weight in entries):
        return None
    weights: dict[Edge, float] = {}
    for edge, weight in entries:
        if weight is None:
            raise TopologyError(f"{source}: edge {list(edge)} has no weight; give a weight to all edges or to none")
        if edge in weights and weights[edge] != weight:
            raise TopologyError(
                f"{source}: edge {list(edge)} has the weights {weights[edge]} and {weight}, so list it once; "
                "the mixing matrix of an undirected graph must be symmetric"
            )
        weights[edge] = weight
    return tuple(weights[edge] for edge in sorted(weights))


def check_mixing(name: str, num_peers: int, rounds: Sequence[Sequence[WeightedEdge]]) -> None:
    """Raise TopologyError unless each round has a doubly stochastic mixing matrix, and repeating the rounds leads to consensus.

    The edges of all rounds together must connect all peers."""
    has_zero_self_weight = False
    for number, edges in enumerate(rounds):
        where = name if len(rounds) == 1 else f"{name}, round {number}"
        totals = [0.0] * num_peers
        for i, j, weight in edges:
            if not 0 < weight <= 1:
                raise TopologyError(
                    f"{where}: edge [{i}, {j}] has the weight {weight}; a mixing weight must be in (0, 1]"
                )
            totals[i] += weight
            totals[j] += weight
        largest = max(totals)
        if largest > 1 + TOLERANCE:
            raise TopologyError(
                f"{where}: the edge weights of peer {totals.index(largest)} sum to {largest:.10g}, so the mixing matrix is not doubly "
                "stochastic; lower them to a sum of at most 1"
            )
        has_zero_self_weight |= largest > 1 - TOLERANCE
    # With a positive diagonal, connectivity already implies consensus.
    if has_zero_self_weight and np.abs(np.linalg.eigvals(consensus_error(num_peers, rounds))).max() > 1 - TOLERANCE:
        raise TopologyError(
            f"{name}: the mixing matrix has no spectral gap, so the models would oscillate and never reach consensus; lower the edge "
            "weights of each peer to a sum below 1"
        )


def consensus_error(num_peers: int, rounds: Sequence[Sequence[WeightedEdge]]) -> Matrix:
    """Return the product of the mixing matrices of these rounds minus the exact averaging matrix [n, n]."""
    error: Matrix = np.eye(num_peers) - 1 / num_peers
    for edges in rounds:
        before = error.copy()
        for i, j, weight in edges:
            flow = weight * (before[j] - before[i])
            error[i] += flow
            error[j] -= flow
    return error
