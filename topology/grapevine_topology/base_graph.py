"""Base-(k+1) graphs: a sequence of few rounds after which all peers have the exact mean of their vectors. It exists for any number of
peers, and each peer has at most k neighbours in a round (Takezawa, Sato, Bao, Niwa, Yamada 2023, arXiv 2305.11420).

There are three constructions, and each uses the previous one:

    hyper-hypercube  For n = n_1 ... n_L with n_l <= k + 1 and the smallest possible L. In round l, groups of n_l peers average exactly
                     (algorithm 1).
    simple base      For any n = sum_l a_l (k+1)^p_l, the digits of n in base k + 1. Part l has a_l blocks of (k+1)^p_l peers. First, each
                     part averages its own vectors as a hyper-hypercube. Then one part after the other distributes its mean to all later
                     parts: each peer of a later part exchanges with one peer of each block of the distributing part. Finally, each block
                     averages its own vectors (algorithm 2).
    base             For n = p q, where q is the largest divisor of n without a prime factor above k + 1: q simple base graphs of p peers in
                     parallel, then p hyper-hypercubes of q peers, each with one peer of every simple base graph. If the simple base graph
                     of all peers needs fewer rounds, it is used instead (algorithm 3).

A round is a set of edges with weights. The rest of a peer's weight belongs to its own vector. Every matrix is symmetric and doubly
stochastic, and the product of all of them is 11'/n. As in the paper, peers that have no part in a round average in groups meanwhile. The
exact mean does not need this, but it improves training between the rounds.
"""

import itertools
from collections.abc import Iterable, Sequence
from functools import lru_cache

from grapevine_topology.graph import Edge, TopologyError, check_num_peers

#: The edges (i, j) of one round, with i < j, and their weights in the average.
Weights = dict[Edge, float]
#: For each part of algorithm 2, the peers of each of its blocks.
Groups = list[list[Sequence[int]]]


def base_graph(num_peers: int, k: int) -> list[Weights]:
    """Return the rounds of the Base-(k+1) graph. Raise TopologyError if k is invalid or there are too few peers."""
    check_num_peers("base", num_peers)
    if not 1 <= k < num_peers:
        raise TopologyError(
            f"--base-k: {k} is not between 1 and {num_peers - 1} for {num_peers} peers; it is the largest number of neighbours that a"
            " peer has in a round"
        )
    peers = range(num_peers)
    num_blocks = _smooth_part(num_peers, k)
    size = num_peers // num_blocks
    blocks = [peers[b * size : (b + 1) * size] for b in range(num_blocks)]
    rounds = _in_parallel([_simple(block, k) for block in blocks])
    rounds += _in_parallel([_hyper_hypercube(column, k) for column in zip(*blocks, strict=True)])
    single = _simple(peers, k)
    return single if len(single) < len(rounds) else rounds


def _hyper_hypercube(peers: Sequence[int], k: int) -> list[Weights]:
    """Return the rounds of algorithm 1. The number of peers must have no prime factor above k + 1."""
    rounds, stride = [], 1
    for factor in _fewest_factors(len(peers), k + 1):
        starts = [s for s in range(len(peers)) if s // stride % factor == 0]
        rounds.append(_averaging_weights([peers[s + stride * m] for m in range(factor)] for s in starts))
        stride *= factor
    return rounds


def _simple(peers: Sequence[int], k: int) -> list[Weights]:
    """Return the rounds of algorithm 2."""
    if _smooth_part(len(peers), k) == len(peers):
        return _hyper_hypercube(peers, k)
    parts = _parts(peers, k + 1)
    rounds_of_parts = [_hyper_hypercube([i for block in blocks for i in block], k) for blocks in parts]
    rounds = [_merged(part[m % len(part)] for part in rounds_of_parts if part) for m in range(len(rounds_of_parts[0]))]
    num_distributions = len(parts) - 1
    num_steps = 1 + len(_hyper_hypercube(parts[0][0], k))
    return rounds + [
        _distribute_mean(parts, rounds_of_parts, step, k)
        if step < num_distributions
        else _average_blocks(parts, rounds_of_parts, step, k)
        for step in range(num_steps)
    ]


def _parts(peers: Sequence[int], base: int) -> Groups:
    """Divide the peers into the parts of algorithm 2, and return the blocks of each part."""
    digits, rest = [], len(peers)
    while rest:
        rest, digit = divmod(rest, base)
        digits.append(digit)
    parts, start = [], 0
    for power, digit in reversed(list(enumerate(digits))):
        size = base**power
        if digit:
            parts.append([peers[start + a * size : start + (a + 1) * size] for a in range(digit)])
            start += digit * size
    return parts


def _distribute_mean(parts: Groups, rounds_of_parts: Sequence[list[Weights]], step: int, k: int) -> Weights:
    """Return the round in which the part with the number `step` distributes its mean to all later parts. Meanwhile, the other peers of this
    part average in groups, and the earlier parts average their blocks."""
    blocks = parts[step]
    size = sum(map(len, blocks))
    later_peers = [i for part in parts[step + 1 :] for block in part for i in block]
    weight = size / (size + len(later_peers)) / len(blocks)
    weights: Weights = {}
    for index, i in enumerate(later_peers):
        for block in blocks:
            j = block[-1 - index]
            weights[min(i, j), max(i, j)] = weight
    idle_peers = [i for block in blocks for i in block[: len(block) - len(later_peers)]]
    groups = _averaging_weights(idle_peers[b : b + k + 1] for b in range(0, len(idle_peers), k + 1))
    return _merged([weights, groups, _average_blocks(parts, rounds_of_parts, step, k, num_parts=step)])


def _average_blocks(
    parts: Groups, rounds_of_parts: Sequence[list[Weights]], step: int, k: int, num_parts: int | None = None
) -> Weights:
    """Return a round in which each block of the first `num_parts` parts (None: all) averages its own vectors. If the blocks of a part have
    only one peer, the whole part averages its vectors instead."""
    weights: list[Weights] = []
    for index, blocks in enumerate(parts[:num_parts]):
        step_of_part = step - min(index + 1, len(parts) - 1)
        rounds = [_hyper_hypercube(block, k) for block in blocks] if len(blocks[0]) > 1 else [rounds_of_parts[index]]
        weights += [each[step_of_part % len(each)] for each in rounds if each]
    return _merged(weights)


def _averaging_weights(groups: Iterable[Sequence[int]]) -> Weights:
    """Return the weights with which the peers of each group compute the exact mean of their vectors in one round."""
    return {(min(i, j), max(i, j)): 1.0 / len(group) for group in groups for i, j in itertools.combinations(group, 2)}


def _merged(several: Iterable[Weights]) -> Weights:
    """Combine the edges of several graphs into one round. The graphs must have no peer in common."""
    return {edge: weight for weights in several for edge, weight in weights.items()}


def _in_parallel(several: Sequence[list[Weights]]) -> list[Weights]:
    """Combine equally long sequences of rounds that have no peer in common, so that they run at the same time."""
    return [_merged(each) for each in zip(*several, strict=True)]


def _smooth_part(n: int, k: int) -> int:
    """Return the largest divisor of n whose prime factors are all at most k + 1."""
    smooth_part = 1
    for factor in range(2, min(k + 1, n) + 1):
        while n % factor == 0:
            smooth_part, n = smooth_part * factor, n // factor
    return smooth_part


@lru_cache(maxsize=4096)
def _fewest_factors(n: int, max_factor: int) -> tuple[int, ...]:
    """Return as few factors of n as possible, in ascending order. Each is at most max_factor, which no prime factor of n may exceed."""
    divisors = (factor for factor in range(min(n, max_factor), 1, -1) if n % factor == 0)
    products = ((*_fewest_factors(n // factor, max_factor), factor) for factor in divisors)
    fewest: tuple[int, ...] = min(products, key=len, default=())
    return tuple(sorted(fewest))
