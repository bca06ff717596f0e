"""The largest gain with which drift correction is stable on a schedule.

With drift correction, each peer adds a vector m to its steps, and m accumulates what the mixing changes. With the mixing matrix W of a
round, the models x of all peers follow this recursion if their gradients are equal:

    y = x + m,    m <- DECAY * m + gain * (W - I) y,    x <- W y

On a fixed graph, it converges if gain < (1 + DECAY) (1 + lambda) / (1 - lambda) for each eigenvalue lambda of W. A time-varying graph has
no such formula, because m can resonate with its period. There, `stable_gain` runs the recursion with the matrices of the first rounds.
"""

from collections.abc import Collection, Sequence
from functools import lru_cache
from typing import Final, NamedTuple

import numpy as np
from numpy.typing import NDArray

from grapevine_topology.healing import HealingSchedule
from grapevine_topology.randomness import stable_uniform
from grapevine_topology.schedule import FixedSchedule, Schedule

#: The factor by which m shrinks in each round. So the share of a lost peer fades within about 50 rounds.
DECAY: Final = 0.98
#: The candidates, in ascending order. A smaller gain than 1 - DECAY would remove less than half of the drift.
GAINS: Final = tuple(2 ** (-power / 4) for power in range(22, 0, -1))
#: The recursion must be stable up to this multiple of the gain, because real exchanges can be late or lost.
MARGIN: Final = 2**0.5
#: It runs for this many rounds. It repeats the first MIN_SAMPLED to MAX_SAMPLED matrices, with about ROWS rows in all.
ROUNDS, MIN_SAMPLED, MAX_SAMPLED, ROWS = 480, 60, 240, 4096


class _Laplacian(NamedTuple):
    """W - I as a sparse matrix. The entries of row i begin at `starts[i]`."""

    starts: NDArray[np.int64]
    columns: NDArray[np.int64]
    values: NDArray[np.float64]

    def times(self, x: NDArray[np.float64]) -> NDArray[np.float64]:
        return np.add.reduceat(self.values * x[self.columns], self.starts)

    def dense(self) -> NDArray[np.float64]:
        size = len(self.starts)
        matrix = np.zeros((size, size))
        matrix[np.repeat(range(size), np.diff([*self.starts, len(self.columns)])), self.columns] = self.values[:, 0]
        return matrix


def _places(members: Collection[int]) -> dict[int, int]:
    return {peer: place for place, peer in enumerate(sorted(members))}


def _laplacian(schedule: Schedule, round: int, places: dict[int, int]) -> _Laplacian:
    starts, entries = [], list[tuple[int, float]]()
    for peer, place in places.items():
        plan = schedule.plan(round, peer)
        row = [(places[j], weight) for j, weight in zip(plan.neighbors, plan.weights, strict=True) if j in places]
        starts.append(len(entries))
        entries += [(place, -sum(weight for _, weight in row)), *row]
    columns, values = zip(*entries, strict=True)
    return _Laplacian(np.array(starts), np.array(columns), np.array(values)[:, None])


def contracts(schedule: Schedule, members: Collection[int], gains: Sequence[float]) -> list[bool]:
    """Return for each gain whether the differences between the models of these peers shrink."""
    places = _places(members)
    num_sampled = min(max(ROWS // len(places) // MIN_SAMPLED, 1) * MIN_SAMPLED, MAX_SAMPLED)
    matrices = [_laplacian(schedule, round, places) for round in range(num_sampled)]
    x = np.array([[stable_uniform(0, "stability", peer)] * len(gains) for peer in places])
    x -= x.mean(0)
    m, gain, sizes = np.zeros_like(x), np.array(gains), [np.linalg.norm(x, axis=0)]
    with np.errstate(over="ignore", invalid="ignore"):
        for round in range(ROUNDS):
            x += m
            change = matrices[round % num_sampled].times(x)
            x += change
            m = DECAY * m + gain * change
            if (round + 1) % (ROUNDS // 2) == 0:
                sizes.append(np.linalg.norm(x, axis=0) + np.linalg.norm(m, axis=0))
    first, middle, last = sizes
    return list((last < first) & ((last < 0.9 * middle) | (last < 1e-9 * first)))


def stable_gain(schedule: Schedule) -> float:
    """Return the largest of `GAINS` that is stable with a margin, as all smaller ones are. Return 0 if there is none.

    For a `HealingSchedule`, it is the gain for its current members.
    """
    base, members = schedule, frozenset(range(schedule.num_peers))
    if isinstance(schedule, HealingSchedule):
        base, members, schedule = schedule.base, schedule.members, schedule.current
    return _stable_gain(schedule, members, isinstance(base, FixedSchedule))  # type: ignore[arg-type]  # schedules are hashable


@lru_cache(maxsize=32)  # a simulator calls this for each of its peers
def _stable_gain(schedule: Schedule, members: frozenset[int], is_fixed: bool) -> float:
    tried = [MARGIN * gain for gain in GAINS]
    if is_fixed:
        lowest = 1 + np.linalg.eigvalsh(_laplacian(schedule, 0, _places(members)).dense())[0]
        are_stable = [gain * (1 - lowest) < (1 + DECAY) * (1 + lowest) for gain in tried]
    else:
        are_stable = contracts(schedule, members, tried)
    return (0.0, *GAINS)[[*are_stable, False].index(False)]
